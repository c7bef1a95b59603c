/* Preloaded, this gives a process the rules of Linux with pages of 64 KiB, as a BlueField has it:
 * the page size, the alignment of new mappings, and EINVAL for an address or an offset between two
 * pages. Each such refusal is also written to standard error, since a caller may ignore it.
 * mprotect is left alone: only a library calls it, whose build for x86-64 has pages of 4 KiB. */
#include <dlfcn.h>
#include <errno.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { PAGE_BYTES = 65536 };

static size_t whole(size_t nbytes) { return (nbytes + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES; }

static int is_refused(const char *call, uintptr_t place) {
    if (place % PAGE_BYTES == 0)
        return 0;
    fprintf(stderr, "large pages: %s at %#lx is between two pages\n", call, place);
    errno = EINVAL;
    return 1;
}

int getpagesize(void) { return PAGE_BYTES; }

long sysconf(int name) {
    long value = ((long (*)(int))dlsym(RTLD_NEXT, "sysconf"))(name);
    if (name == _SC_PHYS_PAGES || name == _SC_AVPHYS_PAGES)
        return value / (PAGE_BYTES / 4096);
    return name == _SC_PAGESIZE ? PAGE_BYTES : value;
}

/* Return an aligned range that is reserved, or MAP_FAILED. */
static char *reserved(size_t nbytes) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    char *start = (char *)syscall(SYS_mmap, NULL, nbytes + PAGE_BYTES, PROT_NONE, flags, -1, 0);
    if (start == MAP_FAILED)
        return start;
    char *aligned = (char *)whole((uintptr_t)start);
    syscall(SYS_munmap, start, aligned - start);
    syscall(SYS_munmap, aligned + nbytes, start + PAGE_BYTES - aligned);
    return aligned;
}

void *mmap(void *address, size_t nbytes, int protection, int flags, int fd, off_t offset) {
    int is_fixed = flags & (MAP_FIXED | MAP_FIXED_NOREPLACE);
    if (is_refused("mmap", is_fixed ? (uintptr_t)address : 0))
        return MAP_FAILED;
    if (!is_fixed && !(flags & MAP_HUGETLB) && (address = reserved(whole(nbytes))) == MAP_FAILED)
        return MAP_FAILED;
    if (is_refused("mmap of a file", offset))
        return MAP_FAILED;
    flags |= flags & (MAP_HUGETLB | MAP_FIXED_NOREPLACE) ? 0 : MAP_FIXED;
    return (void *)syscall(SYS_mmap, address, whole(nbytes), protection, flags, fd, offset);
}

void *mmap64(void *, size_t, int, int, int, off_t) __attribute__((alias("mmap")));

int munmap(void *address, size_t nbytes) {
    if (is_refused("munmap", (uintptr_t)address))
        return -1;
    return syscall(SYS_munmap, address, whole(nbytes));
}

int madvise(void *address, size_t nbytes, int advice) {
    /* numpy asks for huge pages at multiples of 4 KiB on every system, and ignores the answer. */
    if (advice == MADV_HUGEPAGE)
        return 0;
    if (is_refused("madvise", (uintptr_t)address))
        return -1;
    return syscall(SYS_madvise, address, whole(nbytes), advice);
}
