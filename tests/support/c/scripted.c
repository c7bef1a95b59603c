/* Runs a small verbs program: each argument is a step. The exit code 9 means wrong data.
 *
 * A buffer is a letter for its end and a slot, such as b3. All buffers have `nbytes`. */
#include "connected.h"

enum { WRONG_DATA = 9, SLOT_BYTES = 64 << 10 };

static struct end ends[2];
static size_t nbytes;

static void step(const char *text)
{
    char name[16], side = 'a';
    int slot = 0, number = 0;

    CHECK(sscanf(text, "%15s %c%d %d", name, &side, &slot, &number) >= 1);
    struct end *end = &ends[side == 'b'], *peer = &ends[side != 'b'];
    struct ibv_sge buffer = part(end, slot * SLOT_BYTES, nbytes);
    volatile unsigned char *bytes = end->memory + slot * SLOT_BYTES;
    size_t remote = number * SLOT_BYTES;
    int flags = strstr(name, "fenced") ? IBV_SEND_FENCE : 0;

#define IS(word) !strncmp(name, word, strlen(word))
    if (IS("size"))
        nbytes = number;
    else if (IS("fill"))
        memset((void *)bytes, number, nbytes);
    else if (IS("receive"))
        CHECK(!expect(end, 0, buffer));
    else if (IS("send"))
        CHECK(!post(end, WR(SEND, .send_flags = flags), buffer));
    else if (IS("write"))
        CHECK(!post(end, WR(RDMA_WRITE, AT(*peer, remote), .send_flags = flags), buffer));
    else if (IS("read"))
        CHECK(!post(end, WR(RDMA_READ, AT(*peer, remote)), buffer));
    else if (IS("poll"))
        while (number--)
            completion(end, IBV_WC_SUCCESS);
    else if (IS("pause"))
        usleep(number);
    else if (IS("expect")) {
        for (size_t i = 0; i < nbytes; i++)
            if (bytes[i] != number)
                _exit(WRONG_DATA);
    } else
        CHECK(!"a known step");
}

int main(int count, char **words)
{
    open_pair(&ends[0], &ends[1], IBV_QPT_RC);
    for (int i = 1; i < count; i++)
        step(words[i]);
    return 0;
}
