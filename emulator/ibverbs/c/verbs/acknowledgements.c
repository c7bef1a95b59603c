/* The wait of a destruction for the acknowledgements of events, which reports itself. */
#include "objects.h"

#include <time.h>

void kv_await_acknowledgements(struct ibv_context *context, pthread_mutex_t *mutex,
                               pthread_cond_t *changed, const uint32_t *balance)
{
    struct timespec limit;

    if (kv_removal_error(context))
        return;
    clock_gettime(CLOCK_REALTIME, &limit);
    limit.tv_sec += KV_UNACKNOWLEDGED_S;
    pthread_mutex_lock(mutex);
    while ((int32_t)*balance < 0 && pthread_cond_timedwait(changed, mutex, &limit) != ETIMEDOUT)
        ;
    if ((int32_t)*balance < 0)
        ASK(context, NULL, "explain_unacknowledged", -(int32_t)*balance);
    while ((int32_t)*balance < 0)
        pthread_cond_wait(changed, mutex);
    pthread_mutex_unlock(mutex);
}
