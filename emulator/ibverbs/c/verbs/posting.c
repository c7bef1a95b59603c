/* Work requests: their checks, and the ring that carries them to the server. */
#include "objects.h"

#include <sched.h>
#include <sys/syscall.h>

enum { FULL_RING_WAIT_US = 20, YIELDS = 64, WAIT_US = 50 };

static void ring_doorbell(struct kv_context *context)
{
    FULL_FENCE(); /* the server announces its nap and then reads `tail`; one must see the other */
    int64_t nap = LOAD(context->device->naps);

    if (nap % 2 && nap != context->rung_nap) {
        context->rung_nap = nap;
        /* Unlike write, this is no cancellation point. */
        syscall(SYS_write, context->doorbell_fd, &(uint64_t){1}, sizeof(uint64_t));
    }
}

void kv_await_server(struct kv_context *context, int64_t end)
{
    int errno_before = errno, cancel_state;

    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancel_state);
    for (int turn = 0; LOAD(context->page->head) < end; turn++) {
        if (turn < YIELDS)
            sched_yield();
        else if (kv_server_is_gone(&context->channel))
            break;
        else
            usleep(WAIT_US);
    }
    pthread_setcancelstate(cancel_state, NULL);
    errno = errno_before;
}

static int lock_ring(struct kv_context *context)
{
    return kv_context_error(context) ?: pthread_mutex_lock(&context->ring_lock);
}

static int unlock_ring(struct kv_context *context, int error)
{
    int64_t awaited = context->awaits_server ? context->page->tail : 0;

    context->awaits_server = false;
    ring_doorbell(context);
    if (context->is_strict)
        kv_note_end_of_post();
    pthread_mutex_unlock(&context->ring_lock);
    if (awaited)
        kv_await_server(context, awaited);
    kv_note_work();
    return error ? (errno = error) : 0;
}

static struct kv_submission *next_entry(struct kv_context *context)
{
    return &context->page->ring[context->page->tail % KV_SUBMISSIONS];
}

/* The server explains this once for each queue, since a program may retry in a loop. */
static int refuse_as_full(struct kv_context *context, struct kv_work_queue *queue, int64_t count)
{
    bool is_send = queue->number < KV_RECV_QUEUES;
    bool is_unsignaled = queue->waits_for_polls && queue->signaled <= LOAD(queue->polled);
    bool is_stuck = is_send && (is_unsignaled || count > queue->depth);
    bool *is_told = is_stuck ? &queue->was_stuck : &queue->was_full;

    if (!*is_told)
        KV_ASK(&context->channel, NULL, "explain_full_queue", queue->number, queue->depth, count,
               is_stuck);
    *is_told = true;
    return ENOMEM;
}

static int await_entry(struct kv_context *context)
{
    int error = 0, cancel_state;

    while (!error && context->page->tail - LOAD(context->page->head) >= KV_SUBMISSIONS) {
        pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancel_state);
        ring_doorbell(context);
        usleep(FULL_RING_WAIT_US);
        error = kv_server_is_gone(&context->channel) ? EIO : 0;
        pthread_setcancelstate(cancel_state, NULL);
    }
    return error;
}

int64_t kv_order(struct kv_context *context, int order)
{
    int64_t end = 0;

    if (lock_ring(context))
        return end;
    if (!await_entry(context)) {
        next_entry(context)->queue = KV_WORK_QUEUES + order;
        next_entry(context)->send.origin = kv_known_origin(&context->channel, &context->traces);
        STORE(context->page->tail, end = context->page->tail + 1);
    }
    unlock_ring(context, 0);
    return end;
}

/* Check that a work queue takes `count` more requests, and wait until the next entry is free. */
static int make_room(struct kv_context *context, struct kv_work_queue *queue, int64_t count)
{
    int64_t left = queue->waits_for_polls ? LOAD(queue->polled)
                                          : LOAD(context->device->retired[queue->number]);

    if (queue->posted - left + count > queue->depth)
        return refuse_as_full(context, queue, count);
    return await_entry(context);
}

static void submit(struct kv_context *context, struct kv_work_queue *queue)
{
    next_entry(context)->queue = queue->number;
    queue->posted++;
    STORE(context->page->tail, context->page->tail + 1);
}

