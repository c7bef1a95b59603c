/* Event channels, and the IDs and events on them. An event may create an ID. */
#include <fcntl.h>
#include <poll.h>
#include <unistd.h>

#include "ids.h"

/* The reply to get_cm_event. The ID of a connection request is its listener. */
struct news {
    int64_t id, type, status;
    struct kv_route route;
    struct kv_parameters peer;
    int64_t qkey, path[KV_PATH_WORDS];
};

struct kv_event {
    struct rdma_cm_event public;
    struct news news;
};

struct kv_event_channel {
    struct rdma_event_channel public;
    uint64_t serial; /* a later channel may get the same address and descriptor */
    struct kv_event_channel *next;
};

/* A thread's call of rdma_get_cm_event. */
struct wait {
    struct rdma_event_channel *channel;
    uint64_t serial;
    struct pollfd watched[2];
};

enum { DESTROYED = -1 }; /* in place of an errno */

/* The lock guards these two. */
static struct kv_event_channel *channels;
static uint64_t last_serial;
/* The channel of this thread's last blocking call, unless this thread has destroyed it. */
static __thread struct rdma_event_channel *awaited;

/* Return the list's pointer to a channel, or its end. The channel's memory may be freed. */
static struct kv_event_channel **link_to(const struct rdma_event_channel *channel)
{
    struct kv_event_channel **link = &channels;

    while (*link && &(*link)->public != channel)
        link = &(*link)->next;
    return link;
}

struct rdma_event_channel *rdma_create_event_channel(void)
{
    struct kv_event_channel *channel = malloc(sizeof *channel);
    struct kv_reply reply;
    int error = channel ? kv_open_session() ?: ASK(channel, &reply, "create_channel") : ENOMEM;

    if (error) {
        if (error == EMFILE) /* the server may have made the channel */
            ASK(channel, NULL, "destroy_channel");
        free(channel);
        return kv_null(error);
    }
    channel->public.fd = reply.fds[0];
    kv_lock();
    channel->serial = ++last_serial;
    channel->next = channels;
    channels = channel;
    kv_unlock();
    return &channel->public;
}

void rdma_destroy_event_channel(struct rdma_event_channel *channel)
{
    kv_lock();
    struct kv_event_channel **link = link_to(channel);
    if (*link)
        *link = (*link)->next;
    kv_unlock();
    if (awaited == channel)
        awaited = NULL;
    ASK(channel, NULL, "destroy_channel");
    close(channel->fd);
    free(channel);
}

void kv_drop_event(struct rdma_cm_id *id)
{
    if (id->event)
        rdma_ack_cm_event(id->event);
    id->event = NULL;
}

int kv_complete(struct rdma_cm_id *id)
{
    kv_drop_event(id);
    if (rdma_get_cm_event(id->channel, &id->event))
        return errno;
    return id->event->status > 0 ? ECONNREFUSED : -id->event->status;
}

/* Give the ID a channel by the request `name`. NULL stands for a new channel of its own. */
static int attach(struct rdma_cm_id *id, struct rdma_event_channel *shared, const char *name)
{
    struct rdma_event_channel *channel = shared ?: rdma_create_event_channel();

    if (!channel)
        return errno;
    int error = ASK(id, NULL, name, (intptr_t)channel, id->ps);
    if (error) {
        if (!shared)
            rdma_destroy_event_channel(channel);
        return error;
    }
    if (kv_id_of(id)->is_synchronous) {
        kv_drop_event(id);
        rdma_destroy_event_channel(id->channel);
    }
    id->channel = channel;
    kv_id_of(id)->is_synchronous = !shared;
    return 0;
}

int rdma_create_id(struct rdma_event_channel *channel, struct rdma_cm_id **result, void *context,
                   enum rdma_port_space space)
{
    struct rdma_cm_id *id = calloc(1, sizeof(struct kv_id));

    if (!id)
        return -1;
    id->context = context;
    id->ps = space;
    id->qp_type = space == RDMA_PS_UDP ? IBV_QPT_UD : IBV_QPT_RC;
    int error = attach(id, channel, "create_id");
    if (error)
        free(id);
    else
        *result = id;
    return kv_minus_one(error);
}

