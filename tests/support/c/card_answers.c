/* Each case checks answers that the strict profile has from a ConnectX and from Linux. */
#include <poll.h>

#include "connected.h"

static struct end a, b;
static const char *name;

#define CASE(word) if (!strcmp(name, word))
#define WITH(operation) IBV_QP_EX_WITH_##operation

enum { PLAIN = 0, LARGE = 2 * BYTES };

static struct ibv_qp *sized_qp(enum ibv_qp_type type, uint64_t operations, struct ibv_qp_cap *cap)
{
    struct ibv_qp_init_attr_ex init = {
        .send_cq = a.cq, .recv_cq = a.cq, .cap = *cap, .qp_type = type, .pd = a.pd,
        .comp_mask = IBV_QP_INIT_ATTR_PD | (operations ? IBV_QP_INIT_ATTR_SEND_OPS_FLAGS : 0),
        .send_ops_flags = operations};
    struct ibv_qp *qp = ibv_create_qp_ex(a.context, &init);

    *cap = init.cap;
    return qp;
}

static void check_depth(enum ibv_qp_type type, uint64_t operations, int elements, int inline_bytes,
                        int most)
{
    struct ibv_qp_cap cap = {most + 1, 1, elements, 1, inline_bytes};

    CHECK(!sized_qp(type, operations, &cap) && errno == EINVAL);
    cap.max_send_wr = most;
    for (int round = 0; round < 2; round++) { /* the granted sizes are granted again */
        struct ibv_qp *qp = sized_qp(type, operations, &cap);
        CHECK(qp && !ibv_destroy_qp(qp) && cap.max_inline_data >= inline_bytes);
    }
}

static void move(struct ibv_qp *qp, enum ibv_qp_state state)
{
    CHECK(!ibv_modify_qp(qp, &(struct ibv_qp_attr){state}, IBV_QP_STATE));
}

/* Send `count` parts of `nbytes` each through ibv_post_send, and through ibv_wr_*. */
static void check_sends(int count, int nbytes, int flags, int posted, int batched)
{
    struct ibv_qp_ex *qp = ibv_qp_to_qp_ex(a.qp);
    struct ibv_sge list[8];
    struct ibv_data_buf buffers[8];
    struct ibv_send_wr *refused, wr = WR(SEND, .sg_list = list, .num_sge = count, .send_flags = flags);

    for (int i = 0; i < count; i++) {
        list[i] = part(&a, 0, nbytes);
        buffers[i] = (struct ibv_data_buf){a.memory, nbytes};
    }
    CHECK(!expect(&b, 0, part(&b, 0, BYTES)) && !expect(&b, 0, part(&b, 0, BYTES)));
    CHECK(ibv_post_send(a.qp, &wr, &refused) == posted);
    ibv_wr_start(qp);
    ibv_wr_send(qp);
    if (flags & IBV_SEND_INLINE)
        ibv_wr_set_inline_data_list(qp, count, buffers);
    else
        ibv_wr_set_sge_list(qp, count, list);
    CHECK(ibv_wr_complete(qp) == batched);
}

static int is_readable(int fd, int timeout_ms) { return poll(&(struct pollfd){fd, POLLIN}, 1, timeout_ms); }

/* Give a queue an event, through the flush of a receive. */
static void add_event(struct ibv_cq *cq)
{
    struct end end = a;

    end.cq = cq;
    end.qp = new_qp(&end, IBV_QPT_RC);
    connect_end(&end, &b);
    CHECK(!ibv_req_notify_cq(cq, 0) && !expect(&end, 0, part(&a, 0, 8)));
    move(end.qp, IBV_QPS_ERR);
    CHECK(!ibv_destroy_qp(end.qp));
}

static void take_event(struct ibv_cq *expected)
{
    struct ibv_cq *cq;

    CHECK(!ibv_get_cq_event(a.channel, &cq, &(void *){0}) && cq == expected);
    ibv_ack_cq_events(cq, 1);
}

static struct ibv_sge large_part(struct end *end)
{
    void *memory = calloc(1, LARGE);
    struct ibv_mr *mr = ibv_reg_mr(end->pd, memory, LARGE, IBV_ACCESS_LOCAL_WRITE);

    CHECK(mr);
    return (struct ibv_sge){(uintptr_t)memory, LARGE, mr->lkey};
}

