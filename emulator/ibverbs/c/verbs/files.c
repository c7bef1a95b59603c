/* Redirects the RDMA paths of /sys and /dev to the tree that device_files.py writes.
 *
 * UCX and Mooncake refuse a device without these files. All other paths pass unchanged. This file
 * declares the wrappers under private names, because the C library's headers rename some of them. */
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#define BEGINS(path, start) (strncmp(path, start, sizeof start - 1) == 0)

static const char *root_for(const char *path)
{
    if (path && (BEGINS(path, "/sys/class/infiniband") || BEGINS(path, "/dev/infiniband")))
        return getenv("KVLANE_VERBS_FILES");
    return NULL;
}

/* glibc keeps an old realpath beside the new one, and the __xstat functions only as old ones. */
static void *original(const char *name)
{
#ifdef __x86_64__
    const char *version = strcmp(name, "realpath") == 0 ? "GLIBC_2.3" : "GLIBC_2.2.5";
#else
    const char *version = "GLIBC_2.17";
#endif
    if (strcmp(name, "realpath") == 0)
        return dlvsym(RTLD_NEXT, name, version);
    return dlsym(RTLD_NEXT, name) ?: dlvsym(RTLD_NEXT, name, version);
}

/* Point `path` into the tree if it belongs there. */
#define MOVE_PATH                                                                                  \
    const char *root = root_for(path);                                                             \
    char moved[root ? PATH_MAX : 1];                                                               \
    if (root && snprintf(moved, sizeof moved, "%s%s", root, path) < PATH_MAX)                      \
        path = moved;

/* Define `next`, the C library's function, and move `path`. */
#define REDIRECT(name)                                                                             \
    static void *found;                                                                            \
    if (!__atomic_load_n(&found, __ATOMIC_RELAXED))                                                \
        __atomic_store_n(&found, original(#name), __ATOMIC_RELAXED);                               \
    typeof(wrap_##name) *next = __atomic_load_n(&found, __ATOMIC_RELAXED);                         \
    MOVE_PATH

#define WRAP(result, name, parameters, arguments)                                                  \
    result wrap_##name parameters __asm__(#name);                                                  \
    result wrap_##name parameters                                                                  \
    {                                                                                              \
        REDIRECT(name)                                                                             \
        return next arguments;                                                                     \
    }

#define WRAP_OPEN(name, parameters, arguments)                                                     \
    int wrap_##name parameters __asm__(#name);                                                     \
    int wrap_##name parameters                                                                     \
    {                                                                                              \
        va_list rest;                                                                              \
        va_start(rest, flags);                                                                     \
        int mode = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, int) : 0;    \
        va_end(rest);                                                                              \
        REDIRECT(name)                                                                             \
        return next arguments;                                                                     \
    }

#define WRAP_WITH_64(result, name, ...)                                                            \
    WRAP(result, name, __VA_ARGS__)                                                                \
    WRAP(result, name##64, __VA_ARGS__)

WRAP_OPEN(open, (const char *path, int flags, ...), (path, flags, mode))
WRAP_OPEN(open64, (const char *path, int flags, ...), (path, flags, mode))
WRAP_OPEN(openat, (int at, const char *path, int flags, ...), (at, path, flags, mode))
WRAP_OPEN(openat64, (int at, const char *path, int flags, ...), (at, path, flags, mode))
WRAP_WITH_64(void *, fopen, (const char *path, const char *mode), (path, mode))
WRAP_WITH_64(int, stat, (const char *path, void *out), (path, out))
WRAP_WITH_64(int, lstat, (const char *path, void *out), (path, out))
WRAP_WITH_64(int, __xstat, (int version, const char *path, void *out), (version, path, out))
WRAP_WITH_64(int, __lxstat, (int version, const char *path, void *out), (version, path, out))
WRAP(int, statx, (int at, const char *path, int flags, unsigned mask, void *out),
     (at, path, flags, mask, out))
WRAP(int, access, (const char *path, int mode), (path, mode))
WRAP(int, eaccess, (const char *path, int mode), (path, mode))
WRAP(int, euidaccess, (const char *path, int mode), (path, mode))
WRAP(int, faccessat, (int at, const char *path, int mode, int flags), (at, path, mode, flags))
WRAP_WITH_64(int, fstatat, (int at, const char *path, void *out, int flags), (at, path, out, flags))
WRAP_WITH_64(int, scandir, (const char *path, void *out, void *filter, void *order),
             (path, out, filter, order))
WRAP(int, __open_2, (const char *path, int flags), (path, flags))
WRAP(int, __open64_2, (const char *path, int flags), (path, flags))
WRAP(ssize_t, getxattr, (const char *path, const char *key, void *out, size_t room),
     (path, key, out, room))
WRAP(ssize_t, lgetxattr, (const char *path, const char *key, void *out, size_t room),
     (path, key, out, room))
WRAP(ssize_t, listxattr, (const char *path, char *out, size_t room), (path, out, room))
WRAP(ssize_t, llistxattr, (const char *path, char *out, size_t room), (path, out, room))
WRAP(int, chdir, (const char *path), (path))
WRAP(void *, opendir, (const char *path), (path))
WRAP(char *, realpath, (const char *path, char *out), (path, out))
WRAP(char *, __realpath_chk, (const char *path, char *out, size_t room), (path, out, room))

/* jemalloc calls readlink while it starts, so this wrapper avoids dlsym, which may allocate. */
ssize_t wrap_readlink(const char *path, char *out, size_t room) __asm__("readlink");
ssize_t wrap_readlink(const char *path, char *out, size_t room)
{
    MOVE_PATH
    return syscall(SYS_readlinkat, AT_FDCWD, path, out, room);
}

const char *ibv_get_sysfs_path(void) { return "/sys"; }

int ibv_read_sysfs_file(const char *folder, const char *name, char *text, size_t room)
{
    char path[PATH_MAX];

    snprintf(path, sizeof path, "%s/%s", folder, name);
    int fd = room ? wrap_open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (fd < 0)
        return -1;
    ssize_t length = read(fd, text, room - 1);
    close(fd);
    if (length > 0 && text[length - 1] == '\n')
        length--;
    if (length >= 0)
        text[length] = '\0';
    return length;
}
