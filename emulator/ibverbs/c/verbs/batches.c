/* The ibv_wr_* interface, which builds a batch of requests and posts it as a whole. */
#include "objects.h"

static struct kv_qp *own(struct ibv_qp_ex *qp) { return (struct kv_qp *)qp; }

void kv_note_error(struct kv_qp *qp, int error) { qp->batch_error = qp->batch_error ?: error; }
static void note(struct ibv_qp_ex *qp, int error) { kv_note_error(own(qp), error); }

struct kv_submission *kv_last_request(struct kv_qp *qp)
{
    return &qp->batch[(qp->batch_count ?: 1) - 1];
}

/* Return the request that a setter of data or of a destination belongs to. */
static struct kv_submission *last(struct ibv_qp_ex *qp)
{
    struct kv_submission *request = kv_last_request(own(qp));

    if (!own(qp)->batch_count)
        note(qp, REFUSE("wr_set", EINVAL, "the batch is empty; begin a request first"));
    else if (request->send.opcode == KV_CONFIGURE_MKEY && !own(qp)->batch_error)
        note(qp, REFUSE("wr_set", EINVAL, "a configuration has no data; begin a request first"));
    return request;
}

static void end_request(struct ibv_qp_ex *qp)
{
    if (own(qp)->mlx5.missing_setters && !own(qp)->batch_error)
        note(qp, REFUSE("wr_mkey_configure", EINVAL,
                        "%d of its setters are missing; call them, or lower num_setters",
                        own(qp)->mlx5.missing_setters));
}

static void start_batch(struct ibv_qp_ex *qp)
{
    ENTER_BATCH(own(qp));
    own(qp)->batch_count = own(qp)->batch_error = own(qp)->mlx5.missing_setters = 0;
}

static void end_batch(struct ibv_qp_ex *qp) { pthread_mutex_unlock(&own(qp)->batch_lock); }

static int complete_batch(struct ibv_qp_ex *qp)
{
    end_request(qp);
    int error = own(qp)->batch_error ?: kv_post_batch(own(qp));
    end_batch(qp);
    return error;
}

static void add(struct ibv_qp_ex *qp, struct ibv_send_wr wr)
{
    end_request(qp);
    if (own(qp)->batch_count <= own(qp)->sends.depth)
        own(qp)->batch_count++;
    wr.wr_id = qp->wr_id;
    wr.send_flags = qp->wr_flags;
    note(qp, kv_put_operation(&kv_last_request(own(qp))->send, own(qp), &wr));
}

#define ADD(name, ...) add(qp, (struct ibv_send_wr){.opcode = IBV_WR_##name, __VA_ARGS__})

/* It begins as another local request, because ibv_post_send must refuse its own opcode. */
void kv_add_configuration(struct kv_qp *qp)
{
    add(&qp->extended, (struct ibv_send_wr){.opcode = IBV_WR_LOCAL_INV});
    kv_last_request(qp)->send.opcode = KV_CONFIGURE_MKEY;
}

static void plain_send(struct ibv_qp_ex *qp) { ADD(SEND); }
static void send_imm(struct ibv_qp_ex *qp, __be32 imm) { ADD(SEND_WITH_IMM, .imm_data = imm); }

static void send_inv(struct ibv_qp_ex *qp, uint32_t rkey)
{
    ADD(SEND_WITH_INV, .invalidate_rkey = rkey);
}

static void local_inv(struct ibv_qp_ex *qp, uint32_t rkey)
{
    ADD(LOCAL_INV, .invalidate_rkey = rkey);
}

static void rdma_read(struct ibv_qp_ex *qp, uint32_t rkey, uint64_t address)
{
    ADD(RDMA_READ, .wr.rdma = {address, rkey});
}

static void rdma_write(struct ibv_qp_ex *qp, uint32_t rkey, uint64_t address)
{
    ADD(RDMA_WRITE, .wr.rdma = {address, rkey});
}

static void rdma_write_imm(struct ibv_qp_ex *qp, uint32_t rkey, uint64_t address, __be32 imm)
{
    ADD(RDMA_WRITE_WITH_IMM, .imm_data = imm, .wr.rdma = {address, rkey});
}

static void compare_swap(struct ibv_qp_ex *qp, uint32_t rkey, uint64_t address, uint64_t compare,
                         uint64_t swap)
{
    ADD(ATOMIC_CMP_AND_SWP, .wr.atomic = {address, compare, swap, rkey});
}

static void fetch_add(struct ibv_qp_ex *qp, uint32_t rkey, uint64_t address, uint64_t addend)
{
    ADD(ATOMIC_FETCH_AND_ADD, .wr.atomic = {address, addend, 0, rkey});
}

static void bind_mw(struct ibv_qp_ex *qp, struct ibv_mw *mw, uint32_t rkey,
                    const struct ibv_mw_bind_info *bind)
{
    ADD(BIND_MW, .bind_mw = {mw, rkey, *bind});
}

static void set_ud_addr(struct ibv_qp_ex *qp, struct ibv_ah *ah, uint32_t qpn, uint32_t qkey)
{
    note(qp, kv_put_destination(&last(qp)->send, ah, qpn, qkey));
}

static void set_sge_list(struct ibv_qp_ex *qp, size_t count, const struct ibv_sge *list)
{
    note(qp, kv_put_elements(&last(qp)->send, own(qp), list, count));
}

static void set_sge(struct ibv_qp_ex *qp, uint32_t lkey, uint64_t address, uint32_t nbytes)
{
    set_sge_list(qp, 1, &(struct ibv_sge){address, nbytes, lkey});
}

static void set_inline(struct ibv_qp_ex *qp, void *data, size_t nbytes)
{
    note(qp, kv_add_inline(last(qp), own(qp), data, nbytes));
}

static void set_inline_list(struct ibv_qp_ex *qp, size_t count, const struct ibv_data_buf *list)
{
    for (size_t i = 0; i < count; i++)
        set_inline(qp, list[i].addr, list[i].length);
}

void kv_extend_qp(struct ibv_qp_ex *qp)
{
    qp->wr_start = start_batch;
    qp->wr_complete = complete_batch;
    qp->wr_abort = end_batch;
    qp->wr_send = plain_send;
    qp->wr_send_imm = send_imm;
    qp->wr_send_inv = send_inv;
    qp->wr_local_inv = local_inv;
    qp->wr_rdma_read = rdma_read;
    qp->wr_rdma_write = rdma_write;
    qp->wr_rdma_write_imm = rdma_write_imm;
    qp->wr_atomic_cmp_swp = compare_swap;
    qp->wr_atomic_fetch_add = fetch_add;
    qp->wr_bind_mw = bind_mw;
    qp->wr_set_ud_addr = set_ud_addr;
    qp->wr_set_sge = set_sge;
    qp->wr_set_sge_list = set_sge_list;
    qp->wr_set_inline_data = set_inline;
    qp->wr_set_inline_data_list = set_inline_list;
}
