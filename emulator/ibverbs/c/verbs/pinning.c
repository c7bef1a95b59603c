/* The regions that a card would have pinned. The server hears when their memory is unmapped, and
 * under --sanitize when it is freed. */
#include "objects.h"

enum { BUCKETS = 4096, BUCKET_BYTES = 4096, MOST_KEPT_BYTES = 256 << 20 };

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct kv_mr *pinned[BUCKETS]; /* lists by the address of a region's first byte */
static uint64_t occupied[BUCKETS / 64]; /* a bit for each list that has ever had a region */
static uint64_t last_serial;
static size_t kept_bytes;
static bool sanitizes;
static __thread bool is_inside; /* a signal handler or an allocator may unmap under `lock` */

#define FOR_EACH_REGION(mr)                                                                        \
    for (size_t word = 0; word < COUNT(occupied); word++)                                          \
        for (uint64_t bits = occupied[word]; bits; bits &= bits - 1)                               \
            for (struct kv_mr *mr = pinned[64 * word + __builtin_ctzll(bits)]; mr; mr = mr->next)

static void forget_parent(void)
{
    pthread_mutex_init(&lock, NULL);
    if (last_serial)
        memset(pinned, 0, sizeof pinned);
    last_serial = kept_bytes = 0;
}

__attribute__((constructor)) static void watch_forks(void)
{
    pthread_atfork(NULL, NULL, forget_parent);
}

static void enter(void)
{
    is_inside = true;
    pthread_mutex_lock(&lock);
}

static void leave(void)
{
    pthread_mutex_unlock(&lock);
    is_inside = false;
}

/* Return the freed block that was kept for the region, or NULL. */
static void *unlink_region(struct kv_mr *mr)
{
    void *block = mr->kept_block;

    STORE(*mr->link, mr->next);
    if (mr->next)
        mr->next->link = mr->link;
    kept_bytes -= mr->kept_bytes;
    mr->link = NULL;
    mr->kept_block = NULL;
    mr->kept_bytes = 0;
    return block;
}

void kv_pin(struct kv_mr *mr)
{
    struct kv_context *context = kv_context_of(mr->public.context);
    size_t bucket = (uintptr_t)mr->public.addr / BUCKET_BYTES % BUCKETS;

    if (!(context->is_strict || context->sanitizes) || !mr->is_pinned)
        return;
    enter();
    STORE(sanitizes, context->sanitizes);
    STORE(last_serial, mr->serial = last_serial + 1);
    occupied[bucket / 64] |= 1ull << bucket % 64;
    mr->link = &pinned[bucket];
    if ((mr->next = pinned[bucket]))
        mr->next->link = &mr->next;
    STORE(pinned[bucket], mr);
    leave();
}

void kv_unpin(struct kv_mr *mr)
{
    if (!mr->link || kv_context_of(mr->public.context)->channel.fd < 0) /* or inherited by fork */
        return;
    enter();
    void *block = unlink_region(mr);
    leave();
    free(block); /* another region in it keeps it anew */
}

void kv_unpin_all(struct kv_context *context)
{
    void *blocks = NULL; /* a list through their first words */

    enter();
    FOR_EACH_REGION(mr) {
        void **block = kv_context_of(mr->public.context) == context ? unlink_region(mr) : NULL;
        if (block) {
            *block = blocks;
            blocks = block;
        }
    }
    leave();
    for (void *block; (block = blocks); free(block))
        blocks = *(void **)block;
}

uint64_t kvlane_last_registration(void) { return LOAD(last_serial); }

void kvlane_note_unmapped(uintptr_t address, size_t nbytes, uint64_t last_registration)
{
    int errno_before = errno;

    if (!last_registration || is_inside)
        return;
    enter();
    FOR_EACH_REGION(mr) {
        uintptr_t start = (uintptr_t)mr->public.addr;
        if (mr->serial <= last_registration && address < start + mr->public.length &&
            start < address + nbytes)
            ASK(mr->public.context, NULL, "note_unmapped", mr->public.lkey,
                address > start ? address - start : 0, address + nbytes - start);
    }
    leave();
    errno = errno_before;
}

/* Return the next region that begins in a block, after `mr`, which is NULL at first. */
static struct kv_mr *next_region_in(uintptr_t block, size_t nbytes, struct kv_mr *mr)
{
    size_t first = block / BUCKET_BYTES, count = (block + nbytes - 1) / BUCKET_BYTES - first + 1;
    size_t done = mr ? ((uintptr_t)mr->public.addr / BUCKET_BYTES - first) % BUCKETS + 1 : 0;

    for (mr = mr ? mr->next : NULL;; mr = pinned[(first + done++) % BUCKETS]) {
        for (; mr; mr = mr->next)
            if ((uintptr_t)mr->public.addr - block < nbytes)
                return mr;
        if (done >= count || done >= BUCKETS)
            return NULL;
    }
}

/* Whether a region begins in a block of the heap. Most calls take no lock. */
bool kvlane_has_region(uintptr_t block, size_t nbytes)
{
    bool may_have = nbytes > BUCKET_BYTES || LOAD(pinned[block / BUCKET_BYTES % BUCKETS]) ||
                    LOAD(pinned[(block + nbytes - 1) / BUCKET_BYTES % BUCKETS]);

    if (!may_have || !LOAD(sanitizes) || is_inside)
        return false;
    enter();
    bool has_one = next_region_in(block, nbytes, NULL);
    leave();
    return has_one;
}

/* Tell the server of the regions within a block that the program frees. Return true if the block is
 * kept until they are deregistered: no allocation then gets it, so no cache of registrations can
 * use them lawfully. Of any other block, a region of whole pages may belong to such a cache. */
bool kvlane_keep_freed(uintptr_t block, size_t nbytes)
{
    struct kv_mr *keeper = NULL;
    int errno_before = errno;

    enter();
    bool may_keep = !kv_has_asan() && kept_bytes < MOST_KEPT_BYTES;
    for (struct kv_mr *mr = NULL; (mr = next_region_in(block, nbytes, mr));) {
        uintptr_t start = (uintptr_t)mr->public.addr, end = start + mr->public.length;
        if (end > block + nbytes || !(may_keep || (start | end) % getpagesize()))
            continue;
        ASK(mr->public.context, NULL, "note_freed", mr->public.lkey);
        keeper = may_keep ? mr : NULL;
    }
    if (keeper && !keeper->kept_block) {
        keeper->kept_block = (void *)block;
        kept_bytes += keeper->kept_bytes = nbytes;
    }
    leave();
    errno = errno_before;
    return keeper;
}
