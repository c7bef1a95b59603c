/* The waits for a call that a program may have forgotten, which report themselves. */
#include "objects.h"

#include <time.h>

static struct timespec end_of_patience(void)
{
    struct timespec limit;

    clock_gettime(CLOCK_REALTIME, &limit);
    limit.tv_sec += KV_PATIENCE_S;
    return limit;
}

void kv_enter(pthread_mutex_t *section, const char *start, const char *end)
{
    if (!pthread_mutex_trylock(section))
        return;
    struct timespec limit = end_of_patience();
    if (!pthread_mutex_timedlock(section, &limit))
        return;
    EXPLAIN_WAIT("a call waits for the lock that %s has taken; call %s first", start, end);
    pthread_mutex_lock(section);
}

void kv_await_acknowledgements(struct ibv_context *context, pthread_mutex_t *mutex,
                               pthread_cond_t *changed, const uint32_t *balance)
{
    struct timespec limit = end_of_patience();

    if (kv_removal_error(context))
        return;
    pthread_mutex_lock(mutex);
    while ((int32_t)*balance < 0 && pthread_cond_timedwait(changed, mutex, &limit) != ETIMEDOUT)
        ;
    if ((int32_t)*balance < 0)
        EXPLAIN_WAIT("a call waits for the acknowledgement of %d events; pass each event to "
                     "ibv_ack_cq_events or ibv_ack_async_event first", -(int32_t)*balance);
    while ((int32_t)*balance < 0)
        pthread_cond_wait(changed, mutex);
    pthread_mutex_unlock(mutex);
}
