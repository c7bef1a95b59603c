/* Two connected queue pairs, on the first and the last device, for the checks of single verbs. */
#include <errno.h>
#include <infiniband/verbs.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define CHECK(condition)                                                                           \
    ((condition) ? (void)0                                                                         \
                 : (fprintf(stderr, "line %d: %s (errno %d)\n", __LINE__, #condition, errno),      \
                    _exit(1)))

enum { BYTES = 1 << 20, DEPTH = 1023, QKEY = 7 };
#define REMOTE (IBV_ACCESS_REMOTE_READ | IBV_ACCESS_REMOTE_WRITE | IBV_ACCESS_REMOTE_ATOMIC)

struct end {
    struct ibv_context *context;
    struct ibv_pd *pd;
    struct ibv_comp_channel *channel;
    struct ibv_cq *cq;
    struct ibv_qp *qp;
    struct ibv_mr *mr;
    unsigned char *memory;
};

static struct ibv_qp *new_qp(struct end *end, enum ibv_qp_type type)
{
    struct ibv_qp_init_attr_ex init = {
        .send_cq = end->cq,
        .recv_cq = end->cq,
        .cap = {DEPTH, DEPTH, 4, 4, 64},
        .qp_type = type,
        .comp_mask = IBV_QP_INIT_ATTR_PD | IBV_QP_INIT_ATTR_SEND_OPS_FLAGS,
        .pd = end->pd,
        .send_ops_flags = IBV_QP_EX_WITH_SEND};
    struct ibv_qp *qp = ibv_create_qp_ex(end->context, &init);

    CHECK(qp);
    return qp;
}

static void open_end(struct end *end, struct ibv_device *device, enum ibv_qp_type type)
{
    end->memory = mmap(NULL, BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK(end->context = ibv_open_device(device));
    CHECK(end->pd = ibv_alloc_pd(end->context));
    CHECK(end->channel = ibv_create_comp_channel(end->context));
    CHECK(end->cq = ibv_create_cq(end->context, DEPTH, end, end->channel, 0));
    CHECK(end->mr = ibv_reg_mr(end->pd, end->memory, BYTES,
                               IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_MW_BIND | REMOTE));
    end->qp = new_qp(end, type);
}

static int gid_index;

static struct ibv_ah_attr path_to(struct end *peer)
{
    struct ibv_ah_attr path = {.grh.sgid_index = gid_index, .is_global = 1, .port_num = 1};

    CHECK(!ibv_query_gid(peer->context, 1, gid_index, &path.grh.dgid));
    return path;
}

static void move_to_rts(struct ibv_qp *qp, struct ibv_qp_attr attr)
{
    const int datagram[] = {IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_QKEY, 0, IBV_QP_SQ_PSN};
    const int reliable[] = {IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS,
                            IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN |
                                IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER,
                            IBV_QP_SQ_PSN | IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY |
                                IBV_QP_MAX_QP_RD_ATOMIC};
    const int *masks = qp->qp_type == IBV_QPT_UD ? datagram : reliable;

    for (int step = 0; step < 3; step++) {
        attr.qp_state = IBV_QPS_INIT + step;
        CHECK(!ibv_modify_qp(qp, &attr, IBV_QP_STATE | masks[step]));
    }
}

static void connect_end(struct end *end, struct end *peer)
{
    struct ibv_qp_attr attr = {.path_mtu = IBV_MTU_4096, .qkey = QKEY, .qp_access_flags = REMOTE,
                               .dest_qp_num = peer->qp->qp_num, .ah_attr = path_to(peer),
                               .max_rd_atomic = 16, .max_dest_rd_atomic = 16, .min_rnr_timer = 14,
                               .port_num = 1, .timeout = 14, .retry_cnt = 7, .rnr_retry = 7};

    move_to_rts(end->qp, attr);
}

static void open_pair(struct end *one, struct end *other, enum ibv_qp_type type)
{
    int count;
    struct ibv_device **devices = ibv_get_device_list(&count);

    CHECK(count);
    open_end(one, devices[0], type);
    open_end(other, devices[count - 1], type);
    ibv_free_device_list(devices);
    connect_end(one, other);
    connect_end(other, one);
}

static void close_end(struct end *end)
{
    CHECK(!ibv_destroy_qp(end->qp) && !ibv_destroy_cq(end->cq) && !ibv_dereg_mr(end->mr));
    CHECK(!ibv_destroy_comp_channel(end->channel) && !ibv_dealloc_pd(end->pd));
    CHECK(!ibv_close_device(end->context));
}

static struct ibv_sge part(struct end *end, size_t offset, size_t nbytes)
{
    return (struct ibv_sge){(uintptr_t)end->memory + offset, nbytes, end->mr->lkey};
}

static int post(struct end *end, struct ibv_send_wr wr, struct ibv_sge payload)
{
    struct ibv_send_wr *refused = NULL;

    wr.sg_list = wr.sg_list ?: &payload;
    wr.num_sge = wr.num_sge ?: 1;
    wr.send_flags |= IBV_SEND_SIGNALED;
    int error = ibv_post_send(end->qp, &wr, &refused);
    CHECK(refused == (error ? &wr : NULL));
    return error;
}

#define WR(name, ...) ((struct ibv_send_wr){.opcode = IBV_WR_##name, __VA_ARGS__})
#define AT(end, offset) .wr.rdma = {(uintptr_t)(end).memory + (offset), (end).mr->rkey}

static int expect(struct end *end, uint64_t wr_id, struct ibv_sge room)
{
    struct ibv_recv_wr wr = {wr_id, NULL, &room, 1}, *refused;
    return ibv_post_recv(end->qp, &wr, &refused);
}

static struct ibv_wc completion(struct end *end, enum ibv_wc_status status)
{
    struct ibv_wc wc;
    int count;

    while (!(count = ibv_poll_cq(end->cq, 1, &wc))) {}
    CHECK(count == 1);
    CHECK(wc.status == status);
    return wc;
}