/* The plan strikes at the second ibv_alloc_pd. `refusal` is the result of each destruction. */
static void check_removal(int refusal)
{
    struct ibv_srq *srq = ibv_create_srq(a.pd, &(struct ibv_srq_init_attr){.attr = {4, 1}});
    struct ibv_mw *mw = ibv_alloc_mw(a.pd, IBV_MW_TYPE_1);
    struct ibv_ah_attr path = path_to(&b);
    struct ibv_ah *ah = ibv_create_ah(a.pd, &path);
    struct ibv_async_event event;
    struct ibv_wc wc;
    int error = 0;

    CHECK(!ibv_req_notify_cq(a.cq, 0) && !expect(&a, 0, part(&a, 0, 8)));
    CHECK(!post(&a, WR(RDMA_WRITE, .wr_id = 5, AT(b, 0)), part(&a, 0, 8)));
    CHECK(is_readable(a.channel->fd, -1));
    CHECK(!ibv_alloc_pd(a.context) && errno == EIO);
    CHECK(!ibv_get_async_event(a.context, &event) && event.event_type == IBV_EVENT_DEVICE_FATAL);
    ibv_ack_async_event(&event);
    CHECK(completion(&a, IBV_WC_SUCCESS).wr_id == 5); /* it was there before */
    for (int sends = 0; !error; sends++) {
        error = post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 8));
        CHECK(error == (sends < DEPTH ? 0 : ENOMEM));
    }
    CHECK(ibv_get_cq_event(a.channel, &(struct ibv_cq *){0}, &(void *){0}) && errno == EIO);

    CHECK(ibv_query_device(a.context, &(struct ibv_device_attr){0}) == EIO);
    CHECK(ibv_query_device_ex(a.context, NULL, &(struct ibv_device_attr_ex){0}) == EIO);
    CHECK(ibv_query_port(a.context, 1, &(struct ibv_port_attr){0}) == EIO);
    CHECK(ibv_query_gid(a.context, 1, 0, &path.grh.dgid) && errno == EIO);
    CHECK(ibv_query_qp(a.qp, &(struct ibv_qp_attr){0}, 0, &(struct ibv_qp_init_attr){0}) == EIO);
    CHECK(ibv_query_srq(srq, &(struct ibv_srq_attr){0}) == EIO);
    CHECK(ibv_modify_qp(a.qp, &(struct ibv_qp_attr){IBV_QPS_ERR}, IBV_QP_STATE) == EIO);
    CHECK(ibv_resize_cq(a.cq, 8) == EIO && !ibv_create_comp_channel(a.context));
    CHECK(!ibv_poll_cq(a.cq, 1, &wc) && !is_readable(a.context->async_fd, 0));

    CHECK(ibv_destroy_ah(ah) == refusal && ibv_dealloc_mw(mw) == refusal);
    CHECK(ibv_destroy_qp(a.qp) == refusal && ibv_destroy_srq(srq) == refusal);
    CHECK(ibv_destroy_cq(a.cq) == refusal && ibv_dereg_mr(a.mr) == refusal);
    CHECK(ibv_destroy_comp_channel(a.channel) == (refusal ? EBUSY : 0));
    CHECK(ibv_dealloc_pd(a.pd) == refusal);
    CHECK(ibv_reg_mr(b.pd, a.memory, BYTES, 0)); /* the locked memory is free again */
    CHECK(!ibv_close_device(a.context));
}

