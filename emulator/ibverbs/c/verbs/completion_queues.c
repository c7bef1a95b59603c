/* Completion queues, their channels and their events. */
#include "objects.h"

#include <fcntl.h>
#include <poll.h>

struct ibv_comp_channel *ibv_create_comp_channel(struct ibv_context *context)
{
    struct kv_comp_channel *channel = malloc(sizeof *channel);
    struct kv_reply reply;
    int error = channel ? ASK(context, &reply, "create_comp_channel") : ENOMEM;

    if (error)
        return kv_discard(channel, error);
    *channel = (struct kv_comp_channel){{context, reply.fds[0], 0}, reply.words[0]};
    return &channel->public;
}

static int64_t handle_of(struct ibv_comp_channel *channel)
{
    return channel ? ((struct kv_comp_channel *)channel)->handle : -1;
}

int ibv_destroy_comp_channel(struct ibv_comp_channel *channel)
{
    int error = ASK(channel->context, NULL, "destroy_comp_channel", handle_of(channel));

    if (error && kv_removal_error(channel->context)) /* libibverbs does not ask Linux for this */
        error = LOAD(channel->refcnt) ? (errno = EBUSY) : 0;
    if (!error)
        close(channel->fd);
    return kv_free_unless(error, channel);
}

static size_t bytes_of(int depth)
{
    return sizeof(struct kv_cq_page) + depth * sizeof(struct kv_cqe);
}

static int map_queue(struct kv_cq *cq, int fd, int depth)
{
    struct kv_cq_page *page = kv_map(fd, bytes_of(depth));

    close(fd);
    if (!page)
        return ENOMEM;
    if (cq->page)
        munmap(cq->page, bytes_of(cq->public.cqe));
    cq->page = page;
    cq->public.cqe = depth;
    return 0;
}

struct ibv_cq *ibv_create_cq(struct ibv_context *context, int depth, void *cq_context,
                             struct ibv_comp_channel *channel, int vector)
{
    if (vector < 0 || vector >= context->num_comp_vectors)
        return kv_null(REFUSE("create_cq", EINVAL, "comp_vector is %d; use 0 to %d", vector,
                              context->num_comp_vectors - 1));
    struct kv_cq *cq = calloc(1, sizeof *cq);
    struct kv_reply reply;
    int error = cq ? ASK(context, &reply, "create_cq", depth, handle_of(channel)) : ENOMEM;

    if (error)
        return kv_discard(cq, error);
    cq->public = (struct ibv_cq){
        .context = context, .channel = channel, .cq_context = cq_context, .handle = reply.words[0]};
    cq->number = reply.words[1];
    cq->lock = (pthread_mutex_t)PTHREAD_RECURSIVE_MUTEX_INITIALIZER_NP;
    if ((error = map_queue(cq, reply.fds[0], reply.words[2]))) {
        ASK(context, NULL, "destroy_cq", cq->public.handle);
        return kv_discard(cq, error);
    }
    kv_extend_cq(&cq->extended);
    if (channel)
        __atomic_add_fetch(&channel->refcnt, 1, __ATOMIC_RELAXED);
    ENTER(context, cqs[cq->public.handle], cq);
    return &cq->public;
}

static struct ibv_cq_ex *create_cq_ex(struct ibv_context *context, struct ibv_cq_init_attr_ex *init)
{
    uint32_t flags = init->comp_mask & IBV_CQ_INIT_ATTR_MASK_FLAGS ? init->flags : 0;

    if (init->wc_flags & ~(IBV_WC_STANDARD_FLAGS | IBV_WC_EX_WITH_COMPLETION_TIMESTAMP))
        return kv_null(LACKS("create_cq_ex", "wc_flags but the standard ones and the timestamp"));
    if (init->comp_mask & ~IBV_CQ_INIT_ATTR_MASK_FLAGS)
        return kv_null(LACKS("create_cq_ex", "parent domains; leave them out of comp_mask"));
    if (flags & ~IBV_CREATE_CQ_ATTR_SINGLE_THREADED)
        return kv_null(LACKS("create_cq_ex", "flags but IBV_CREATE_CQ_ATTR_SINGLE_THREADED"));
    return (struct ibv_cq_ex *)ibv_create_cq(context, init->cqe, init->cq_context, init->channel,
                                             init->comp_vector);
}