/* Soft-RoCE completes such a send well (IBTA 1.7 C10-93.1.1). RoCE has no queue pair 0. */
static void drop_long_datagram(struct kv_context *context, struct kv_wqe *work)
{
    int most = 128 << context->mtu;

    if (work->length <= most)
        return;
    REFUSE("a datagram", EMSGSIZE, "its %lld bytes exceed the MTU, so it completes unsent; send at "
           "most %d", (long long)work->length, most);
    work->length = work->num_sge = work->ud_qpn = 0;
}

static void submit_send(struct kv_context *context, struct kv_qp *qp)
{
    struct kv_work_queue *queue = &qp->sends;
    struct kv_wqe *work = &next_entry(context)->send;
    bool configures = work->opcode == KV_CONFIGURE_MKEY; /* its elements are no payload */

    if (qp->public.qp_type == IBV_QPT_UD && !context->is_strict)
        drop_long_datagram(context, work);
    work->origin = kv_known_origin(&context->channel, &context->traces);
    if (qp->signals_all || work->send_flags & IBV_SEND_SIGNALED)
        queue->signaled = queue->posted + 1;
    if (context->sanitizes && !configures)
        kv_sanitize_send(context, qp, work);
    STORE(context->last_cq, qp->public.send_cq);
    STORE(context->last_queue, queue->number);
    STORE(context->last_posted, queue->posted);
    STORE(context->last_bytes, configures ? 0 : work->length);
    if (context->is_strict)
        kv_note_send(qp, work);
    submit(context, queue);
}

/* Write a scatter/gather list into a kv_wqe or a kv_rqe. */
#define PUT_ELEMENTS(request, list, count)                                                         \
    do {                                                                                           \
        (request)->num_sge = count;                                                                \
        (request)->length = 0;                                                                     \
        for (size_t i = 0; i < (size_t)(count); i++) {                                             \
            (request)->sge_addr[i] = (list)[i].addr;                                               \
            (request)->sge_length[i] = (list)[i].length;                                           \
            (request)->sge_lkey[i] = (list)[i].lkey;                                               \
            (request)->length += (list)[i].length;                                                 \
        }                                                                                          \
    } while (0)

static bool is_strict(struct kv_qp *qp) { return kv_context_of(qp->public.context)->is_strict; }

/* Refuse a payload beyond the queue pair's sizes, with the errno of the profile. */
#define REFUSE_PAYLOAD(qp, ...)                                                                    \
    (is_strict(qp) ? REFUSE("post_send", ENOMEM, __VA_ARGS__)                                      \
                   : REFUSE("post_send", EINVAL, __VA_ARGS__))

int kv_put_elements(struct kv_wqe *work, struct kv_qp *qp, const struct ibv_sge *list, size_t n)
{
    if (n > (size_t)qp->sends.max_sge)
        return REFUSE_PAYLOAD(qp, "num_sge is %zd; raise max_send_sge, which is %d", n,
                              qp->sends.max_sge);
    PUT_ELEMENTS(work, list, n);
    return 0;
}

int kv_add_inline(struct kv_submission *entry, struct kv_qp *qp, const void *data, size_t nbytes)
{
    struct kv_wqe *work = &entry->send;

    if (!kv_carries_payload(work->opcode) || work->num_sge)
        return REFUSE("post_send", EINVAL, "only a SEND or WRITE without other data can be inline");
    if (nbytes > (size_t)(qp->cap.max_inline_data - work->length))
        return REFUSE_PAYLOAD(qp, "%zu bytes are inline; raise max_inline_data, which is %u",
                              (size_t)work->length + nbytes, qp->cap.max_inline_data);
    if (nbytes)
        memcpy(entry->inlined + work->length, data, nbytes);
    work->length += nbytes;
    work->send_flags |= IBV_SEND_INLINE;
    return 0;
}

int kv_put_destination(struct kv_wqe *work, struct ibv_ah *public, uint32_t qpn, uint32_t qkey)
{
    struct kv_ah *ah = (struct kv_ah *)public;

    if (!ah)
        return REFUSE("post_send", EINVAL, "the datagram has no address handle; set wr.ud.ah");
    work->ud_hi = be64toh(ah->route.dgid.global.subnet_prefix);
    work->ud_lo = be64toh(ah->route.dgid.global.interface_id);
    work->ud_local_hi = ah->local_hi;
    work->ud_local_lo = ah->local_lo;
    work->ud_port = ah->udp_port;
    work->ud_traffic_class = ah->route.traffic_class;
    work->ud_flow_label = ah->route.flow_label;
    work->ud_qpn = qpn;
    work->ud_qkey = qkey;
    return 0;
}

