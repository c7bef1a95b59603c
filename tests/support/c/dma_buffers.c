/* Registers a part of a memfd as a dma-buf, under addresses that are mapped nowhere. */
#include <fcntl.h>

#include "connected.h"

#define ACCESS (IBV_ACCESS_LOCAL_WRITE | REMOTE)
#define REFUSES(error, ...) CHECK(!ibv_reg_dmabuf_mr(a.pd, __VA_ARGS__) && errno == error)

enum { FILE_BYTES = 1 << 20, OFFSET = (1 << 16) + 24, LENGTH = 100000 };
static const uint64_t IOVA = (0xabcdull << 48) + 24;

static struct end a, b;

static int count_mappings(void)
{
    FILE *maps = fopen("/proc/self/maps", "r");
    char line[512];
    int count = 0;

    while (fgets(line, sizeof line, maps))
        count += !!strstr(line, "memfd:device");
    fclose(maps);
    return count;
}

static void check_refusals(int fd)
{
    int pipes[2];

    REFUSES(EINVAL, FILE_BYTES - 8, 9, FILE_BYTES - 8, fd, ACCESS);
    REFUSES(EINVAL, -4096, 8192, 0, fd, ACCESS);
    REFUSES(EINVAL, 0, 0, 0, fd, ACCESS);
    REFUSES(EINVAL, 0, 8, 1, fd, ACCESS);
    REFUSES(EINVAL, 0, 8, 0, fd, IBV_ACCESS_REMOTE_WRITE);
    REFUSES(EINVAL, 0, 8, 0, fd, IBV_ACCESS_ON_DEMAND);
    REFUSES(EINVAL, 0, 8, 0, open("/dev/null", O_RDWR), ACCESS);
    CHECK(!pipe(pipes) && !close(pipes[1]));
    REFUSES(EINVAL, 0, 8, 0, pipes[0], ACCESS);
    REFUSES(EBADF, 0, 8, 0, pipes[1], ACCESS);
}

int main(int count, char **words)
{
    int fd = memfd_create("device", 0);

    CHECK(!ftruncate(fd, FILE_BYTES));
    unsigned char *device = mmap(NULL, FILE_BYTES, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    gid_index = 1;
    open_pair(&a, &b, IBV_QPT_RC);
    if (count > 1)
        check_refusals(fd);
    REFUSES(EBADF, 0, 0, 0, -1, 0);
    struct ibv_mr *mr = ibv_reg_dmabuf_mr(a.pd, OFFSET, LENGTH, IOVA, fd, ACCESS);
    CHECK(mr && mr->addr == (void *)OFFSET && mr->length == LENGTH);
    CHECK(ibv_reg_dmabuf_mr(ibv_alloc_pd(b.context), 0, FILE_BYTES, 0, fd, 0) && !close(fd));
    if (count > 1)
        CHECK(ibv_rereg_mr(mr, IBV_REREG_MR_CHANGE_ACCESS, NULL, NULL, 0, 0) && errno == EINVAL);

    for (int i = 0; i < LENGTH; i++)
        b.memory[i] = 1 + i % 251;
    CHECK(!expect(&a, 0, part(&a, 0, 0)));
    CHECK(!post(&b, WR(RDMA_WRITE_WITH_IMM, .wr.rdma = {IOVA, mr->rkey}), part(&b, 0, LENGTH)));
    completion(&b, IBV_WC_SUCCESS);
    completion(&a, IBV_WC_SUCCESS);
    CHECK(!memcmp(device + OFFSET, b.memory, LENGTH));
    CHECK(!device[OFFSET - 1] && !device[OFFSET + LENGTH]);

    CHECK(!munmap(device, FILE_BYTES) && !expect(&b, 0, part(&b, LENGTH, LENGTH)));
    CHECK(!post(&a, WR(SEND), (struct ibv_sge){IOVA + 5, LENGTH - 5, mr->lkey}));
    completion(&a, IBV_WC_SUCCESS);
    completion(&b, IBV_WC_SUCCESS);
    CHECK(!memcmp(b.memory + LENGTH, b.memory + 5, LENGTH - 5));

    CHECK(count_mappings() == 2 && !ibv_dereg_mr(mr) && count_mappings() == 1);
    close_end(&a);
    close_end(&b); /* with a region left */
    CHECK(!count_mappings());
    return 0;
}
