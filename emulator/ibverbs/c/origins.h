/* An origin is a number for the stack of a call. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#pragma GCC visibility push(hidden)

enum { KV_FRAMES = 12, KV_KNOWN_TRACES = 32, KV_PYTHON_BYTES = 1280 };

struct kv_trace {
    int64_t origin;
    size_t count;
    uintptr_t frames[KV_FRAMES];       /* addresses within the calling instructions */
    const uintptr_t *slots[KV_FRAMES]; /* where the stack has their return addresses, or NULL */
    uint64_t python;                   /* a hash of the Python frames, or 0 without any */
    const void *top, *caller;
    bool is_told; /* the server knows it */
};

/* The latest stacks. Comparing one takes nanoseconds, and unwinding microseconds. */
struct kv_traces {
    struct kv_trace known[KV_KNOWN_TRACES];
    size_t last, next;
};

/* Fill in the frames outside this library, and their origin. */
void kv_trace_here(struct kv_trace *trace);
/* The same for the data path, in one of `traces`, which the caller's lock guards. */
struct kv_trace *kv_find_trace(struct kv_traces *traces);
int64_t kv_hash_trace(const struct kv_trace *trace);
/* Write a line for each Python frame of this thread, and return their bytes. */
size_t kv_python_frames(char *text, size_t room);
/* Write those of this call's trace, and a line for each other frame: its offset, and its module. */
void kv_describe_trace(const struct kv_trace *trace, char *text, size_t room);

#pragma GCC visibility pop
