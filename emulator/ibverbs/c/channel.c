#include "channel.h"

#include <fcntl.h>
#include <poll.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

enum { TOLD_ORIGINS = 1024, NAP_NS = 500000 };

/* A forked child closes its copies of all channels. It thus cannot destroy its parent's objects,
 * and the server notices the parent's end. */
static pthread_mutex_t channels_lock = PTHREAD_MUTEX_INITIALIZER;
static struct kv_channel *channels;

static void lock_channels(void) { pthread_mutex_lock(&channels_lock); }
static void unlock_channels(void) { pthread_mutex_unlock(&channels_lock); }

static void close_inherited(void)
{
    for (; channels; channels = channels->next) {
        close(channels->fd);
        channels->fd = -1;
    }
    unlock_channels();
}

__attribute__((constructor)) static void watch_forks(void)
{
    pthread_atfork(lock_channels, unlock_channels, close_inherited);
}

/* The server reads a send's payload from this process. A lock that is held is not awaited, because
 * a signal handler may have called exit in the middle of a request. */
__attribute__((destructor)) static void finish_sends(void)
{
    if (pthread_mutex_trylock(&channels_lock))
        return;
    for (struct kv_channel *channel = channels; channel; channel = channel->next) {
        if (!channel->has_queues || pthread_mutex_trylock(&channel->lock))
            continue;
        pthread_mutex_unlock(&channel->lock);
        KV_ASK(channel, NULL, "finish_sends");
    }
    unlock_channels();
}

static void enlist(struct kv_channel *channel, int fd)
{
    *channel = (struct kv_channel){fd, PTHREAD_MUTEX_INITIALIZER, channels, false};
    if (fd >= 0)
        channels = channel;
}

void kv_adopt(struct kv_channel *channel, int fd)
{
    lock_channels();
    enlist(channel, fd);
    unlock_channels();
}

int kv_connect(struct kv_channel *channel)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    const char *name = getenv("KVLANE_VERBS_SOCKET");

    channel->fd = -1;
    if (!name || strlen(name) >= sizeof address.sun_path - 1)
        return ENODEV;
    strcpy(address.sun_path + 1, name);
    socklen_t length = offsetof(struct sockaddr_un, sun_path) + 1 + strlen(name);

    lock_channels();
    enlist(channel, socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0));
    unlock_channels();
    if (channel->fd < 0)
        return errno;
    if (TEMP_FAILURE_RETRY(connect(channel->fd, (struct sockaddr *)&address, length)) == 0)
        return 0;
    kv_disconnect(channel);
    return ENODEV;
}

void kv_disconnect(struct kv_channel *channel)
{
    char rest;
    int cancel_state;

    if (channel->fd < 0)
        return;
    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancel_state);
    shutdown(channel->fd, SHUT_WR);
    TEMP_FAILURE_RETRY(recv(channel->fd, &rest, 1, 0));
    lock_channels();
    struct kv_channel **link = &channels;
    while (*link != channel)
        link = &(*link)->next;
    *link = channel->next;
    close(channel->fd);
    channel->fd = -1;
    unlock_channels();
    pthread_setcancelstate(cancel_state, NULL);
}

bool kv_server_is_gone(struct kv_channel *channel)
{
    struct pollfd hang_up = {.fd = channel->fd};
    return channel->fd < 0 || poll(&hang_up, 1, 0) > 0;
}

static int receive_reply(int fd, struct kv_reply *reply)
{
    int64_t error;
    struct iovec parts[] = {{&error, sizeof error}, {reply->words, sizeof reply->words}};
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof reply->fds)];
    struct msghdr message = {.msg_iov = parts,
                             .msg_iovlen = COUNT(parts),
                             .msg_control = control,
                             .msg_controllen = sizeof control};

    /* A sanitizer would take one long sleep for a pause of the program. */
    while (!ppoll(&(struct pollfd){fd, POLLIN}, 1, &(struct timespec){.tv_nsec = NAP_NS}, NULL)) {}
    ssize_t received = TEMP_FAILURE_RETRY(recvmsg(fd, &message, MSG_CMSG_CLOEXEC));
    if (received < (ssize_t)sizeof error)
        return EIO;
    reply->count = received / sizeof error - 1;
    memset(reply->fds, -1, sizeof reply->fds);
    struct cmsghdr *rights = CMSG_FIRSTHDR(&message);
    if (rights)
        memcpy(reply->fds, CMSG_DATA(rights), rights->cmsg_len - CMSG_LEN(0));
    if (!(message.msg_flags & MSG_CTRUNC))
        return error;
    for (size_t i = 0; i < KV_MAX_FDS && reply->fds[i] >= 0; i++)
        close(reply->fds[i]);
    return EMFILE;
}

