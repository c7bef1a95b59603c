/* The calls that give a synchronous ID with its queue pair in one step. */
#include "ids.h"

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
