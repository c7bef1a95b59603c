/* The regions that a card would have pinned. The server hears when their memory is unmapped. */
#include "objects.h"

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct kv_mr *pinned;
static uint64_t last_serial;
static __thread bool is_inside; /* a signal handler or an allocator may unmap while we hold `lock` */

static void forget_parent(void)
{
    pthread_mutex_init(&lock, NULL);
    pinned = NULL;
    last_serial = 0;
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

static void unlink_region(struct kv_mr *mr)
{
    *mr->link = mr->next;
    if (mr->next)
        mr->next->link = mr->link;
    mr->link = NULL;
}

void kv_pin(struct kv_mr *mr)
{
    if (!kv_context_of(mr->public.context)->is_strict || !mr->is_pinned)
        return;
    enter();
    STORE(last_serial, mr->serial = last_serial + 1);
    mr->link = &pinned;
    mr->next = pinned;
    if (pinned)
        pinned->link = &mr->next;
    pinned = mr;
    leave();
}

void kv_unpin(struct kv_mr *mr)
{
    if (!mr->link || kv_context_of(mr->public.context)->channel.fd < 0) /* or inherited by fork */
        return;
    enter();
    unlink_region(mr);
    leave();
}

void kv_unpin_all(struct kv_context *context)
{
    enter();
    for (struct kv_mr *mr = pinned; mr; mr = mr->next)
        if (kv_context_of(mr->public.context) == context)
            unlink_region(mr);
    leave();
}

uint64_t kvlane_last_registration(void) { return LOAD(last_serial); }

void kvlane_note_unmapped(uintptr_t address, size_t nbytes, uint64_t last_registration)
{
    int errno_before = errno;

    if (!last_registration || is_inside)
        return;
    enter();
    for (struct kv_mr *mr = pinned; mr; mr = mr->next) {
        uintptr_t start = (uintptr_t)mr->public.addr;
        if (mr->serial <= last_registration && address < start + mr->public.length &&
            start < address + nbytes)
            ASK(mr->public.context, NULL, "note_unmapped", mr->public.lkey,
                address > start ? address - start : 0, address + nbytes - start);
    }
    leave();
    errno = errno_before;
}