static void sleep_ms(int64_t ms)
{
    struct timespec rest = {ms / 1000, ms % 1000 * 1000000};
    TEMP_FAILURE_RETRY(nanosleep(&rest, &rest));
}

static int request_from(struct kv_channel *channel, struct kv_reply *reply, const char *name,
                        int64_t origin, const int64_t *words, size_t count)
{
    char padded[KV_NAME_BYTES] = {0};
    struct iovec parts[] = {
        {padded, sizeof padded}, {&origin, sizeof origin}, {(void *)words, count * sizeof *words}};
    struct msghdr message = {.msg_iov = parts, .msg_iovlen = COUNT(parts)};
    struct kv_reply unwanted;
    int error = EIO, cancel_state;

    reply = reply ?: &unwanted;
    strncpy(padded, name, sizeof padded - 1);
    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancel_state);
    pthread_mutex_lock(&channel->lock);
    if (TEMP_FAILURE_RETRY(sendmsg(channel->fd, &message, MSG_NOSIGNAL)) > 0)
        error = receive_reply(channel->fd, reply);
    pthread_mutex_unlock(&channel->lock);
    if (error == ETIMEDOUT && reply->count) /* without the lock, so that other threads go on */
        sleep_ms(reply->words[0]);
    pthread_setcancelstate(cancel_state, NULL);
    if (error)
        errno = error;
    return error;
}

int64_t kv_origin_of(struct kv_channel *channel, struct kv_trace *trace)
{
    static int64_t told[TOLD_ORIGINS];
    int64_t origin = kv_hash_trace(trace), *slot = &told[origin % TOLD_ORIGINS];

    if (__atomic_load_n(slot, __ATOMIC_RELAXED) != origin) {
        int64_t words[KV_MAX_WORDS] = {0};
        int errno_before = errno;
        kv_describe_trace(trace, (char *)words, sizeof words);
        if (!request_from(channel, NULL, "name_origin", origin, words, COUNT(words)))
            __atomic_store_n(slot, origin, __ATOMIC_RELAXED);
        errno = errno_before;
    }
    trace->is_told = true;
    return origin;
}

int64_t kv_origin(struct kv_channel *channel)
{
    struct kv_trace trace;

    kv_trace_here(&trace);
    return kv_origin_of(channel, &trace);
}

int kv_request(struct kv_channel *channel, struct kv_reply *reply, const char *name,
               const int64_t *words, size_t count)
{
    if (channel->fd < 0)
        return REFUSE(name, EBADF, KV_INHERITED);
    return request_from(channel, reply, name, kv_origin(channel), words, count);
}

int kv_next_event(struct kv_channel *channel, struct kv_reply *reply, const char *name,
                  int event_fd)
{
    int error = EAGAIN;

    while (error == EAGAIN) {
        struct pollfd watched[] = {{.fd = event_fd, .events = POLLIN}, {.fd = channel->fd}};
        int timeout_ms = fcntl(event_fd, F_GETFL) & O_NONBLOCK ? 0 : -1;

        if (channel->fd < 0)
            return REFUSE(name, EBADF, KV_INHERITED);
        if (TEMP_FAILURE_RETRY(poll(watched, COUNT(watched), timeout_ms)) == 0)
            return EAGAIN;
        if (watched[0].revents & POLLNVAL)
            return EBADF;
        error = KV_ASK(channel, reply, name);
    }
    return error;
}

/* The reason takes a socket of its own, since many calls name no context. */
int kv_refuse(int64_t *told, const char *call, int error, const char *reason, ...)
{
    int64_t words[KV_MAX_WORDS] = {error};
    char *text = (char *)&words[1];
    const size_t room = sizeof words - sizeof *words;
    struct kv_channel channel;
    struct kv_trace trace;
    int cancel_state;
    va_list values;

    kv_trace_here(&trace);
    if (__atomic_exchange_n(told, trace.origin, __ATOMIC_RELAXED) == trace.origin)
        return errno = abs(error);
    int used = call ? snprintf(text, room, "%s is refused: ", call) : 0;
    va_start(values, reason);
    vsnprintf(text + used, room - used, reason, values);
    va_end(values);
    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancel_state);
    if (!kv_connect(&channel))
        kv_request(&channel, NULL, "explain", words, COUNT(words));
    kv_disconnect(&channel);
    pthread_setcancelstate(cancel_state, NULL);
    return errno = abs(error);
}
