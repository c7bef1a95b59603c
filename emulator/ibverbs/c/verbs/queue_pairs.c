/* Queue pairs and shared receive queues: creating, modifying, destroying. */
#include "objects.h"

static uint64_t opcodes_of(enum ibv_qp_type type)
{
    switch (type) {
    case IBV_QPT_RC:
        return KV_RC_OPCODES;
    case IBV_QPT_UC:
        return KV_UC_OPCODES;
    case IBV_QPT_UD:
        return KV_UD_OPCODES;
    default:
        return 0;
    }
}

static struct kv_work_queue new_queue(int64_t number, int64_t depth, int max_sge)
{
    return (struct kv_work_queue){.number = number, .depth = depth, .max_sge = max_sge};
}

static struct ibv_qp *create_qp(struct ibv_pd *pd, struct ibv_qp_init_attr *init,
                                int64_t operations)
{
    struct ibv_qp_cap cap = init->cap;
    struct kv_reply reply;

    if (!opcodes_of(init->qp_type))
        return kv_null(LACKS("create_qp", "XRC, raw or vendor's queue pairs; use RC, UC or UD"));
    if (!init->send_cq || !init->recv_cq)
        return kv_null(REFUSE("create_qp", EINVAL, "send_cq or recv_cq is NULL; set both"));
    struct kv_qp *qp = calloc(1, sizeof *qp);
    int error = qp ? ASK(pd->context, &reply, "create_qp", init->qp_type, pd->handle,
                         init->send_cq->handle, init->recv_cq->handle,
                         init->srq ? (int64_t)init->srq->handle : -1, init->sq_sig_all,
                         cap.max_send_wr, cap.max_recv_wr, cap.max_send_sge, cap.max_recv_sge,
                         cap.max_inline_data, operations)
                   : ENOMEM;
    if (error)
        return kv_discard(qp, error);
    int64_t index = reply.words[0], *granted = reply.words + 2;
    cap = (struct ibv_qp_cap){granted[0], granted[1], granted[2], granted[3], granted[4]};
    qp->public = (struct ibv_qp){.context = pd->context,
                                 .qp_context = init->qp_context,
                                 .pd = pd,
                                 .send_cq = init->send_cq,
                                 .recv_cq = init->recv_cq,
                                 .srq = init->srq,
                                 .handle = index,
                                 .qp_num = reply.words[1],
                                 .qp_type = init->qp_type};
    qp->sends = new_queue(index, cap.max_send_wr, cap.max_send_sge);
    qp->sends.waits_for_polls = kv_context_of(pd->context)->is_strict;
    qp->receives = new_queue(KV_RECV_QUEUES + index, cap.max_recv_wr, cap.max_recv_sge);
    qp->cap = init->cap = cap;
    qp->slot_inline_bytes = granted[5];
    qp->signals_all = init->sq_sig_all;
    qp->opcodes = opcodes_of(init->qp_type);
    ENTER(pd->context, qps[index], &qp->public);
    return &qp->public;
}

struct ibv_qp *ibv_create_qp(struct ibv_pd *pd, struct ibv_qp_init_attr *init)
{
    return create_qp(pd, init, KV_ALL_OPERATIONS);
}

struct kv_qp *kv_create_qp_ex(struct ibv_qp_init_attr_ex *init, int64_t more_operations)
{
    const uint32_t known =
        IBV_QP_INIT_ATTR_PD | IBV_QP_INIT_ATTR_CREATE_FLAGS | IBV_QP_INIT_ATTR_SEND_OPS_FLAGS;
    bool has_batches = init->comp_mask & IBV_QP_INIT_ATTR_SEND_OPS_FLAGS;
    uint64_t lacking = has_batches ? init->send_ops_flags & ~opcodes_of(init->qp_type) : 0;

