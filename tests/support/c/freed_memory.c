/* A free() for numpy's allocator that overwrites the memory, and keeps small pieces unused. */

#include <malloc.h>
#include <stdint.h>
#include <stdlib.h>

enum { OVERWRITTEN_BYTES = 65536, KEPT_BYTES = 4096, KEPT_PIECES = 16384 };

static void *kept[KEPT_PIECES];
static size_t freed;

void overwrite_and_free(void *context, void *memory, size_t asked_bytes)
{
    if (!memory)
        return;
    size_t bytes = malloc_usable_size(memory);
    volatile uint64_t *words = memory;
    /* The words differ, because a ticket lock with equal ones is open. */
    for (size_t at = 0; at < bytes / 8 && at < OVERWRITTEN_BYTES / 8; at++)
        words[at] = 0x5a5a5a5a5a5a0000 + at * 0x100001011;
    if (bytes <= KEPT_BYTES) {
        size_t slot = __atomic_fetch_add(&freed, 1, __ATOMIC_RELAXED) % KEPT_PIECES;
        memory = __atomic_exchange_n(&kept[slot], memory, __ATOMIC_SEQ_CST);
    }
    free(memory);
}
