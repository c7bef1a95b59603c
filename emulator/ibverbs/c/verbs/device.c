/* The list of devices, contexts, and asynchronous events. */
#include "objects.h"

#include <stdio.h>

enum { PAGE_FD, DEVICE_FD, DOORBELL_FD, EVENT_FD, BOUNCE_FD };

/* A device outlives its list, because contexts point to it. */
static struct kv_device *devices[KV_MAX_DEVICES];

static struct kv_device *device_at(int index, uint64_t guid)
{
    struct kv_device *known = NULL, *device = calloc(1, sizeof *device);
    const char *prefix = getenv("KVLANE_VERBS_NAME") ?: "kvlane";

    if (!device)
        return NULL;
    struct ibv_device *public = &device->public;
    device->index = index;
    device->guid = guid;
    public->node_type = IBV_NODE_CA;
    public->transport_type = IBV_TRANSPORT_IB;
    snprintf(public->name, IBV_SYSFS_NAME_MAX, "%s%d", prefix, index);
    snprintf(public->dev_name, IBV_SYSFS_NAME_MAX, "uverbs%d", index);
    snprintf(public->dev_path, IBV_SYSFS_PATH_MAX, "/sys/class/infiniband_verbs/uverbs%d", index);
    snprintf(public->ibdev_path, IBV_SYSFS_PATH_MAX, "/sys/class/infiniband/%s%d", prefix, index);
    if (__atomic_compare_exchange_n(&devices[index], &known, device, false, __ATOMIC_ACQ_REL,
                                    __ATOMIC_ACQUIRE))
        return device;
    free(device);
    return known;
}

struct ibv_device **ibv_get_device_list(int *count)
{
    struct kv_channel channel;
    struct kv_reply reply;
    int error = kv_connect(&channel) ?: KV_ASK(&channel, &reply, "get_device_list");

    kv_disconnect(&channel);
    kv_read_variables();
    if (count)
        *count = 0;
    if (error)
        return kv_null(error);
    struct ibv_device **list = calloc(reply.count + 1, sizeof *list);
    int found = 0;
    for (size_t index = 0; list && index < reply.count && index < KV_MAX_DEVICES; index++) {
        if (!reply.words[index]) /* it is removed */
            continue;
        list[found] = (struct ibv_device *)device_at(index, reply.words[index]);
        if (!list[found++])
            return kv_discard(list, ENOMEM);
    }
    if (list && count)
        *count = found;
    return list;
}

void ibv_free_device_list(struct ibv_device **list) { free(list); }
const char *ibv_get_device_name(struct ibv_device *device) { return device->name; }
int ibv_get_device_index(struct ibv_device *device) { return ((struct kv_device *)device)->index; }

static void fill_public(struct kv_context *context, struct ibv_device *device, int event_fd)
{
    struct verbs_context *verbs = &context->verbs;

    verbs->sz = sizeof *verbs;
    verbs->context = (struct ibv_context){.device = device,
                                          .cmd_fd = context->page_fd,
                                          .async_fd = event_fd,
                                          .num_comp_vectors = sysconf(_SC_NPROCESSORS_CONF),
                                          .mutex = PTHREAD_MUTEX_INITIALIZER,
                                          .abi_compat = __VERBS_ABI_IS_EXTENDED};
    kv_add_queries(verbs);
    kv_add_windows(verbs);
    kv_add_cqs(verbs);
    kv_add_qps(verbs);
    kv_add_posting(verbs);
    kv_add_absent(verbs);
}

struct ibv_context *ibv_open_device(struct ibv_device *device)
{
    static int64_t spare_word; /* the server tries on it whether it may reach this process */
    struct kv_context *context = calloc(1, sizeof *context);
    struct kv_reply reply;

    if (!context)
        return NULL;
    int error = kv_connect(&context->channel)
                    ?: KV_ASK(&context->channel, &reply, "open_device",
                              ibv_get_device_index(device), (intptr_t)&spare_word);
    if (error) {
        kv_disconnect(&context->channel);
        return kv_discard(context, error);
    }
    pthread_mutex_init(&context->ring_lock, NULL);
    pthread_mutex_init(&context->tables_lock, NULL);
    pthread_mutex_init(&context->loans_lock, NULL);
    context->pid = getpid();
    context->channel.has_queues = true;
    const int64_t *next = reply.words;
    context->mtu = *next++;
    context->gid_table_length = *next++;
    context->gid_rows_in_reach = *next++;
    context->is_strict = *next++;
    context->lid = *next++;
    context->has_engines = *next++;
    context->wraps_keys = *next++;
#define GET(field) context->attributes.field = *next++;
    KV_EACH_DEVICE_FIELD(GET)
    context->page_fd = reply.fds[PAGE_FD];
    context->doorbell_fd = reply.fds[DOORBELL_FD];
    context->page = kv_map(context->page_fd, sizeof *context->page);
    context->device = kv_map(reply.fds[DEVICE_FD], sizeof *context->device);
    close(reply.fds[DEVICE_FD]);
    context->cqs = calloc(KV_MAX_CQS, sizeof *context->cqs);
    context->qps = calloc(KV_MAX_QPS, sizeof *context->qps);
    context->srqs = calloc(KV_MAX_SRQS, sizeof *context->srqs);
    context->mkeys = calloc(KV_MAX_MRS, sizeof *context->mkeys);
    fill_public(context, device, reply.fds[EVENT_FD]);
    error = kv_start_bouncing(context, reply.fds[BOUNCE_FD]);
    bool has_tables = context->cqs && context->qps && context->srqs && context->mkeys;
    if (!error && context->page && context->device && has_tables) {
        context->sanitizes = context->device->sanitizes;
        if (context->sanitizes && kv_has_asan())
            kv_order(context, KV_NOTE_ASAN);
        return &context->verbs.context;
    }
    ibv_close_device(&context->verbs.context);
    return kv_null(error ?: ENOMEM);
}