static int put_bind(struct kv_wqe *work, struct kv_qp *qp, const struct ibv_send_wr *wr)
{
    struct ibv_mw *mw = wr->bind_mw.mw;
    const struct ibv_mw_bind_info *bind = &wr->bind_mw.bind_info;

    if (!mw || (bind->length && !bind->mr))
        return REFUSE("post_send", EINVAL, "the bind lacks its window or its region; set both");
    work->mw_key = mw->rkey;
    work->mw_new_key = wr->bind_mw.rkey;
    work->mw_lkey = bind->mr ? bind->mr->lkey : 0;
    work->mw_addr = bind->addr;
    work->mw_length = bind->length;
    work->mw_access = bind->mw_access_flags;
    /* A program that gives only the key's tag reads the whole key here, as on Intel's irdma. */
    if (mw->rkey >> 8 != wr->bind_mw.rkey >> 8 && !kv_context_of(qp->public.context)->is_strict)
        mw->rkey = (mw->rkey & ~0xffu) | (wr->bind_mw.rkey & 0xff);
    return 0;
}

/* Begin a request: all of it but the payload and a datagram's destination. */
int kv_put_operation(struct kv_wqe *work, struct kv_qp *qp, const struct ibv_send_wr *wr)
{
    memset(work, 0, offsetof(struct kv_wqe, sge_addr));
    if (is_strict(qp) ? !qp->sends.is_open : qp->public.state < IBV_QPS_RTS)
        return REFUSE("post_send", EINVAL, KV_NOT_READY);
    if (wr->opcode >= 64 || !(qp->opcodes >> wr->opcode & 1))
        return REFUSE("post_send", EINVAL, "QP type %d has no opcode %u", qp->public.qp_type,
                      wr->opcode);
    work->wr_id = wr->wr_id;
    work->opcode = wr->opcode;
    work->send_flags = wr->send_flags & ~IBV_SEND_INLINE;
    switch (wr->opcode) {
    case IBV_WR_BIND_MW:
        return put_bind(work, qp, wr);
    case IBV_WR_LOCAL_INV:
    case IBV_WR_SEND_WITH_INV:
        work->imm = wr->invalidate_rkey;
        return 0;
    case IBV_WR_ATOMIC_CMP_AND_SWP:
    case IBV_WR_ATOMIC_FETCH_AND_ADD:
        work->remote_addr = wr->wr.atomic.remote_addr;
        work->rkey = wr->wr.atomic.rkey;
        work->compare_add = wr->wr.atomic.compare_add;
        work->swap = wr->wr.atomic.swap;
        return 0;
    default:
        work->imm = be32toh(wr->imm_data);
        work->remote_addr = wr->wr.rdma.remote_addr;
        work->rkey = wr->wr.rdma.rkey;
        return 0;
    }
}

static int put_send(struct kv_submission *entry, struct kv_qp *qp, const struct ibv_send_wr *wr)
{
    struct kv_wqe *work = &entry->send;
    int error = (is_strict(qp) ? kv_check_as_mlx5(qp, wr) : 0) ?: kv_put_operation(work, qp, wr);

    if (!error && qp->public.qp_type == IBV_QPT_UD)
        error = kv_put_destination(work, wr->wr.ud.ah, wr->wr.ud.remote_qpn, wr->wr.ud.remote_qkey);
    if (wr->opcode == IBV_WR_LOCAL_INV && !is_strict(qp))
        return error; /* soft-RoCE ignores the payload that an earlier use of `wr` has left */
    if (!(wr->send_flags & IBV_SEND_INLINE))
        return error ?: kv_put_elements(work, qp, wr->sg_list, wr->num_sge);
    for (int i = 0; i < wr->num_sge && !error; i++)
        error = kv_add_inline(entry, qp, (void *)wr->sg_list[i].addr, wr->sg_list[i].length);
    return error;
}

