/* The life of an ID, and its options. */
#include "ids.h"

static void drop_event(struct rdma_cm_id *id)
{
    if (id->event)
        rdma_ack_cm_event(id->event);
    id->event = NULL;
}

int kv_complete(struct rdma_cm_id *id)
{
    drop_event(id);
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
        drop_event(id);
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
    return kv_minus_one(attach(id, channel, "migrate_id"));
}

int rdma_destroy_id(struct rdma_cm_id *id)
{
    int error = ASK(id, NULL, "destroy_id");

    if (error)
        return kv_minus_one(error);
    drop_event(id);
    kv_await_acknowledgements(kv_id_of(id));
    if (kv_id_of(id)->is_synchronous)
        rdma_destroy_event_channel(id->channel);
    free(id);
    return 0;
}

static int prepare_listener(struct rdma_cm_id *id, struct rdma_addrinfo *info, struct ibv_pd *pd,
                            struct ibv_qp_init_attr *init)
{
    if (rdma_bind_addr(id, info->ai_src_addr))
        return errno;
    id->pd = pd ?: id->pd;
    kv_id_of(id)->creates_qps = init;
    if (init)
        kv_id_of(id)->qp_init = *init;
    return 0;
}

static int prepare_client(struct rdma_cm_id *id, struct rdma_addrinfo *info, struct ibv_pd *pd,
                          struct ibv_qp_init_attr *init)
{
    return kv_errno_of(rdma_resolve_addr(id, info->ai_src_addr, info->ai_dst_addr, 0) ||
                       rdma_resolve_route(id, 0) || (init && rdma_create_qp(id, pd, init)));
}

/* Pass a new ID to the program, or destroy it after an error. */
static int hand_over(struct rdma_cm_id **result, struct rdma_cm_id *id, int error)
{
    if (error)
        rdma_destroy_ep(id);
    else
        *result = id;
    return kv_minus_one(error);
}

int rdma_create_ep(struct rdma_cm_id **result, struct rdma_addrinfo *info, struct ibv_pd *pd,
                   struct ibv_qp_init_attr *init)
{
    struct rdma_cm_id *id;

    if (rdma_create_id(NULL, &id, NULL, info->ai_port_space))
        return -1;
    if (init)
        init->qp_type = info->ai_qp_type ?: (int)id->qp_type;
    int error = info->ai_flags & RAI_PASSIVE ? prepare_listener(id, info, pd, init)
                                             : prepare_client(id, info, pd, init);
    return hand_over(result, id, error);
}

void rdma_destroy_ep(struct rdma_cm_id *id)
{
    rdma_destroy_qp(id);
    rdma_destroy_srq(id);
    rdma_destroy_id(id);
}

int rdma_get_request(struct rdma_cm_id *listener, struct rdma_cm_id **result)
{
    struct ibv_qp_init_attr init = kv_id_of(listener)->qp_init;
    struct rdma_cm_event *event;

    if (!kv_id_of(listener)->is_synchronous)
        return INVALID("the listener has an event channel; use rdma_get_cm_event");
    if (rdma_get_cm_event(listener->channel, &event))
        return -1;
    if (event->event != RDMA_CM_EVENT_CONNECT_REQUEST) {
        rdma_ack_cm_event(event);
        return INVALID("the next event is no request; pass an ID that listens");
    }
    struct rdma_cm_id *id = event->id;
    id->event = event;
    bool fails = kv_id_of(listener)->creates_qps && rdma_create_qp(id, listener->pd, &init);
    return hand_over(result, id, kv_errno_of(fails));
}

int rdma_set_option(struct rdma_cm_id *id, int level, int name, void *value, size_t length)
{
    bool is_flag = name == RDMA_OPTION_ID_REUSEADDR || name == RDMA_OPTION_ID_AFONLY;

    if (level != RDMA_OPTION_ID || name < 0 || name > RDMA_OPTION_ID_ACK_TIMEOUT)
        return kv_minus_one(LACKS(__func__, "options but TOS, REUSEADDR, AFONLY and ACK_TIMEOUT"));
    if (!value || length != (is_flag ? sizeof(int) : sizeof(uint8_t)))
        return INVALID("the value has %zu bytes; pass %s", length, is_flag ? "an int" : "one byte");
    int number = is_flag ? *(int *)value : *(uint8_t *)value;
    return kv_minus_one(ASK(id, NULL, "set_option", name, number));
}
