/* A thread that copies payload through shared memory, where the server may not reach this process.
 * It copies by system calls, which return an error for unmapped memory where memcpy would crash. */
#include "objects.h"

#include <fcntl.h>
#include <signal.h>
#include <sys/socket.h>

/* This file ignores the pages' protection, as a card does. */
static bool copy_by_file(void *shared, struct kv_bounce order)
{
    int fd = open("/proc/thread-self/mem", O_RDWR | O_CLOEXEC);

    if (fd < 0)
        return false;
    ssize_t copied = order.writes ? pwrite(fd, shared, order.nbytes, order.address)
                                  : pread(fd, shared, order.nbytes, order.address);
    close(fd);
    return copied == order.nbytes;
}

static void *copy_on_order(void *argument)
{
    struct kv_context *context = argument;
    const off_t shared = offsetof(struct kv_context_page, bounce);
    struct kv_bounce order;

    while (TEMP_FAILURE_RETRY(recv(context->bounce.fd, &order, sizeof order, 0)) == sizeof order) {
        void *memory = (void *)order.address;
        ssize_t copied = order.writes ? pread(context->page_fd, memory, order.nbytes, shared)
                                      : pwrite(context->page_fd, memory, order.nbytes, shared);
        bool is_done = copied == order.nbytes || copy_by_file(context->page->bounce, order);
        int64_t error = is_done ? 0 : EFAULT;
        send(context->bounce.fd, &error, sizeof error, MSG_NOSIGNAL);
    }
    return NULL;
}

int kv_start_bouncing(struct kv_context *context, int fd)
{
    sigset_t all, before;

    kv_adopt(&context->bounce, fd);
    if (fd < 0)
        return 0;
    /* The thread inherits this mask, so that signals stay with the program's threads. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int error = pthread_create(&context->bounce_thread, NULL, copy_on_order, context);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (error) {
        shutdown(fd, SHUT_RDWR);
        kv_disconnect(&context->bounce);
    }
    return error;
}

void kv_stop_bouncing(struct kv_context *context)
{
    if (context->bounce.fd < 0)
        return;
    shutdown(context->bounce.fd, SHUT_RDWR);
    pthread_join(context->bounce_thread, NULL);
    kv_disconnect(&context->bounce);
}