int ibv_close_device(struct ibv_context *public)
{
    struct kv_context *context = kv_context_of(public);

    if (context->channel.fd >= 0) {
        KV_ASK(&context->channel, NULL, "finish_sends");
        kv_end_loans_of_context(context);
    }
    kv_unpin_all(context);
    kv_disconnect(&context->channel);
    kv_stop_bouncing(context);
    kv_unmap_dma_buffers(context);
    if (context->page)
        munmap(context->page, sizeof *context->page);
    if (context->device)
        munmap(context->device, sizeof *context->device);
    close(context->page_fd);
    close(context->doorbell_fd);
    close(public->async_fd);
    free(context->cqs);
    free(context->qps);
    free(context->srqs);
    free(context->mkeys);
    free(context);
    return 0;
}

/* For librdmacm, which keeps a context of each device. */
bool kvlane_is_dead(struct ibv_context *context)
{
    struct kv_reply reply;
    return !ASK(context, &reply, "is_dead") && reply.words[0];
}

static bool concerns_port(enum ibv_event_type type)
{
    return type == IBV_EVENT_PORT_ACTIVE || type == IBV_EVENT_PORT_ERR ||
           type == IBV_EVENT_GID_CHANGE;
}

/* Fill in the event's object; return false if it has been destroyed meanwhile. */
static bool find_subject(struct kv_context *context, struct ibv_async_event *event, int64_t subject)
{
    if (concerns_port(event->event_type))
        return (event->element.port_num = PORT);
    switch (event->event_type) {
    case IBV_EVENT_DEVICE_FATAL:
        return true;
    case IBV_EVENT_CQ_ERR:
        return (event->element.cq = (struct ibv_cq *)context->cqs[subject]);
    case IBV_EVENT_SRQ_ERR:
    case IBV_EVENT_SRQ_LIMIT_REACHED:
        return (event->element.srq = context->srqs[subject]);
    default:
        event->element.qp = context->qps[subject % KV_MAX_QPS];
        return event->element.qp && event->element.qp->qp_num == subject;
    }
}

static void count_event(struct ibv_async_event *event, int change)
{
    enum ibv_event_type type = event->event_type;

    if (type == IBV_EVENT_CQ_ERR)
        COUNT_EVENTS(event->element.cq, async_events_completed, change);
    else if (type == IBV_EVENT_SRQ_ERR || type == IBV_EVENT_SRQ_LIMIT_REACHED)
        COUNT_EVENTS(event->element.srq, events_completed, change);
    else if (type != IBV_EVENT_DEVICE_FATAL && !concerns_port(type))
        COUNT_EVENTS(event->element.qp, events_completed, change);
}

int ibv_get_async_event(struct ibv_context *public, struct ibv_async_event *event)
{
    struct kv_context *context = kv_context_of(public);
    struct kv_reply reply;

    for (bool found = false; !found;) {
        int error = kv_next_event(&context->channel, &reply, "get_async_event", public->async_fd);
        if (error)
            return kv_minus_one(error);
        *event = (struct ibv_async_event){.event_type = reply.words[0]};
        pthread_mutex_lock(&context->tables_lock);
        found = find_subject(context, event, reply.words[1]);
        if (found)
            count_event(event, -1);
        pthread_mutex_unlock(&context->tables_lock);
    }
    return 0;
}

void ibv_ack_async_event(struct ibv_async_event *event) { count_event(event, 1); }

/* The server copies by virtual address, so fork needs no preparation. */
int ibv_fork_init(void) { return 0; }
enum ibv_fork_status ibv_is_fork_initialized(void) { return IBV_FORK_UNNEEDED; }
int ibv_dontfork_range(void *base, size_t nbytes) { return 0; }
int ibv_dofork_range(void *base, size_t nbytes) { return 0; }
