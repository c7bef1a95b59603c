/* Reading completions. */
#include "objects.h"

static struct kv_cq *own(struct ibv_cq_ex *cq) { return (struct kv_cq *)cq; }

/* Note who waits, for the explanation of a hang. The server asks about once a second. */
static void tell_poller(struct kv_cq *cq)
{
    STORE(cq->page->poller, kv_origin(&kv_context_of(cq->public.context)->channel));
    STORE(cq->page->is_poller_told, 1);
}

/* Free the slots and the buffers of the requests that the current completion reports. */
static void free_requests(struct kv_cq *cq)
{
    struct kv_context *context = kv_context_of(cq->public.context);
    struct kv_qp *qp = (struct kv_qp *)context->qps[cq->current.qp_num % KV_MAX_QPS];

    if (qp && cq->current.sends && qp->sends.waits_for_polls)
        STORE(qp->sends.polled, qp->sends.polled + cq->current.sends);
    if (cq->current.sends && context->sanitizes)
        STORE(context->may_release, true);
    if (qp && context->sanitizes)
        kv_end_polled_loans(context, qp, &cq->current);
}

/* Move the oldest completion to `current`. The caller holds the queue's lock. */
static int take_locked(struct kv_cq *cq)
{
    struct kv_cq_page *page = cq->page;

    if (LOAD(page->overrun))
        return EOVERFLOW; /* a finding has told why */
    if (page->head >= LOAD(page->tail))
        return ENOENT;
    /* This check follows the tail's, because a failed context's completions may be untrue. */
    if (kv_context_error(kv_context_of(cq->public.context)))
        return EIO;
    cq->current = ((struct kv_cqe *)(page + 1))[page->head % cq->public.cqe];
    STORE(page->head, page->head + 1);
    if (page->poller)
        STORE(page->poller, 0);
    free_requests(cq);
    if (kv_context_of(cq->public.context)->is_strict) {
        kv_spoil_unset_fields(&cq->current);
        kv_note_completion();
    }
    cq->extended.wr_id = cq->current.wr_id;
    cq->extended.status = cq->current.status;
    kv_note_work();
    return 0;
}

static int take(struct kv_cq *cq, bool is_first)
{
    pthread_mutex_lock(&cq->lock);
    int error = take_locked(cq);
    if (error == ENOENT && is_first && !LOAD(cq->page->is_poller_told))
        tell_poller(cq);
    pthread_mutex_unlock(&cq->lock);
    return error;
}

/* Wait for the payload of the completions just taken, if the sanitizer may have kept it back. */
static int land_unless(int error, struct ibv_cq_ex *cq)
{
    struct kv_context *context = kv_context_of(cq->context);

    if (!error && context->sanitizes && LOAD(context->device->late_writes))
        kv_await_payload(context);
    return error;
}

static int next_poll(struct ibv_cq_ex *cq) { return land_unless(take(own(cq), false), cq); }
static void end_poll(struct ibv_cq_ex *cq) { pthread_mutex_unlock(&own(cq)->poll_lock); }

static int take_first(struct ibv_cq_ex *public, struct ibv_poll_cq_attr *options)
{
    struct kv_cq *cq = (struct kv_cq *)public;
    struct kv_context *context = kv_context_of(public->context);
    int error = kv_context_error(context) ?: kv_admit(context, KV_POLL_CQ, KV_NO_QP, 0);

    if (error || (context->is_strict && options->comp_mask)) /* soft-RoCE reads no options */
        return error ?: REFUSE("start_poll", EINVAL, "comp_mask has unknown bits; pass 0");
    /* A program may take an older completion for that of a held send. Always waiting for an empty
     * queue would stall a pipeline. */
    if (context->sanitizes &&
        !(LOAD(context->is_new_line) && LOAD(cq->page->head) < LOAD(cq->page->tail)))
        kv_release_holds(context);
    kv_enter(&cq->poll_lock, "ibv_start_poll", "ibv_end_poll");
    if ((error = take(cq, true)))
        end_poll(public);
    return error == ENOENT ? kv_rest(cq) : error;
}

static int start_poll(struct ibv_cq_ex *cq, struct ibv_poll_cq_attr *options)
{
    return land_unless(take_first(cq, options), cq);
}

static struct kv_cqe *current(struct ibv_cq_ex *cq) { return &own(cq)->current; }
static enum ibv_wc_opcode read_opcode(struct ibv_cq_ex *cq) { return current(cq)->opcode; }
static uint32_t read_byte_len(struct ibv_cq_ex *cq) { return current(cq)->byte_len; }
static uint32_t read_qp_num(struct ibv_cq_ex *cq) { return current(cq)->qp_num; }
static uint32_t read_src_qp(struct ibv_cq_ex *cq) { return current(cq)->src_qp; }
static unsigned read_wc_flags(struct ibv_cq_ex *cq) { return current(cq)->wc_flags; }
static uint64_t read_completion_ts(struct ibv_cq_ex *cq) { return current(cq)->time; }
static uint32_t read_zero(struct ibv_cq_ex *cq) { return 0; }
static uint8_t read_zero_byte(struct ibv_cq_ex *cq) { return 0; }

/* Immediate data is in network order, and an invalidated key in host order. */
static __be32 read_imm_data(struct ibv_cq_ex *cq)
{
    return current(cq)->wc_flags & IBV_WC_WITH_INV ? current(cq)->imm : htobe32(current(cq)->imm);
}

int kv_poll_cq(struct ibv_cq *public, int wanted, struct ibv_wc *out)
{
    struct ibv_cq_ex *cq = (struct ibv_cq_ex *)public;
    int count = 0, error = wanted > 0 ? take_first(cq, &(struct ibv_poll_cq_attr){0}) : ENOENT;

    if (error)
        return error == ENOENT ? 0 : kv_minus_one(error);
    do {
        out[count++] = (struct ibv_wc){.wr_id = cq->wr_id,
                                       .status = cq->status,
                                       .opcode = read_opcode(cq),
                                       .byte_len = read_byte_len(cq),
                                       .imm_data = read_imm_data(cq),
                                       .qp_num = read_qp_num(cq),
                                       .src_qp = read_src_qp(cq),
                                       .wc_flags = read_wc_flags(cq)};
    } while (count < wanted && take(own(cq), false) == 0);
    land_unless(0, cq);
    end_poll(cq);
    return count;
}

void kv_extend_cq(struct ibv_cq_ex *cq)
{
    cq->start_poll = start_poll;
    cq->next_poll = next_poll;
    cq->end_poll = end_poll;
    cq->read_opcode = read_opcode;
    cq->read_byte_len = read_byte_len;
    cq->read_imm_data = read_imm_data;
    cq->read_qp_num = read_qp_num;
    cq->read_src_qp = read_src_qp;
    cq->read_wc_flags = read_wc_flags;
    cq->read_completion_ts = read_completion_ts;
    cq->read_vendor_err = cq->read_slid = read_zero;
    cq->read_sl = cq->read_dlid_path_bits = read_zero_byte;
}
