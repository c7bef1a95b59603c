/* The program's part of --sanitize at a poll: its orders to the server. */
#include "objects.h"

#include <sched.h>

enum { YIELDS = 64, WAIT_US = 50 };

void kv_release_holds(struct kv_context *context)
{
    if (LOAD(context->may_release) && pthread_equal(LOAD(context->holder), pthread_self())) {
        STORE(context->may_release, false);
        kv_order(context, KV_RELEASE);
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

void kv_await_payload(struct kv_context *context)
{
    kv_await_server(context, kv_order(context, KV_LAND));
}
