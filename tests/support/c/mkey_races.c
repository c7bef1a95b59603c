/* Data races on the memory behind an mkey, and their correct twins. They leave their objects. */
#include "mkeys.c"

#include <sys/random.h>

enum { UNIT = 4096, WRONG_DATA = 9 };

/* Begin a batch that makes an encrypting mkey of one unit, without a completion. */
static struct mlx5dv_mkey *over(struct ibv_sge memory)
{
    struct mlx5dv_mkey *mkey = new_mkey(CRYPTO);
    struct mlx5dv_crypto_attr attr = cipher(new_dek(plaintext_key()), AFTER);

    ibv_wr_start(qp);
    qp->wr_flags = IBV_SEND_INLINE;
    mlx5dv_wr_mkey_configure(dv, mkey, 3, &(struct mlx5dv_mkey_conf_attr){0});
    mlx5dv_wr_set_mkey_access_flags(dv, ACCESS);
    mlx5dv_wr_set_mkey_layout_list(dv, 1, &memory);
    mlx5dv_wr_set_mkey_crypto(dv, &attr);
    return mkey;
}

static void write_and_change(struct ibv_sge memory, unsigned char *changed)
{
    struct mlx5dv_mkey *mkey = over(memory);

    qp->wr_flags = IBV_SEND_SIGNALED;
    ibv_wr_rdma_write(qp, b.mr->rkey, (uintptr_t)b.memory);
    ibv_wr_set_sge(qp, mkey->lkey, 0, UNIT);
    CHECK(!ibv_wr_complete(qp));
    ++*changed;
    completion(&a, IBV_WC_SUCCESS);
    exit(0);
}

void check_changed(void) { write_and_change(part(&a, 0, 2 * UNIT), a.memory + UNIT - 1); }
void check_changed_beyond(void) { write_and_change(part(&a, 0, 2 * UNIT), a.memory + UNIT); }

static void read_then_write(int flags)
{
    struct mlx5dv_mkey *mkey = over(part(&a, 0, UNIT));

    CHECK(!ibv_wr_complete(qp));
    CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), through(mkey, UNIT)));
    struct ibv_send_wr write = WR(RDMA_WRITE, AT(b, SPARE));
    write.send_flags |= flags;
    CHECK(!post(&a, write, part(&a, 0, UNIT)));
    completion(&a, IBV_WC_SUCCESS);
    completion(&a, IBV_WC_SUCCESS);
    exit(0);
}

void check_unfenced(void) { read_then_write(0); }
void check_fenced(void) { read_then_write(IBV_SEND_FENCE); }

void check_freed(void)
{
    void *block = calloc(1, UNIT);
    struct ibv_mr *mr = ibv_reg_mr(a.pd, block, UNIT, ACCESS);
    struct mlx5dv_mkey *mkey = over((struct ibv_sge){(uintptr_t)block, UNIT, mr->lkey});

    CHECK(!ibv_wr_complete(qp));
    free(block);
    move(&a, WR(RDMA_WRITE, AT(b, 0)), through(mkey, UNIT));
    exit(0);
}

/* The event comes before the poll, so the target still has its old bytes. */
void check_early(void)
{
    struct mlx5dv_mkey *mkey = over(part(&a, 0, UNIT));
    struct ibv_cq *cq;
    void *context;

    memset(a.memory, 0, UNIT);
    CHECK(!ibv_wr_complete(qp) && !ibv_req_notify_cq(a.cq, 0));
    CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), through(mkey, UNIT)));
    CHECK(!ibv_get_cq_event(a.channel, &cq, &context));
    ibv_ack_cq_events(cq, 1);
    char early[UNIT];
    memcpy(early, a.memory, UNIT);
    completion(&a, IBV_WC_SUCCESS);
    CHECK(memcmp(a.memory, a.memory + 1, UNIT - 1));
    exit(memcmp(early, a.memory, UNIT) ? WRONG_DATA : 0);
}

/* Prints the kind of error for each of two messages. */
void check_spoiled(void)
{
    struct mlx5dv_mkey *mkey = new_mkey(SIGNED);

    begin(mkey, 1024, 1);
    SIGN(.wire = CRC(CRC32C));
    finish();
    for (int i = 0; i < 2; i++) {
        move(&a, WR(RDMA_WRITE, AT(b, 0)), through(mkey, 1032));
        move(&a, WR(RDMA_READ, AT(b, 0)), through(mkey, 1032));
        printf("%d", error_of(mkey).err_type);
    }
    exit(0);
}

#ifdef EXAMPLE
/* Equal bytes leave as different ones. */
void check_example(void)
{
    struct ibv_pd *pd = a.pd;
    struct ibv_sge buffer = part(&a, 0, UNIT);
    uint64_t rkey = b.mr->rkey, remote_address = (uintptr_t)b.memory;

    memset(a.memory, 0, UNIT);
    memset(b.memory, 0, UNIT);
#include EXAMPLE
    completion(&a, IBV_WC_SUCCESS);
    exit(!memcmp(b.memory, b.memory + 16, UNIT - 16));
}
#endif