static int post_send(struct ibv_qp *public, struct ibv_send_wr *wr, struct ibv_send_wr **refused)
{
    struct kv_context *context = kv_context_of(public->context);
    struct kv_qp *qp = (struct kv_qp *)public;
    bool has_batches = qp->batch && context->channel.fd >= 0; /* a fork may copy the lock held */

    if (has_batches)
        ENTER_BATCH(qp);
    int error = lock_ring(context);
    if (!error) {
        for (; wr; wr = wr->next) {
            error = make_room(context, &qp->sends, 1) ?: put_send(next_entry(context), qp, wr)
                ?: kv_admit(context, KV_POST_SEND, public->handle, 0);
            if (error)
                break;
            submit_send(context, qp);
        }
        unlock_ring(context, error);
    }
    if (has_batches)
        pthread_mutex_unlock(&qp->batch_lock);
    if (error && refused)
        *refused = wr;
    return error;
}

/* Such a request only fills an entry of the queue, and is none of the program's. */
static bool is_no_op(const struct kv_wqe *work)
{
    return work->opcode == KV_CONFIGURE_MKEY && !work->mw_key;
}

/* Post all requests of a batch, or none. */
int kv_post_batch(struct kv_qp *qp)
{
    struct kv_context *context = kv_context_of(qp->public.context);
    int error = lock_ring(context);

    if (error)
        return error;
    if (qp->batch_count)
        error = make_room(context, &qp->sends, qp->batch_count);
    for (int64_t i = 0; i < qp->batch_count && !error; i++)
        if (!is_no_op(&qp->batch[i].send))
            error = kv_admit(context, KV_POST_SEND, qp->public.handle, i);
    for (int64_t i = 0; i < qp->batch_count && !error; i++) {
        struct kv_submission *built = &qp->batch[i];
        if ((error = make_room(context, &qp->sends, qp->batch_count - i)))
            break;
        next_entry(context)->send = built->send;
        if (built->send.send_flags & IBV_SEND_INLINE || built->send.opcode == KV_CONFIGURE_MKEY)
            memcpy(next_entry(context)->inlined, built->inlined, KV_MAX_INLINE_BYTES);
        submit_send(context, qp);
    }
    return unlock_ring(context, error);
}

/* `queue` is NULL if the queue pair takes no receives. */
static int post_receives(struct kv_context *context, struct kv_work_queue *queue,
                         struct ibv_recv_wr *wr, struct ibv_recv_wr **refused)
{
    int error = queue ? lock_ring(context)
                      : REFUSE("post_recv", EINVAL,
                               "the queue pair is in RESET or has a shared receive queue; "
                               "move it to INIT, or use ibv_post_srq_recv");

    if (!error) {
        for (; wr; wr = wr->next) {
            bool fits = wr->num_sge >= 0 && wr->num_sge <= queue->max_sge;
            error = fits ? make_room(context, queue, 1)
                         : REFUSE("post_recv", EINVAL, "num_sge is %d; raise its limit of %d",
                                  wr->num_sge, queue->max_sge);
            bool is_shared = queue->number >= KV_SHARED_QUEUES;
            int64_t qp = is_shared ? KV_NO_QP : queue->number - KV_RECV_QUEUES;
            if (error || (error = kv_admit(context, KV_POST_RECV, qp, 0)))
                break;
            struct kv_rqe *receive = &next_entry(context)->receive;
            receive->wr_id = wr->wr_id;
            PUT_ELEMENTS(receive, wr->sg_list, wr->num_sge);
            receive->origin = kv_known_origin(&context->channel, &context->traces);
            if (context->sanitizes)
                kv_lend_receive(context, queue, receive);
            submit(context, queue);
        }
        unlock_ring(context, error);
    }
    if (error && refused)
        *refused = wr;
    return error;
}

static int post_recv(struct ibv_qp *qp, struct ibv_recv_wr *wr, struct ibv_recv_wr **refused)
{
    struct kv_qp *own = (struct kv_qp *)qp;
    bool is_open = is_strict(own) ? own->receives.is_open : qp->state != IBV_QPS_RESET;
    bool receives = !qp->srq && is_open;
    return post_receives(kv_context_of(qp->context), receives ? &own->receives : NULL, wr, refused);
}

static int post_srq_recv(struct ibv_srq *srq, struct ibv_recv_wr *wr, struct ibv_recv_wr **refused)
{
    return post_receives(kv_context_of(srq->context), &((struct kv_srq *)srq)->receives, wr,
                         refused);
}

void kv_add_posting(struct verbs_context *verbs)
{
    verbs->context.ops.post_send = post_send;
    verbs->context.ops.post_recv = post_recv;
    verbs->context.ops.post_srq_recv = post_srq_recv;
}