    if (init->comp_mask & ~known)
        return kv_null(LACKS("create_qp_ex", "XRC, TSO or RSS; leave them out of comp_mask"));
    if (init->comp_mask & IBV_QP_INIT_ATTR_CREATE_FLAGS && init->create_flags)
        return kv_null(LACKS("create_qp_ex", "create_flags; pass 0"));
    if (lacking)
        return kv_null(REFUSE("create_qp_ex", EOPNOTSUPP,
                              "QP type %d lacks the send_ops_flags %#llx; leave them out",
                              init->qp_type, (unsigned long long)lacking));
    if (!(init->comp_mask & IBV_QP_INIT_ATTR_PD))
        return kv_null(REFUSE("create_qp_ex", EINVAL, "pd is not in comp_mask; add it"));
    int64_t operations = has_batches ? (int64_t)init->send_ops_flags : KV_ALL_OPERATIONS;
    struct kv_qp *qp =
        (struct kv_qp *)create_qp(init->pd, (void *)init, operations | more_operations);
    if (qp && has_batches) {
        /* One more entry absorbs the requests of a batch that is too long. */
        qp->batch = calloc(qp->sends.depth + 1, sizeof *qp->batch);
        if (!qp->batch) {
            ibv_destroy_qp(&qp->public);
            return kv_null(ENOMEM);
        }
        kv_extend_qp(&qp->extended);
        kv_add_mlx5_builders(&qp->mlx5.builders);
    }
    return qp;
}

static struct ibv_qp *create_qp_ex(struct ibv_context *context, struct ibv_qp_init_attr_ex *init)
{
    return (struct ibv_qp *)kv_create_qp_ex(init, 0);
}

struct ibv_qp_ex *ibv_qp_to_qp_ex(struct ibv_qp *qp)
{
    if (((struct kv_qp *)qp)->batch)
        return (struct ibv_qp_ex *)qp;
    return kv_null(REFUSE("qp_to_qp_ex", EOPNOTSUPP,
                          "the queue pair has no send_ops_flags; give them to ibv_create_qp_ex"));
}

/* Send a request that removes the queue pair's completions; no thread may poll meanwhile. */
static int request_purge(struct ibv_qp *qp, const char *name, const int64_t *words, size_t count)
{
    struct kv_channel *channel = &kv_context_of(qp->context)->channel;
    bool in_order = qp->send_cq->handle < qp->recv_cq->handle;
    struct kv_cq *first = (struct kv_cq *)(in_order ? qp->send_cq : qp->recv_cq);
    struct kv_cq *second = (struct kv_cq *)(in_order ? qp->recv_cq : qp->send_cq);

    if (channel->fd < 0) /* a forked child may have inherited the locks held */
        return REFUSE(name, EBADF, KV_INHERITED);
    pthread_mutex_lock(&first->lock);
    pthread_mutex_lock(&second->lock);
    int error = kv_request(channel, NULL, name, words, count);
    if (!error) {
        STORE(((struct kv_qp *)qp)->sends.polled, ((struct kv_qp *)qp)->sends.posted);
        kv_end_loans_of_qp((struct kv_qp *)qp);
    }
    pthread_mutex_unlock(&second->lock);
    pthread_mutex_unlock(&first->lock);
    return error;
}

static void enter_state(struct kv_qp *qp, enum ibv_qp_state state)
{
    qp->public.state = state;
    if (state == IBV_QPS_RESET)
        qp->sends.is_open = qp->receives.is_open = false;
    qp->receives.is_open |= state == IBV_QPS_INIT;
    qp->sends.is_open |= state == IBV_QPS_RTS;
}

int ibv_modify_qp(struct ibv_qp *qp, struct ibv_qp_attr *attr, int mask)
{
    int64_t words[2 + KV_QP_WORDS] = {qp->handle, (uint32_t)mask}, *next = words + 2;
    struct kv_channel *channel = &kv_context_of(qp->context)->channel;

#define PUT(field) *next++ = attr->field;
    KV_EACH_QP_FIELD(PUT)
    kv_put_path(next, &attr->ah_attr);
    int error = mask & IBV_QP_STATE && attr->qp_state == IBV_QPS_RESET
                    ? request_purge(qp, "modify_qp", words, COUNT(words))
                    : kv_request(channel, NULL, "modify_qp", words, COUNT(words));
    if (!error && mask & IBV_QP_STATE)
        enter_state((struct kv_qp *)qp, attr->qp_state);
    return error;
}

int ibv_query_qp(struct ibv_qp *qp, struct ibv_qp_attr *attr, int mask,
                 struct ibv_qp_init_attr *init)
{
    struct kv_reply reply;
    const int64_t *next = reply.words;
    int error = ASK(qp->context, &reply, "query_qp", qp->handle);

