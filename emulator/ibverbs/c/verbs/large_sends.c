/* The large message that the destruction of a queue pair may cut off, in the strict profile.
 *
 * The server sees whether bytes are unsent. That alone would depend on the scheduler, which may
 * run the NIC for the whole message before the post returns. So time counts from that return. */
#include "objects.h"

#include <time.h>

enum { JUST_POSTED_NS = 200000 }; /* about the time of two such messages at 100 Gbit/s */

static __thread struct kv_qp *posting;   /* has a large message in the present call */
static __thread struct kv_qp *unawaited; /* had one since this thread's last completion */

static int64_t now_ns(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000 + now.tv_nsec;
}

/* Note a send that is about to enter its queue. */
void kv_note_send(struct kv_qp *qp, const struct kv_wqe *work)
{
    if (work->length < KV_LARGE_BYTES || !kv_carries_payload(work->opcode))
        return;
    qp->large = (struct kv_large_send){
        .nbytes = work->length,
        .opcode = work->opcode,
        .end = qp->sends.posted + 1,
        .is_signaled = qp->signals_all || work->send_flags & IBV_SEND_SIGNALED};
    posting = qp;
}

void kv_note_end_of_post(void)
{
    if (!posting)
        return;
    posting->large.posted_ns = now_ns();
    unawaited = posting;
    posting = NULL;
}

/* Any completion may be the peer's answer, which proves that the message has arrived. */
void kv_note_completion(void) { unawaited = NULL; }

/* Write the words of a LargeSend of early_destroy.py, or leave them 0. */
void kv_put_large_send(int64_t *words, struct kv_qp *qp)
{
    const struct kv_large_send *large = &qp->large;
    int64_t age_ns = now_ns() - large->posted_ns;

    if (LOAD(qp->sends.polled) >= large->end || age_ns > KV_LONG_SENT_NS)
        return;
    *words++ = large->nbytes;
    *words++ = large->opcode;
    *words++ = qp->sends.posted - large->end;
    *words = large->is_signaled && unawaited == qp && age_ns < JUST_POSTED_NS;
}
