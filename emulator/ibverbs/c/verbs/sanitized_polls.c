/* The program's part of --sanitize at a poll: its orders to the server. */
#include "objects.h"

void kv_release_holds(struct kv_context *context)
{
    if (LOAD(context->may_release) && pthread_equal(LOAD(context->holder), pthread_self())) {
        STORE(context->may_release, false);
        kv_order(context, KV_RELEASE);
    }
}

void kv_await_payload(struct kv_context *context)
{
    kv_await_server(context, kv_order(context, KV_LAND));
}