    if (error)
        return error;
    *attr = (struct ibv_qp_attr){.cap = ((struct kv_qp *)qp)->cap, .sq_draining = *next++};
#define GET(field) attr->field = *next++;
    KV_EACH_QP_FIELD(GET)
    kv_get_path(&attr->ah_attr, next);
    attr->cur_qp_state = attr->qp_state;
    if (mask & IBV_QP_STATE)
        qp->state = attr->qp_state;
    *init = (struct ibv_qp_init_attr){.qp_context = qp->qp_context,
                                      .send_cq = qp->send_cq,
                                      .recv_cq = qp->recv_cq,
                                      .srq = qp->srq,
                                      .cap = attr->cap,
                                      .qp_type = qp->qp_type,
                                      .sq_sig_all = ((struct kv_qp *)qp)->signals_all};
    return 0;
}

int ibv_destroy_qp(struct ibv_qp *qp)
{
    int64_t words[1 + KV_LARGE_SEND_WORDS] = {qp->handle};

    kv_put_large_send(words + 1, (struct kv_qp *)qp);
    int error =
        kv_destruction_error(qp->context, request_purge(qp, "destroy_qp", words, COUNT(words)));
    if (error)
        return error;
    STORE(kv_context_of(qp->context)->last_posted, 0);
    LEAVE(qp->context, qps[qp->handle], qp);
    AWAIT_ACKNOWLEDGEMENTS(qp, events_completed);
    free(((struct kv_qp *)qp)->batch);
    free(qp);
    return 0;
}

struct ibv_srq *ibv_create_srq(struct ibv_pd *pd, struct ibv_srq_init_attr *init)
{
    struct kv_srq *srq = calloc(1, sizeof *srq);
    uint32_t depth = init->attr.max_wr, max_sge = init->attr.max_sge;
    struct kv_reply reply;
    int error = srq ? ASK(pd->context, &reply, "create_srq", pd->handle, depth, max_sge) : ENOMEM;

    if (error)
        return kv_discard(srq, error);
    int64_t index = reply.words[0];
    srq->public = (struct ibv_srq){
        .context = pd->context, .srq_context = init->srq_context, .pd = pd, .handle = index};
    init->attr.max_wr = depth = reply.words[1];
    init->attr.max_sge = max_sge = reply.words[2];
    srq->receives = new_queue(KV_SHARED_QUEUES + index, depth, max_sge);
    ENTER(pd->context, srqs[index], &srq->public);
    return &srq->public;
}

int ibv_modify_srq(struct ibv_srq *srq, struct ibv_srq_attr *attr, int mask)
{
    int64_t depth = mask & IBV_SRQ_MAX_WR ? (int64_t)attr->max_wr : -1;
    int64_t limit = mask & IBV_SRQ_LIMIT ? (int64_t)attr->srq_limit : -1;
    struct kv_context *context = kv_context_of(srq->context);
    struct kv_reply reply;
    int error = kv_context_error(context);

    if (error)
        return error;
    pthread_mutex_lock(&context->ring_lock); /* no thread may post against the old depth */
    error = ASK(srq->context, &reply, "modify_srq", srq->handle, depth, limit);
    if (!error && depth >= 0)
        ((struct kv_srq *)srq)->receives.depth = attr->max_wr = reply.words[1];
    pthread_mutex_unlock(&context->ring_lock);
    return error;
}

int ibv_query_srq(struct ibv_srq *srq, struct ibv_srq_attr *attr)
{
    struct kv_work_queue *queue = &((struct kv_srq *)srq)->receives;
    struct kv_reply reply;
    int error = ASK(srq->context, &reply, "modify_srq", srq->handle, -1, -1);

    if (!error)
        *attr = (struct ibv_srq_attr){queue->depth, queue->max_sge, reply.words[0]};
    return error;
}

int ibv_destroy_srq(struct ibv_srq *srq)
{
    int error = DESTROY(srq->context, "destroy_srq", srq->handle);

    if (error)
        return error;
    kv_end_all_loans(kv_context_of(srq->context), &((struct kv_srq *)srq)->receives);
    LEAVE(srq->context, srqs[srq->handle], srq);
    AWAIT_ACKNOWLEDGEMENTS(srq, events_completed);
    free(srq);
    return 0;
}

void kv_add_qps(struct verbs_context *verbs) { verbs->create_qp_ex = create_qp_ex; }
