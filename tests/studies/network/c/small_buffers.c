/* A preloaded library that imitates net.core.rmem_max and wmem_max of 212,992 bytes.
 * Those limits are global, so a network namespace cannot lower them. */

#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

static const unsigned limit_bytes = 212992;

int setsockopt(int socket, int level, int name, const void *value, socklen_t length)
{
    unsigned wanted_bytes;
    int is_buffer = level == SOL_SOCKET && (name == SO_RCVBUF || name == SO_SNDBUF);

    if (is_buffer && value && length == sizeof wanted_bytes) {
        memcpy(&wanted_bytes, value, sizeof wanted_bytes);
        if (wanted_bytes > limit_bytes)
            value = &limit_bytes;
    }
    return syscall(SYS_setsockopt, socket, level, name, value, length);
}
