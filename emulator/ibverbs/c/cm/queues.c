/* The queue pair, shared receive queue and completion queues of an ID. */
#include "ids.h"

void kv_read_path(struct ibv_ah_attr *attr, const int64_t *words)
{
    attr->is_global = *words++;
    attr->grh.dgid.global.subnet_prefix = htobe64(*words++);
    attr->grh.dgid.global.interface_id = htobe64(*words++);
#define GET(field) attr->field = *words++;
    KV_EACH_PATH_FIELD(GET)
}

int rdma_init_qp_attr(struct rdma_cm_id *id, struct ibv_qp_attr *attr, int *mask)
{
    struct kv_reply reply;
    const int64_t *words = reply.words;

    if (ASK(id, &reply, "init_qp_attr", attr->qp_state))
        return -1;
    memset(attr, 0, sizeof *attr);
    *mask = *words++;
    KV_EACH_QP_FIELD(GET)
    kv_read_path(&attr->ah_attr, words);
    return 0;
}

static int move_qp(struct rdma_cm_id *id, enum ibv_qp_state state,
                   const struct rdma_conn_param *limits)
{
    struct ibv_qp_attr attr = {.qp_state = state};
    int mask;

    if (rdma_init_qp_attr(id, &attr, &mask))
        return errno;
    if (limits && limits->responder_resources != RDMA_MAX_RESP_RES)
        attr.max_dest_rd_atomic = limits->responder_resources;
    if (limits && limits->initiator_depth < attr.max_rd_atomic)
        attr.max_rd_atomic = limits->initiator_depth;
    return ibv_modify_qp(id->qp, &attr, mask);
}

int kv_start_qp(struct rdma_cm_id *id, const struct rdma_conn_param *limits)
{
    return move_qp(id, IBV_QPS_INIT, NULL) ?: move_qp(id, IBV_QPS_RTR, limits)
        ?: move_qp(id, IBV_QPS_RTS, limits);
}

int kv_fail_qp(struct rdma_cm_id *id)
{
    struct ibv_qp_attr attr = {.qp_state = IBV_QPS_ERR};
    return id->qp && id->ps != RDMA_PS_UDP ? ibv_modify_qp(id->qp, &attr, IBV_QP_STATE) : 0;
}

static int create_cq(struct rdma_cm_id *id, struct ibv_cq **cq, struct ibv_comp_channel **channel,
                     uint32_t depth)
{
    if (!*cq && (*channel = ibv_create_comp_channel(id->verbs)))
        *cq = ibv_create_cq(id->verbs, depth ?: 1, id, *channel, 0);
    return *cq ? 0 : errno;
}

static void destroy_cq(struct ibv_cq **cq, struct ibv_comp_channel **channel)
{
    if (*cq)
        ibv_destroy_cq(*cq);
    if (*channel)
        ibv_destroy_comp_channel(*channel);
    *cq = NULL;
    *channel = NULL;
}

static uint32_t receive_depth(const struct ibv_qp_init_attr_ex *init)
{
    struct ibv_srq_attr shared;
    return init->srq && !ibv_query_srq(init->srq, &shared) ? shared.max_wr : init->cap.max_recv_wr;
}

static int create_qp(struct rdma_cm_id *id, struct ibv_qp_init_attr_ex *init)
{
    int error = 0;

    init->srq = init->srq ?: id->srq;
    if (!init->send_cq)
        error = create_cq(id, &id->send_cq, &id->send_cq_channel, init->cap.max_send_wr);
    if (!init->recv_cq && !error)
        error = create_cq(id, &id->recv_cq, &id->recv_cq_channel, receive_depth(init));
    if (error)
        return error;
    init->send_cq = init->send_cq ?: id->send_cq;
    init->recv_cq = init->recv_cq ?: id->recv_cq;
    if (!(id->qp = ibv_create_qp_ex(id->verbs, init)))
        return errno;
    return id->ps == RDMA_PS_UDP ? kv_start_qp(id, NULL) : move_qp(id, IBV_QPS_INIT, NULL);
}

int rdma_create_qp_ex(struct rdma_cm_id *id, struct ibv_qp_init_attr_ex *init)
{
    if (!(init->comp_mask & IBV_QP_INIT_ATTR_PD) || !init->pd)
        init->pd = id->pd;
    init->comp_mask |= IBV_QP_INIT_ATTR_PD;
    if (id->qp || !id->verbs || init->pd->context != id->verbs)
        return INVALID("the ID needs an address, a domain of its device, and no queue pair yet");
    struct ibv_cq *send_cq = init->send_cq, *recv_cq = init->recv_cq;
    int error = create_qp(id, init);
    if (error) {
        rdma_destroy_qp(id);
        init->send_cq = send_cq;
        init->recv_cq = recv_cq;
    } else {
        id->pd = init->pd;
    }
    return kv_minus_one(error);
}

int rdma_create_qp(struct rdma_cm_id *id, struct ibv_pd *pd, struct ibv_qp_init_attr *init)
{
    struct ibv_qp_init_attr_ex extended = {.comp_mask = IBV_QP_INIT_ATTR_PD, .pd = pd};
    size_t common_bytes = offsetof(struct ibv_qp_init_attr_ex, comp_mask);

    memcpy(&extended, init, common_bytes);
    int result = rdma_create_qp_ex(id, &extended);
    memcpy(init, &extended, common_bytes);
    return result;
}

void rdma_destroy_qp(struct rdma_cm_id *id)
{
    if (id->qp)
        ibv_destroy_qp(id->qp);
    id->qp = NULL;
    destroy_cq(&id->send_cq, &id->send_cq_channel);
    destroy_cq(&id->recv_cq, &id->recv_cq_channel);
}

int rdma_create_srq(struct rdma_cm_id *id, struct ibv_pd *pd, struct ibv_srq_init_attr *init)
{
    pd = pd ?: id->pd;
    if (id->srq || !id->verbs || pd->context != id->verbs)
        return INVALID("the ID needs an address, a domain of its device, and no shared queue yet");
    if (!(id->srq = ibv_create_srq(pd, init)))
        return -1;
    id->pd = pd;
    return 0;
}

int rdma_create_srq_ex(struct rdma_cm_id *id, struct ibv_srq_init_attr_ex *init)
{
    if (init->comp_mask & IBV_SRQ_INIT_ATTR_TYPE && init->srq_type != IBV_SRQT_BASIC)
        return kv_minus_one(LACKS(__func__, "XRC or tag matching; use IBV_SRQT_BASIC"));
    struct ibv_pd *pd = init->comp_mask & IBV_SRQ_INIT_ATTR_PD ? init->pd : NULL;
    return rdma_create_srq(id, pd, (struct ibv_srq_init_attr *)init);
}

void rdma_destroy_srq(struct rdma_cm_id *id)
{
    if (id->srq)
        ibv_destroy_srq(id->srq);
    id->srq = NULL;
}