int rdma_migrate_id(struct rdma_cm_id *id, struct rdma_event_channel *channel)
{
    if (kv_id_of(id)->is_synchronous && (!channel || channel == id->channel))
        return INVALID("the ID is synchronous already; name another channel");
    int error = attach(id, channel, "migrate_id");
    if (!error) /* see rdma_migrate_id(3) */
        kv_await_acknowledgements(kv_id_of(id));
    return kv_minus_one(error);
}

int rdma_destroy_id(struct rdma_cm_id *id)
{
    int error = ASK(id, NULL, "destroy_id");

    if (error)
        return kv_minus_one(error);
    kv_drop_event(id);
    kv_await_acknowledgements(kv_id_of(id));
    if (kv_id_of(id)->is_synchronous)
        rdma_destroy_event_channel(id->channel);
    kv_leave_device(kv_id_of(id));
    free(id);
    return 0;
}

static struct kv_id *owner_of(struct kv_event *event) { return (void *)(intptr_t)event->news.id; }

static int check_channel(const struct wait *wait)
{
    const struct kv_event_channel *channel = *link_to(wait->channel);

    if (!channel || channel->serial != wait->serial)
        return DESTROYED;
    return wait->watched[0].revents & POLLNVAL ? EBADF : 0;
}

/* The lock keeps rdma_destroy_id from freeing the ID before the event is counted. */
static int fetch(const struct wait *wait, struct kv_event *event, struct kv_id *spare)
{
    struct kv_reply reply;

    kv_lock();
    int error = check_channel(wait) ?: ASK(wait->channel, &reply, "get_cm_event", (intptr_t)spare);
    if (!error) {
        memcpy(&event->news, reply.words, sizeof event->news);
        owner_of(event)->unacknowledged++;
    }
    kv_unlock();
    return error;
}

static void describe(struct rdma_cm_event *event, const struct news *news)
{
    const struct kv_parameters *peer = &news->peer;
    const void *data = peer->data.length ? peer->data.bytes : NULL;

    event->id = (void *)(intptr_t)news->id;
    event->event = news->type;
    event->status = news->status;
    if (event->id->ps == RDMA_PS_UDP) {
        event->param.ud = (struct rdma_ud_param){
            data, peer->data.length, .qp_num = peer->qp_num, .qkey = news->qkey};
        kv_read_path(&event->param.ud.ah_attr, news->path);
    } else {
        event->param.conn = (struct rdma_conn_param){
            data, peer->data.length, peer->responder_resources, peer->initiator_depth,
            peer->flow_control, peer->retry_count, peer->rnr_retry_count, peer->srq, peer->qp_num};
    }
}

static void show_path(struct rdma_cm_id *id)
{
    id->route.path_rec = &kv_id_of(id)->path;
    id->route.num_paths = 1;
}

/* Make `id` the new ID of a request. A failure destroys it, which rejects the request. */
static int take_request(struct kv_event *event, struct rdma_cm_id *id)
{
    struct rdma_cm_id *listener = event->public.id;

    event->public.listen_id = listener;
    event->public.id = id;
    id->channel = listener->channel;
    id->context = listener->context;
    id->ps = listener->ps;
    id->qp_type = listener->qp_type;
    show_path(id);
    int error = kv_take_route(id, &event->news.route)
        ?: kv_errno_of(kv_id_of(listener)->is_synchronous && rdma_migrate_id(id, NULL));
    if (error) {
        rdma_destroy_id(id);
        kv_acknowledge(kv_id_of(listener));
    }
    return error;
}

static void establish(struct rdma_cm_event *event)
{
    int error = kv_start_qp(event->id, NULL) ?: ASK(event->id, NULL, "establish");

    event->event = error ? RDMA_CM_EVENT_CONNECT_ERROR : RDMA_CM_EVENT_ESTABLISHED;
    event->status = -error;
    if (error) {
        struct kv_offer rejection = {.id = (intptr_t)event->id};
        kv_fail_qp(event->id);
        ASK_STRUCT(NULL, "reject", rejection);
    }
}

