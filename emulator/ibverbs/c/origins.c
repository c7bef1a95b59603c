#include "origins.h"

#include <limits.h>
#include <link.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
#include <unwind.h>

/* These read any word of the stack. */
#define UNCHECKED __attribute__((no_sanitize("address", "thread")))

enum { LONGEST_FRAME_WORDS = 8192 };

extern const char __ehdr_start[] __attribute__((visibility("hidden")));
extern const char __etext[] __attribute__((visibility("hidden")));

struct walk {
    struct kv_trace *trace;
    const uintptr_t *callee_bottom;
};

/* Each architecture keeps a return address somewhere in the frame of the callee. */
UNCHECKED static const uintptr_t *find_slot(const uintptr_t *bottom, const uintptr_t *end,
                                            uintptr_t address)
{
    if (!bottom || end < bottom || end - bottom > LONGEST_FRAME_WORDS)
        return NULL;
    while (end > bottom)
        if (*--end == address)
            return end;
    return NULL;
}

static _Unwind_Reason_Code add_frame(struct _Unwind_Context *frame, void *argument)
{
    struct walk *walk = argument;
    struct kv_trace *trace = walk->trace;
    const uintptr_t *bottom = (const uintptr_t *)_Unwind_GetCFA(frame);
    uintptr_t address = _Unwind_GetIP(frame);

    if (address && (address < (uintptr_t)__ehdr_start || address > (uintptr_t)__etext)) {
        trace->slots[trace->count] = find_slot(walk->callee_bottom, bottom, address);
        trace->frames[trace->count++] = address - 1;
    }
    walk->callee_bottom = bottom;
    return trace->count < KV_FRAMES ? _URC_NO_REASON : _URC_END_OF_STACK;
}

int64_t kv_hash_trace(const struct kv_trace *trace)
{
    uint64_t hash = getpid() ^ trace->python;

    for (size_t i = 0; i < trace->count; i++) {
        hash = (hash ^ trace->frames[i]) * 0x9e3779b97f4a7c15;
        hash ^= hash >> 29;
    }
    return 1 + (hash >> 2);
}

/* The interpreter's own stack is the same for many lines of Python. */
static uint64_t hash_python_frames(void)
{
    char text[KV_PYTHON_BYTES];
    uint64_t hash = 0;

    for (size_t i = kv_python_frames(text, sizeof text); i > 0; i--)
        hash = (hash ^ text[i - 1]) * 0x100000001b3;
    return hash;
}

void kv_trace_here(struct kv_trace *trace)
{
    trace->python = hash_python_frames();
    trace->count = 0;
    _Unwind_Backtrace(add_frame, &(struct walk){trace, NULL});
    trace->origin = kv_hash_trace(trace);
    trace->is_told = false;
}

struct line {
    uintptr_t address;
    char *text;
    size_t room;
};

/* Add a line with the offset and the module of an address, if the address lies in this one. */
static int describe_in(struct dl_phdr_info *module, size_t size, void *argument)
{
    struct line *line = argument;
    uintptr_t offset = line->address - module->dlpi_addr;
    char path[PATH_MAX];

    for (int i = 0; i < module->dlpi_phnum; i++) {
        const ElfW(Phdr) *segment = &module->dlpi_phdr[i];
        if (segment->p_type != PT_LOAD || offset - segment->p_vaddr >= segment->p_memsz)
            continue;
        const char *name = *module->dlpi_name ? module->dlpi_name : "/proc/self/exe";
        size_t used = snprintf(line->text, line->room, "%zx %s\n", (size_t)offset,
                               realpath(name, path) ?: name);
        used = used < line->room ? used : line->room - 1;
        line->text += used;
        line->room -= used;
        return true;
    }
    return false;
}

void kv_describe_trace(const struct kv_trace *trace, char *text, size_t room)
{
    size_t used = trace->python ? kv_python_frames(text, KV_PYTHON_BYTES) : 0;
    struct line line = {.text = text + used, .room = room - used};

    for (size_t i = 0; i < trace->count; i++) {
        line.address = trace->frames[i];
        dl_iterate_phdr(describe_in, &line);
    }
}

/* A slot is read only if those below it match, so it lies in a frame that exists. */
UNCHECKED static bool is_on_stack(const struct kv_trace *trace)
{
    for (size_t i = 0; i < trace->count; i++)
        if (trace->slots[i] && *trace->slots[i] != trace->frames[i] + 1)
            return false;
    return true;
}

__attribute__((noinline)) struct kv_trace *kv_find_trace(struct kv_traces *traces)
{
    const void *top = __builtin_frame_address(0), *caller = __builtin_return_address(0);
    uint64_t python = hash_python_frames();

    for (size_t i = 0; i < KV_KNOWN_TRACES; i++) {
        size_t index = (traces->last + i) % KV_KNOWN_TRACES;
        struct kv_trace *trace = &traces->known[index];
        if (trace->top == top && trace->caller == caller && trace->python == python &&
            is_on_stack(trace)) {
            traces->last = index;
            return trace;
        }
    }
    struct kv_trace *trace = &traces->known[traces->last = traces->next++ % KV_KNOWN_TRACES];
    kv_trace_here(trace);
    trace->top = top;
    trace->caller = caller;
    return trace;
}
