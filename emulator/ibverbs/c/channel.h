/* A socket to the device server. requests.py describes the messages. */
#pragma once

#include <errno.h>
#include <pthread.h>
#include <stdbool.h>
#include <stddef.h>

#include "layout.h"
#include "origins.h"

#pragma GCC visibility push(hidden)

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))
#define KV_MAX_FDS 8
#define KV_INHERITED "the object belongs to the parent process; create a new one after fork"

struct kv_channel {
    int fd; /* -1 once closed, and in a forked child */
    pthread_mutex_t lock;
    struct kv_channel *next;
    bool has_queues; /* its sends are finished at the exit */
};

struct kv_reply {
    int64_t words[KV_MAX_WORDS];
    size_t count;
    int fds[KV_MAX_FDS]; /* the caller closes those that are not -1 */
};

/* These functions return an errno or 0. */
int kv_connect(struct kv_channel *channel);
int kv_request(struct kv_channel *channel, struct kv_reply *reply, const char *name,
               const int64_t *words, size_t count);

/* Return the origin of some frames, or of this call. The server learns each one once. */
int64_t kv_origin_of(struct kv_channel *channel, struct kv_trace *trace);
int64_t kv_origin(struct kv_channel *channel);

__attribute__((always_inline)) static inline int64_t kv_known_origin(struct kv_channel *channel,
                                                                     struct kv_traces *traces)
{
    struct kv_trace *trace = kv_find_trace(traces);
    return trace->is_told ? trace->origin : kv_origin_of(channel, trace);
}

/* Send a request with the given words. `reply` may be NULL. */
#define KV_ASK(channel, reply, name, ...)                                                          \
    kv_request(channel, reply, name, (int64_t[]){0, __VA_ARGS__} + 1,                              \
               COUNT(((int64_t[]){0, __VA_ARGS__})) - 1)

/* A wait that may be endless explains itself after this time. */
enum { KV_PATIENCE_S = 2 };

/* Make a channel of a socket that the server has sent. */
void kv_adopt(struct kv_channel *channel, int fd);
/* Close the channel, and wait until the server has released its objects. */
void kv_disconnect(struct kv_channel *channel);
bool kv_server_is_gone(struct kv_channel *channel);
/* Fetch an event by the request `name`. Wait for `event_fd` unless that is non-blocking. */
int kv_next_event(struct kv_channel *channel, struct kv_reply *reply, const char *name,
                  int event_fd);

/* Have the server print why `call` fails, unless its origin is `*told`. Set and return errno. */
__attribute__((cold, format(printf, 4, 5))) int kv_refuse(int64_t *told, const char *call,
                                                          int error, const char *reason, ...);

/* Each place tells its reason once for a caller, because programs retry in loops. */
#define REFUSE(call, ...)                                                                          \
    ({                                                                                             \
        static int64_t told;                                                                       \
        kv_refuse(&told, call, __VA_ARGS__);                                                       \
    })
/* Fail with EOPNOTSUPP as a card does, for a mistake that is no probe. */
#define MISUSED(call, ...) REFUSE(call, -EOPNOTSUPP, __VA_ARGS__)
/* Add a note with the cause and the remedy of this call's wait. */
#define EXPLAIN_WAIT(...) REFUSE(NULL, EDEADLK, __VA_ARGS__)
#define LACKS(call, feature) REFUSE(call, EOPNOTSUPP, "the emulated device has no " feature)

static inline void *kv_null(int error)
{
    errno = error;
    return NULL;
}

/* Return 0, or -1 with errno set. */
static inline int kv_minus_one(int error)
{
    if (error)
        errno = error;
    return error ? -1 : 0;
}

#pragma GCC visibility pop