static void react(struct rdma_cm_event *event, const struct kv_route *route)
{
    if (event->event == RDMA_CM_EVENT_ROUTE_RESOLVED) {
        show_path(event->id);
    } else if (event->event == RDMA_CM_EVENT_REJECTED) {
        kv_fail_qp(event->id);
    } else if (event->event == RDMA_CM_EVENT_CONNECT_RESPONSE) {
        kv_take_route(event->id, route);
        if (event->id->qp)
            establish(event);
    }
}

static int take_event(const struct wait *wait, struct rdma_cm_event **result)
{
    struct kv_event *event = calloc(1, sizeof *event);
    struct kv_id *spare = calloc(1, sizeof *spare);
    int error = event && spare ? fetch(wait, event, spare) : ENOMEM;

    if (!error) {
        describe(&event->public, &event->news);
        react(&event->public, &event->news.route);
    }
    if (!error && event->public.event == RDMA_CM_EVENT_CONNECT_REQUEST)
        error = take_request(event, &spare->public);
    else
        free(spare);
    if (error)
        free(event);
    else
        *result = &event->public;
    return error;
}

/* Fill in a wait. Return EAGAIN if its channel exists, and otherwise DESTROYED. */
static int begin_wait(struct wait *wait)
{
    kv_lock();
    const struct kv_event_channel *channel = *link_to(wait->channel);
    if (channel) {
        wait->serial = channel->serial;
        wait->watched[0] = (struct pollfd){.fd = channel->public.fd, .events = POLLIN};
        wait->watched[1] = (struct pollfd){.fd = kv_session.fd};
        awaited = fcntl(channel->public.fd, F_GETFL) & O_NONBLOCK ? NULL : wait->channel;
    }
    kv_unlock();
    return channel ? EAGAIN : DESTROYED;
}

static bool has_news(struct wait *wait, int timeout_ms)
{
    return TEMP_FAILURE_RETRY(poll(wait->watched, COUNT(wait->watched), timeout_ms));
}

static bool await_news(struct wait *wait)
{
    if (has_news(wait, KV_PATIENCE_S * 1000))
        return true;
    ASK(wait->channel, NULL, "explain_silence");
    return has_news(wait, -1);
}

/* A waiting thread holds no lock and no memory, so the program may cancel it. */
int rdma_get_cm_event(struct rdma_event_channel *channel, struct rdma_cm_event **result)
{
    if (!channel || !result)
        return INVALID("the channel or the place for the event is NULL");
    struct wait wait = {.channel = channel};
    int error = kv_session.fd < 0 ? REFUSE(__func__, EBADF, KV_INHERITED) : begin_wait(&wait);
    bool blocks = awaited == channel;

    while (error == EAGAIN && (blocks ? await_news(&wait) : has_news(&wait, 0)))
        error = take_event(&wait, result);
    /* A waiting thread stays blocked in Linux when its channel is destroyed, and rping relies on
     * that. A thread that was between two calls blocks too, since only the timing differs. */
    while (error == DESTROYED && blocks)
        await_news(&(struct wait){.watched = {{.fd = -1}, {.fd = -1}}});
    if (error == DESTROYED)
        error = REFUSE(__func__, EBADF, "the event channel is destroyed; create another");
    return kv_minus_one(error);
}

int rdma_ack_cm_event(struct rdma_cm_event *event)
{
    if (!event)
        return INVALID("the event is NULL");
    kv_acknowledge(owner_of((struct kv_event *)event));
    free(event);
    return 0;
}

const char *rdma_event_str(enum rdma_cm_event_type event)
{
#define NAME(name) [RDMA_CM_EVENT_##name] = "RDMA_CM_EVENT_" #name
    static const char *const names[] = {
        NAME(ADDR_RESOLVED), NAME(ADDR_ERROR), NAME(ROUTE_RESOLVED), NAME(ROUTE_ERROR),
        NAME(CONNECT_REQUEST), NAME(CONNECT_RESPONSE), NAME(CONNECT_ERROR), NAME(UNREACHABLE),
        NAME(REJECTED), NAME(ESTABLISHED), NAME(DISCONNECTED), NAME(DEVICE_REMOVAL),
        NAME(MULTICAST_JOIN), NAME(MULTICAST_ERROR), NAME(ADDR_CHANGE), NAME(TIMEWAIT_EXIT)};
    return (size_t)event < COUNT(names) ? names[event] : "UNKNOWN EVENT";
}
