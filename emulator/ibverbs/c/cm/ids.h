/* The objects of librdmacm. The server knows an ID or an event channel by its address here. */
#pragma once

#include <rdma/rdma_cma.h>
#include <rdma/rdma_verbs.h>
#include <stdlib.h>
#include <string.h>

#include "channel.h"

#pragma GCC visibility push(hidden)

/* The next five structs travel as words; cm_words.py is their other end. */
struct kv_address {
    int64_t ip_version; /* 0 for no address */
    int64_t port;
    uint8_t ip[16];
};

struct kv_route {
    int64_t device; /* -1 for none */
    int64_t mtu;
    struct kv_address local, remote;
    union ibv_gid local_gid, remote_gid;
};

struct kv_private_data {
    int64_t length;
    uint8_t bytes[UINT8_MAX + 1];
};

struct kv_parameters {
    int64_t responder_resources, initiator_depth, flow_control;
    int64_t retry_count, rnr_retry_count, srq, qp_num;
    struct kv_private_data data;
};

struct kv_offer {
    int64_t id;
    struct kv_parameters parameters;
};

struct kv_id {
    struct rdma_cm_id public;
    struct ibv_sa_path_rec path;
    bool is_synchronous; /* the ID then owns its event channel */
    bool creates_qps;    /* a listener of rdma_create_ep gives each request a queue pair */
    struct ibv_qp_init_attr qp_init;
    unsigned unacknowledged;
    struct kv_domain *domain; /* NULL until it has a device */
};

static inline struct kv_id *kv_id_of(struct rdma_cm_id *id) { return (struct kv_id *)id; }

/* All IDs of a process share one socket, so that they can move between event channels. */
extern struct kv_channel kv_session;

#define ASK(object, reply, name, ...)                                                              \
    KV_ASK(&kv_session, reply, name, (intptr_t)(object), __VA_ARGS__)
#define ASK_STRUCT(reply, name, request)                                                           \
    kv_request(&kv_session, reply, name, (int64_t *)&(request), sizeof(request) / sizeof(int64_t))

/* One lock guards the session, the devices and the counts of events. */
void kv_lock(void);
void kv_unlock(void);
void kv_acknowledge(struct kv_id *id);
void kv_drop_event(struct rdma_cm_id *id);
void kv_await_acknowledgements(struct kv_id *id);

void kv_read_path(struct ibv_ah_attr *path, const int64_t *words);

/* These functions return an errno or 0. */
int kv_open_session(void);
int kv_take_route(struct rdma_cm_id *id, const struct kv_route *route);
void kv_leave_device(struct kv_id *id);
int kv_complete(struct rdma_cm_id *id);
/* Make a request; a synchronous ID then waits for its event. Any other ID must not be touched after
 * the request, since the thread that gets the event may destroy it. */
#define COMPLETED(id, request)                                                                     \
    (kv_id_of(id)->is_synchronous ? (request) ?: kv_complete(id) : (request))
/* Move the ID's queue pair to RTS. `limits` may be NULL. */
int kv_start_qp(struct rdma_cm_id *id, const struct rdma_conn_param *limits);
int kv_fail_qp(struct rdma_cm_id *id);

/* Fail with EINVAL as the calls of librdmacm do, and tell why. */
#define INVALID(...) kv_minus_one(REFUSE(__func__, EINVAL, __VA_ARGS__))

static inline int kv_errno_of(int result) { return result ? errno : 0; }

#pragma GCC visibility pop
