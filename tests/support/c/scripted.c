/* Runs a small verbs program: each argument is a step. The exit code 9 means wrong data.
 *
 * A buffer is a letter for its end and a slot, such as b3. All buffers have `nbytes`. */
#include "connected.h"

enum { WRONG_DATA = 9, SLOT_BYTES = 64 << 10 };

static struct end ends[2];
static size_t nbytes, header_bytes;

/* Give both ends queue pairs of another kind: for datagrams, or with a shared receive queue. */
static void reconnect(enum ibv_qp_type type, int shares)
{
    for (struct end *end = ends; end < ends + 2; end++) {
        struct ibv_qp_init_attr init = {
            .send_cq = end->cq, .recv_cq = end->cq, .cap = {DEPTH, DEPTH, 1, 1}, .qp_type = type};
        if (shares)
            CHECK(init.srq = ibv_create_srq(end->pd, &(struct ibv_srq_init_attr){.attr = {99, 1}}));
        CHECK(end->qp = ibv_create_qp(end->pd, &init));
    }
    connect_end(&ends[0], &ends[1]);
    connect_end(&ends[1], &ends[0]);
    header_bytes = type == IBV_QPT_UD ? sizeof(struct ibv_grh) : 0;
}

static void receive(struct end *end, struct ibv_sge room)
{
    struct ibv_recv_wr wr = {0, NULL, &room, 1}, *refused;

    room.addr -= header_bytes;
    room.length += header_bytes;
    CHECK(!(end->qp->srq ? ibv_post_srq_recv(end->qp->srq, &wr, &refused) : expect(end, 0, room)));
}

static void send_to(struct end *end, struct end *peer, struct ibv_sge payload)
{
    struct ibv_ah_attr path = path_to(peer);
    struct ibv_ah *ah = header_bytes ? ibv_create_ah(end->pd, &path) : NULL;

    CHECK(!post(end, WR(SEND, .wr.ud = {ah, peer->qp->qp_num, QKEY}), payload));
}

static void step(const char *text)
{
    char name[16], side = 'a';
    int slot = 0, number = 0;

    CHECK(sscanf(text, "%15s %c%d %d", name, &side, &slot, &number) >= 1);
    struct end *end = &ends[side == 'b'], *peer = &ends[side != 'b'];
    struct ibv_sge buffer = part(end, slot * SLOT_BYTES + header_bytes, nbytes);
    volatile unsigned char *bytes = (void *)buffer.addr;
    size_t remote = number * SLOT_BYTES;
    int flags = strstr(name, "fenced") ? IBV_SEND_FENCE : 0;

#define IS(word) !strncmp(name, word, strlen(word))
    if (IS("size"))
        nbytes = number;
    else if (IS("datagrams"))
        reconnect(IBV_QPT_UD, number);
    else if (IS("connection"))
        reconnect(IBV_QPT_RC, number);
    else if (IS("fill"))
        memset((void *)bytes, number, nbytes);
    else if (IS("receive"))
        receive(end, buffer);
    else if (IS("send"))
        send_to(end, peer, buffer);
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