int ibv_resize_cq(struct ibv_cq *public, int depth)
{
    struct kv_cq *cq = (struct kv_cq *)public;
    struct kv_reply reply;

    pthread_mutex_lock(&cq->lock);
    int error = ASK(public->context, &reply, "resize_cq", public->handle, depth)
                    ?: map_queue(cq, reply.fds[0], reply.words[0]);
    pthread_mutex_unlock(&cq->lock);
    return error;
}

int ibv_destroy_cq(struct ibv_cq *public)
{
    struct kv_cq *cq = (struct kv_cq *)public;
    int error = DESTROY(public->context, "destroy_cq", public->handle);

    if (error)
        return error;
    LEAVE(public->context, cqs[public->handle], cq);
    AWAIT_ACKNOWLEDGEMENTS(public, comp_events_completed);
    AWAIT_ACKNOWLEDGEMENTS(public, async_events_completed);
    if (public->channel)
        __atomic_sub_fetch(&public->channel->refcnt, 1, __ATOMIC_RELEASE);
    munmap(cq->page, bytes_of(public->cqe));
    free(cq);
    return 0;
}

static int req_notify_cq(struct ibv_cq *public, int solicited_only)
{
    struct kv_cq *cq = (struct kv_cq *)public;
    int error = kv_context_error(kv_context_of(public->context));

    if (error)
        return error;
    pthread_mutex_lock(&cq->lock);
    int64_t *arms = solicited_only ? &cq->page->solicited_arms : &cq->page->arms;
    STORE(*arms, *arms + 1);
    pthread_mutex_unlock(&cq->lock);
    FULL_FENCE(); /* the server publishes and then reads `arms`; one side must see the other */
    kv_note_work();
    return 0;
}

/* Read the number of a queue, and meanwhile show the server who waits. */
static ssize_t read_event(struct ibv_comp_channel *channel, int64_t *number)
{
    struct kv_context *context = kv_context_of(channel->context);
    int64_t *sleeper = &context->page->sleepers[handle_of(channel) % KV_SLEEPERS];

    if (context->sanitizes)
        kv_release_holds(context);
    pthread_mutex_lock(&context->ring_lock);
    STORE(*sleeper, kv_known_origin(&context->channel, &context->traces));
    pthread_mutex_unlock(&context->ring_lock);
    if (!LOAD(channel->refcnt) && !(fcntl(channel->fd, F_GETFL) & O_NONBLOCK) &&
        !poll(&(struct pollfd){channel->fd, POLLIN, 0}, 1, KV_PATIENCE_S * 1000) &&
        !LOAD(channel->refcnt))
        EXPLAIN_WAIT("a call waits on a channel that no queue has; pass it to ibv_create_cq");
    ssize_t received = read(channel->fd, number, sizeof *number);
    STORE(*sleeper, 0);
    return received;
}

int ibv_get_cq_event(struct ibv_comp_channel *channel, struct ibv_cq **out, void **cq_context)
{
    struct kv_context *context = kv_context_of(channel->context);
    int64_t number;

    if (context->channel.fd < 0)
        return kv_minus_one(REFUSE("get_cq_event", EBADF, KV_INHERITED));
    for (bool found = false; !found;) { /* another thread may destroy the event's queue */
        ssize_t received = read_event(channel, &number);
        if (received != sizeof number)
            return kv_minus_one(received < 0 ? errno : EIO);
        pthread_mutex_lock(&context->tables_lock);
        struct kv_cq *cq = context->cqs[number & KV_CQ_INDEX_MASK];
        if ((found = cq && cq->number == number)) {
            COUNT_EVENTS(&cq->public, comp_events_completed, -1);
            *out = &cq->public;
            *cq_context = cq->public.cq_context;
        }
        pthread_mutex_unlock(&context->tables_lock);
    }
    return 0;
}

void ibv_ack_cq_events(struct ibv_cq *cq, unsigned count)
{
    COUNT_EVENTS(cq, comp_events_completed, count);
}

void kv_add_cqs(struct verbs_context *verbs)
{
    verbs->create_cq_ex = create_cq_ex;
    verbs->context.ops.poll_cq = kv_poll_cq;
    verbs->context.ops.req_notify_cq = req_notify_cq;
}
