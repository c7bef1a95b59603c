/* Tells our libibverbs of memory that a program unmaps or frees. Only a strict profile and
 * --sanitize preload this.
 *
 * The C library's free and realloc unmap large blocks without calling munmap by its name. This file
 * declares the wrappers under private names, because the C library's headers rename some of them. */
#include <dlfcn.h>
#include <errno.h>
#include <malloc.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { LEAST_MAPPED_BLOCK_BYTES = 64 << 10 };

/* In our libibverbs. A serial number spares the regions that are registered after the unmapping. */
uint64_t kvlane_last_registration(void);
void kvlane_note_unmapped(uintptr_t address, size_t nbytes, uint64_t last_registration);
bool kvlane_has_region(uintptr_t block, size_t nbytes);
bool kvlane_keep_freed(uintptr_t block, size_t nbytes);

static void *next_free, *next_realloc, *next_munmap, *next_mmap, *next_mremap;

/* Return the next library's function, or NULL inside a look-up, since dlsym may allocate. */
static void *look_up(void **known, const char *name)
{
    static __thread bool is_looking __attribute__((tls_model("initial-exec")));

    if (!__atomic_load_n(known, __ATOMIC_RELAXED) && !is_looking) {
        is_looking = true;
        __atomic_store_n(known, dlsym(RTLD_NEXT, name), __ATOMIC_RELAXED);
        is_looking = false;
    }
    return __atomic_load_n(known, __ATOMIC_RELAXED);
}

/* An allocator maps memory while it starts, so these three make system calls until now. */
__attribute__((constructor)) static void look_up_mapping_calls(void)
{
    look_up(&next_munmap, "munmap");
    look_up(&next_mmap, "mmap");
    look_up(&next_mremap, "mremap");
}

static size_t in_pages(size_t nbytes) { return (nbytes + getpagesize() - 1) & -getpagesize(); }

int wrap_munmap(void *address, size_t nbytes) __asm__("munmap");
int wrap_munmap(void *address, size_t nbytes)
{
    typeof(wrap_munmap) *next = next_munmap;
    uint64_t last = kvlane_last_registration();
    int result = next ? next(address, nbytes) : syscall(SYS_munmap, address, nbytes);

    if (!result)
        kvlane_note_unmapped((uintptr_t)address, in_pages(nbytes), last);
    return result;
}

void *wrap_mmap(void *address, size_t nbytes, int access, int flags, int fd, off_t at)
    __asm__("mmap");
void *wrap_mmap(void *address, size_t nbytes, int access, int flags, int fd, off_t at)
{
    typeof(wrap_mmap) *next = next_mmap;
    uint64_t last = kvlane_last_registration();
    void *result = next ? next(address, nbytes, access, flags, fd, at)
                        : (void *)syscall(SYS_mmap, address, nbytes, access, flags, fd, at);

    if (result != MAP_FAILED && flags & MAP_FIXED)
        kvlane_note_unmapped((uintptr_t)address, in_pages(nbytes), last);
    return result;
}
typeof(wrap_mmap) wrap_mmap64 __asm__("mmap64") __attribute__((alias("mmap")));

void *wrap_mremap(void *old, size_t old_bytes, size_t nbytes, int flags, ...) __asm__("mremap");
void *wrap_mremap(void *old, size_t old_bytes, size_t nbytes, int flags, ...)
{
    typeof(wrap_mremap) *next = next_mremap;
    uint64_t last = kvlane_last_registration();
    va_list rest;

    va_start(rest, flags);
    void *wanted = flags & MREMAP_FIXED ? va_arg(rest, void *) : NULL;
    va_end(rest);
    void *result = next ? next(old, old_bytes, nbytes, flags, wanted)
                        : (void *)syscall(SYS_mremap, old, old_bytes, nbytes, flags, wanted);
    size_t kept_bytes = result == old ? in_pages(nbytes) : 0;
    if (result != MAP_FAILED && kept_bytes < in_pages(old_bytes))
        kvlane_note_unmapped((uintptr_t)old + kept_bytes, in_pages(old_bytes) - kept_bytes, last);
    return result;
}

/* Tell of a former block of the heap if its first page is gone; the allocator may keep it. */
static void note_if_gone(uintptr_t block, size_t nbytes, uint64_t last)
{
    int errno_before = errno;

    if (nbytes >= LEAST_MAPPED_BLOCK_BYTES &&
        syscall(SYS_msync, block & -getpagesize(), 1, MS_ASYNC) && errno == ENOMEM)
        kvlane_note_unmapped(block, nbytes, last);
    errno = errno_before;
}

static bool has_region(void *block, size_t nbytes)
{
    return nbytes && kvlane_has_region((uintptr_t)block, nbytes);
}

void wrap_free(void *block) __asm__("free");
void wrap_free(void *block)
{
    typeof(wrap_free) *next = look_up(&next_free, "free");
    uint64_t last = kvlane_last_registration();
    size_t nbytes = last ? malloc_usable_size(block) : 0;

    if (has_region(block, nbytes) && kvlane_keep_freed((uintptr_t)block, nbytes))
        return;
    if (next)
        next(block);
    note_if_gone((uintptr_t)block, nbytes, last);
}

/* A registered block always moves, as it may, so that its old regions are seen to be stale. */
static void *move_block(void *block, size_t nbytes, size_t wanted_bytes)
{
    void *moved = malloc(wanted_bytes);

    if (moved) {
        memcpy(moved, block, nbytes < wanted_bytes ? nbytes : wanted_bytes);
        wrap_free(block);
    }
    return moved;
}

void *wrap_realloc(void *block, size_t wanted_bytes) __asm__("realloc");
void *wrap_realloc(void *block, size_t wanted_bytes)
{
    typeof(wrap_realloc) *next = look_up(&next_realloc, "realloc");
    uint64_t last = kvlane_last_registration();
    size_t nbytes = last ? malloc_usable_size(block) : 0;

    if (wanted_bytes && has_region(block, nbytes))
        return move_block(block, nbytes, wanted_bytes);
    void *result = next ? next(block, wanted_bytes) : NULL;
    if (result != block)
        note_if_gone((uintptr_t)block, nbytes, last);
    return result;
}
