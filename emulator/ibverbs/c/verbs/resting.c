/* The sleep of a thread that polls in vain.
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

int kv_rest(struct kv_cq *cq)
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
