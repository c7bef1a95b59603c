/* Under AddressSanitizer, a buffer that the NIC is to write is poisoned until its completion.
 *
 * That tool then names the line of an early access. It also knows which memory is no buffer. */
#include "objects.h"

enum { GRANULE_BYTES = 8, USER_POISON = 0xf7, HEAP_FREED = 0xfd };

#define WEAK __attribute__((weak))
WEAK void __asan_poison_memory_region(uintptr_t start, size_t nbytes);
WEAK void __asan_unpoison_memory_region(uintptr_t start, size_t nbytes);
WEAK uintptr_t __asan_region_is_poisoned(uintptr_t start, size_t nbytes);
WEAK void __asan_get_shadow_mapping(size_t *scale, size_t *offset);
WEAK size_t __asan_get_free_stack(uintptr_t address, uintptr_t *frames, size_t count, int *thread);

struct kv_loan {
    struct kv_loan *next;
    int64_t position, wr_id, origin;
    uintptr_t start;
    size_t nbytes;
};

bool kv_has_asan(void) { return __asan_region_is_poisoned; }

/* Return the kind of poison that forbids an address, or 0 if that cannot be read. */
static uint8_t poison_at(struct kv_context *context, uintptr_t address)
{
    size_t scale, offset;
    uint8_t shadow[2];

    __asan_get_shadow_mapping(&scale, &offset);
    if (!kv_peek(context, shadow, (address >> scale) + offset, sizeof shadow))
        return 0;
    return shadow[shadow[0] < GRANULE_BYTES]; /* a partly usable granule has no kind of its own */
}

/* Report a buffer with other poison than that of a loan, and return whether it has none. */
static bool check_buffer(struct kv_context *context, uintptr_t start, size_t nbytes, int64_t origin,
                         bool reports)
{
    uintptr_t bad = __asan_region_is_poisoned(start, nbytes);
    uint8_t poison = bad ? poison_at(context, bad) : 0;

    if (poison == USER_POISON && (bad = __asan_region_is_poisoned(start + nbytes - 1, 1)))
        poison = poison_at(context, bad);
    if (!bad || poison == USER_POISON)
        return true;
    if (poison >= GRANULE_BYTES && reports) {
        struct kv_trace freeing = {0};
        int thread;
        if (poison == HEAP_FREED)
            freeing.count = __asan_get_free_stack(bad, freeing.frames, KV_FRAMES, &thread);
        KV_ASK(&context->channel, NULL, "explain_poison", start, nbytes, origin,
               freeing.count ? kv_origin_of(&context->channel, &freeing) : 0);
    }
    return false;
}

static void lend(struct kv_context *context, struct kv_work_queue *queue, struct kv_loan terms)
{
    /* A partly poisoned granule would look like the end of a block. */
    uintptr_t start = (terms.start + GRANULE_BYTES - 1) & -GRANULE_BYTES;
    uintptr_t end = (terms.start + terms.nbytes) & -GRANULE_BYTES;
    struct kv_loan *loan = start < end ? malloc(sizeof *loan) : NULL;

    if (!loan)
        return;
    *loan = terms;
    loan->start = start;
    loan->nbytes = end - start;
    pthread_mutex_lock(&context->loans_lock);
    *(queue->loans ? &queue->last_loan->next : &queue->loans) = loan;
    queue->last_loan = loan;
    __asan_poison_memory_region(loan->start, loan->nbytes);
    pthread_mutex_unlock(&context->loans_lock);
}

/* Check the elements of a kv_wqe or a kv_rqe, and lend them if the NIC writes them. */
#define LEND_ELEMENTS(context, queue, request, is_written)                                         \
    for (int64_t i = 0; i < (request)->num_sge && !(context)->has_other_addresses; i++) {          \
        struct kv_loan terms = {NULL, (queue)->posted, (request)->wr_id, (request)->origin,        \
                                (request)->sge_addr[i], (request)->sge_length[i]};                 \
        if (terms.nbytes && !kv_is_mkey(context, (request)->sge_lkey[i]) &&                        \
            check_buffer(context, terms.start, terms.nbytes, terms.origin, true) && (is_written))  \
            lend(context, queue, terms);                                                           \
    }

/* End the loans before a position, or else those of a `wr_id`. */
static void end_loans(struct kv_context *context, struct kv_work_queue *queue, int64_t position,
                      const int64_t *wr_id, bool were_written)
{
    struct kv_loan **link = &queue->loans, *kept = NULL;

    pthread_mutex_lock(&context->loans_lock);
    for (struct kv_loan *loan; (loan = *link) && (wr_id || loan->position < position);) {
        if (wr_id && loan->wr_id != *wr_id) {
            link = &(kept = loan)->next;
            continue;
        }
        if (check_buffer(context, loan->start, loan->nbytes, loan->origin, were_written))
            __asan_unpoison_memory_region(loan->start, loan->nbytes);
        if (!(*link = loan->next))
            queue->last_loan = kept;
        free(loan);
    }
    pthread_mutex_unlock(&context->loans_lock);
}

void kv_lend_send(struct kv_context *context, struct kv_qp *qp, struct kv_wqe *work)
{
    if (!kv_has_asan())
        return;
    if (work->send_flags & IBV_SEND_FENCE) /* its answer proves that the earlier READs are done */
        end_loans(context, &qp->sends, qp->sends.posted, NULL, false);
    LEND_ELEMENTS(context, &qp->sends, work, kv_fetches(work->opcode))
}

void kv_lend_receive(struct kv_context *context, struct kv_work_queue *queue, struct kv_rqe *work)
{
    if (kv_has_asan())
        LEND_ELEMENTS(context, queue, work, true)
}

void kv_end_polled_loans(struct kv_context *context, struct kv_qp *qp, const struct kv_cqe *cqe)
{
    bool is_written = cqe->status == IBV_WC_SUCCESS && cqe->opcode != IBV_WC_RECV_RDMA_WITH_IMM;
    struct kv_work_queue *queue = cqe->sends ? &qp->sends : &qp->receives;
    struct kv_srq *srq = (struct kv_srq *)qp->public.srq;

    if (!kv_has_asan())
        return;
    if (!cqe->sends && srq) /* these complete in any order */
        end_loans(context, &srq->receives, 0, &cqe->wr_id, is_written);
    else
        end_loans(context, queue, queue->reported += cqe->sends ?: 1, NULL, is_written);
}

void kv_end_all_loans(struct kv_context *context, struct kv_work_queue *queue)
{
    if (queue->loans)
        end_loans(context, queue, INT64_MAX, NULL, false);
    queue->reported = queue->posted;
}

void kv_end_loans_of_context(struct kv_context *context)
{
    for (int i = 0; context->sanitizes && kv_has_asan() && i < KV_MAX_QPS; i++) {
        if (i < KV_MAX_SRQS && context->srqs[i])
            kv_end_all_loans(context, &((struct kv_srq *)context->srqs[i])->receives);
        if (context->qps[i])
            kv_end_loans_of_qp((struct kv_qp *)context->qps[i]);
    }
}

void kv_end_loans_of_qp(struct kv_qp *qp)
{
    struct kv_context *context = kv_context_of(qp->public.context);

    kv_end_all_loans(context, &qp->sends);
    kv_end_all_loans(context, &qp->receives);
}
