/* Reading completions.
 *
 * Programs poll in a loop, which would take the processor from the server. So a thread that keeps
 * finding the same queue empty sleeps briefly, usually until the server's next completion. */
#include "objects.h"

#include <linux/futex.h>
#include <sys/syscall.h>
#include <time.h>

enum { EMPTY_ROUNDS = 8, MOST_IDLE_POLLS = 8192, NAP_NS = 200000 };
enum { STREAM_NAP_NS = 800000, STREAM_REQUESTS = 16, STREAM_BYTES = 4 << 20 };

static __thread struct {
    struct kv_cq *first; /* a round over several queues ends when this one is polled again */
    int rounds, polls;
    int64_t news; /* the device's count when `first` was found empty */
} idle;

void kv_note_work(void) { idle.first = NULL; }

/* True if the NIC has sends for longer than STREAM_NAP_NS. A wake-up for each completion would then
 * only interrupt it, so pollers collect them in batches, as with a NIC's interrupt moderation. */
static bool is_streaming(struct kv_context *context)
{
    int64_t retired = LOAD(context->device->retired[LOAD(context->last_queue)]);
    int64_t waiting = LOAD(context->last_posted) - retired;

    return waiting >= STREAM_REQUESTS && LOAD(context->last_bytes) >= STREAM_BYTES / waiting;
}

/* Count an empty poll, and perhaps sleep. Return ENOENT, or EIO if the server is gone. */
static int rest(struct kv_cq *cq)
{
    struct kv_context *context = kv_context_of(cq->public.context);
    struct timespec limit = {.tv_nsec = NAP_NS};
    int errno_before = errno;

    if (!idle.first || ++idle.polls > MOST_IDLE_POLLS)
        idle = (typeof(idle)){cq, 0, 0, LOAD(context->device->news)};
    if (idle.first != cq || ++idle.rounds < EMPTY_ROUNDS)
        return ENOENT;
    idle.first = NULL;
    if (LOAD(context->last_cq) == &cq->public && is_streaming(context))
        limit.tv_nsec = STREAM_NAP_NS;
    else
        STORE(context->device->pollers, 1);
    FULL_FENCE();
    bool timed_out = syscall(SYS_futex, &context->device->news, FUTEX_WAIT, idle.news, &limit) &&
                     errno == ETIMEDOUT;
    errno = errno_before;
    return timed_out && kv_server_is_gone(&context->channel) ? EIO : ENOENT;
}

/* Free the slots of the sends that the current completion reports. */
static void free_sends(struct kv_cq *cq)
{
    struct kv_context *context = kv_context_of(cq->public.context);
    struct kv_qp *qp = (struct kv_qp *)context->qps[cq->current.qp_num % KV_MAX_QPS];

    if (qp && qp->sends.waits_for_polls)
        STORE(qp->sends.polled, qp->sends.polled + cq->current.sends);
}

/* Move the oldest completion to `current`. The caller holds the queue's lock. */
static int take(struct kv_cq *cq)
{
    struct kv_cq_page *page = cq->page;

    if (LOAD(page->overrun))
        return REFUSE("poll_cq", EOVERFLOW, "the queue has overrun; poll sooner, or enlarge it");
    if (page->head >= LOAD(page->tail))
        return ENOENT;
    /* This check follows the tail's, because a failed context's completions may be untrue. */
    if (kv_context_error(kv_context_of(cq->public.context)))
        return EIO;
    cq->current = ((struct kv_cqe *)(page + 1))[page->head % cq->public.cqe];
    STORE(page->head, page->head + 1);
    if (cq->current.sends)
        free_sends(cq);
    if (kv_context_of(cq->public.context)->is_strict) {
        kv_spoil_unset_fields(&cq->current);
        kv_note_completion();
    }
    cq->extended.wr_id = cq->current.wr_id;
    cq->extended.status = cq->current.status;
    kv_note_work();
    return 0;
}

static int next_poll(struct ibv_cq_ex *cq) { return take((struct kv_cq *)cq); }
static void end_poll(struct ibv_cq_ex *cq) { pthread_mutex_unlock(&((struct kv_cq *)cq)->lock); }

static int start_poll(struct ibv_cq_ex *public, struct ibv_poll_cq_attr *options)
{
    struct kv_cq *cq = (struct kv_cq *)public;
    struct kv_context *context = kv_context_of(public->context);
    int error = kv_context_error(context) ?: kv_admit(context, KV_POLL_CQ, KV_NO_QP, 0);

    if (error || options->comp_mask)
        return error ?: REFUSE("start_poll", EINVAL, "comp_mask has unknown bits; pass 0");
    pthread_mutex_lock(&cq->lock);
    if ((error = take(cq)))
        end_poll(public);
    return error == ENOENT ? rest(cq) : error;
}

static struct kv_cqe *current(struct ibv_cq_ex *cq) { return &((struct kv_cq *)cq)->current; }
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
    int count = 0, error = wanted > 0 ? start_poll(cq, &(struct ibv_poll_cq_attr){0}) : ENOENT;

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
    } while (count < wanted && next_poll(cq) == 0);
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