int main(int count, char **words)
{
    name = words[1];
    open_pair(&a, &b, IBV_QPT_RC);
    CASE("depths") {
        check_depth(IBV_QPT_RC, PLAIN, 1, 0, 8192);
        check_depth(IBV_QPT_UC, PLAIN, 4, 60, 8192);
        check_depth(IBV_QPT_RC, PLAIN, 1, 61, 6553);
        check_depth(IBV_QPT_RC, PLAIN, 30, 0, 2978);
        check_depth(IBV_QPT_UD, PLAIN, 1, 0, 16384);
        check_depth(IBV_QPT_RC, WITH(SEND), 4, 0, 16384);
        check_depth(IBV_QPT_RC, WITH(RDMA_WRITE), 2, 0, 32768);
        check_depth(IBV_QPT_RC, WITH(ATOMIC_CMP_AND_SWP), 2, 0, 16384);
        check_depth(IBV_QPT_RC, WITH(LOCAL_INV), 1, 0, 8192);
    }
    CASE("payloads") { /* the queue pair has 4 elements and 64 inline bytes */
        check_sends(4, 16, IBV_SEND_INLINE, 0, 0);
        check_sends(5, 1, 0, ENOMEM, ENOMEM);
        check_sends(5, 1, IBV_SEND_INLINE, ENOMEM, 0);
        check_sends(1, 65, IBV_SEND_INLINE, ENOMEM, ENOMEM);
        struct ibv_qp_cap cap = {4, 4, 4, 1, 0};
        CHECK(sized_qp(IBV_QPT_RC, PLAIN, &cap) && cap.max_inline_data == 60);
        CHECK(a.qp = sized_qp(IBV_QPT_RC, WITH(SEND), &(struct ibv_qp_cap){4, 4, 0, 1, 0}));
        connect_end(&a, &b);
        check_sends(1, 1, 0, ENOMEM, ENOMEM);
    }
    CASE("states") {
        move(a.qp, IBV_QPS_ERR);
        check_sends(1, 1, 0, 0, 0);
        move(a.qp, IBV_QPS_RESET);
        check_sends(0, 0, 0, ENOMEM, EINVAL);
        move(a.qp, IBV_QPS_ERR);
        check_sends(1, 1, 0, ENOMEM, EINVAL);
        CHECK(expect(&a, 0, part(&a, 0, 8)) == EINVAL);
    }
    CASE("fields") {
        CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 9)));
        struct ibv_wc wc = completion(&a, IBV_WC_SUCCESS);
        CHECK(wc.opcode == IBV_WC_RDMA_WRITE && wc.byte_len > BYTES);
        CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), part(&a, 0, 9)));
        CHECK(completion(&a, IBV_WC_SUCCESS).byte_len == 9);
        CHECK(!expect(&b, 0, part(&b, 0, 64)) && !post(&a, WR(SEND_WITH_IMM, .imm_data = 3), part(&a, 0, 9)));
        CHECK(completion(&a, IBV_WC_SUCCESS).byte_len > BYTES);
        wc = completion(&b, IBV_WC_SUCCESS);
        CHECK(wc.opcode == IBV_WC_RECV && wc.byte_len == 9 && wc.imm_data == 3);
        move(a.qp, IBV_QPS_ERR);
        CHECK(!expect(&a, 7, part(&a, 0, 8)));
        wc = completion(&a, IBV_WC_WR_FLUSH_ERR);
        CHECK(wc.wr_id == 7 && wc.qp_num == a.qp->qp_num && !(wc.opcode & IBV_WC_RECV));
        CHECK(!post(&a, WR(SEND), part(&a, 0, 8)));
        CHECK(completion(&a, IBV_WC_WR_FLUSH_ERR).opcode & IBV_WC_RECV);
    }
    CASE("events") {
        struct ibv_cq *cqs[3];
        for (int i = 0; i < 3; i++)
            CHECK(cqs[i] = ibv_create_cq(a.context, 4, NULL, a.channel, 0));
        for (const char *order = "120102"; *order; order++)
            add_event(cqs[*order - '0']);
        CHECK(!ibv_destroy_cq(cqs[2]));
        take_event(cqs[1]);
        take_event(cqs[0]);
        take_event(cqs[1]);
        CHECK(is_readable(a.channel->fd, 0) && !ibv_destroy_cq(cqs[0]));
        CHECK(!is_readable(a.channel->fd, 0));
    }
    CASE("removed") check_removal(EIO);
    CASE("removed_and_allowed") check_removal(0);
    CASE("destroy") { /* the second word tells what comes between a large SEND and the destruction */
        struct ibv_sge payload = large_part(&a);
        CHECK(!expect(&b, 0, large_part(&b)) && !expect(&a, 0, part(&a, 0, 8)));
        name = words[2];
        CASE("small") payload.length = BYTES - 1;
        CHECK(!post(&a, WR(SEND), payload));
        CASE("later_send") CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 8)));
        CASE("completion") completion(&a, IBV_WC_SUCCESS);
        CASE("arrival") completion(&b, IBV_WC_SUCCESS);
        CASE("error") move(a.qp, IBV_QPS_ERR);
        CASE("reset") move(a.qp, IBV_QPS_RESET);
        CHECK(!ibv_destroy_qp(a.qp));
    }
    return 0;
}
