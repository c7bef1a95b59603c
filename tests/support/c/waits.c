/* `waits NAME` ends in a call that the rules of the API block for ever. */
#include "connected.h"

#include <pthread.h>
#include <rdma/rdma_verbs.h>

#define CASE(name, ...) if (!strcmp(words[1], #name)) { __VA_ARGS__; }

static struct end a, b;
static struct rdma_cm_id *listener, *client, *server;
static struct rdma_event_channel *channel;
static struct rdma_cm_event *event;
static struct ibv_wc wc;

static void *connect_client(void *unused) { return (void *)(long)rdma_connect(client, NULL); }
static void *destroy_channel(void *unused) { return rdma_destroy_event_channel(channel), NULL; }

static pthread_t start(void *(*work)(void *))
{
    pthread_t thread;

    CHECK(!pthread_create(&thread, NULL, work, NULL));
    return thread;
}

static struct rdma_cm_id *endpoint(enum rdma_port_space space, int flags, struct sockaddr *at)
{
    struct rdma_addrinfo info = {flags, .ai_port_space = space, .ai_src_addr = flags ? at : NULL,
                                 .ai_dst_addr = at};
    struct rdma_cm_id *id;

    CHECK(!rdma_create_ep(&id, &info, NULL, &(struct ibv_qp_init_attr){.cap = {1, 1, 1, 1}}));
    return id;
}

static void bind_to(enum rdma_port_space space)
{
    struct sockaddr_in local = {AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    listener = endpoint(space, RAI_PASSIVE, (struct sockaddr *)&local);
}

static pthread_t request(enum rdma_port_space space)
{
    bind_to(space);
    CHECK(!rdma_listen(listener, 1));
    client = endpoint(space, 0, rdma_get_local_addr(listener));
    return start(connect_client);
}

static void join(enum rdma_port_space space)
{
    pthread_t connecting = request(space);

    CHECK(!rdma_get_request(listener, &server) && !rdma_accept(server, NULL));
    pthread_join(connecting, NULL);
}

static void fail(struct ibv_qp *qp)
{
    CHECK(!ibv_modify_qp(qp, &(struct ibv_qp_attr){IBV_QPS_ERR}, IBV_QP_STATE));
}

static void leave_cq_event(void)
{
    struct ibv_cq *cq;

    join(RDMA_PS_TCP);
    CHECK(!ibv_req_notify_cq(client->recv_cq, 0) && !rdma_post_recvv(client, NULL, NULL, 0));
    fail(client->qp);
    CHECK(!ibv_get_cq_event(client->recv_cq_channel, &cq, &(void *){0}));
}

/* The event is that of the queue pair's last receive, or that of the shared queue's limit. */
static void leave_async_event(int of_srq)
{
    bind_to(RDMA_PS_TCP);
    CHECK(!rdma_create_srq(listener, NULL, &(struct ibv_srq_init_attr){.attr = {2, 1}}));
    CHECK(!ibv_modify_srq(listener->srq, &(struct ibv_srq_attr){.srq_limit = 1}, IBV_SRQ_LIMIT));
    struct ibv_qp_init_attr init = {.cap = {1, 1, 1, 1}, .qp_type = IBV_QPT_RC};
    CHECK(!rdma_create_qp(listener, NULL, &init) && !rdma_post_recvv(listener, NULL, NULL, 0));
    struct end looped = {listener->verbs, .qp = listener->qp};
    connect_end(&looped, &looped);
    of_srq ? CHECK(!rdma_post_sendv(listener, NULL, NULL, 0, 0)) : fail(listener->qp);
    CHECK(!ibv_get_async_event(listener->verbs, &(struct ibv_async_event){0}));
}

static void *leave_poll(void *unused)
{
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 8)));
    while (ibv_start_poll((struct ibv_cq_ex *)a.cq, &(struct ibv_poll_cq_attr){0})) {}
    return NULL;
}

static void leave_request(void)
{
    request(RDMA_PS_TCP);
    CHECK(!rdma_migrate_id(listener, channel) && !rdma_get_cm_event(channel, &event));
}

static void await_one(void)
{
    bind_to(RDMA_PS_TCP);
    CHECK(!rdma_create_id(channel, &client, NULL, RDMA_PS_TCP));
    CHECK(!rdma_resolve_addr(client, NULL, rdma_get_local_addr(listener), 1000));
    CHECK(!rdma_get_cm_event(channel, &event));
}

int main(int count, char **words)
{
    open_pair(&a, &b, IBV_QPT_RC);
    struct ibv_qp_ex *qp = ibv_qp_to_qp_ex(a.qp);
    CHECK(channel = rdma_create_event_channel());

    CASE(destroy_ep, leave_cq_event(); rdma_destroy_ep(client))
    CASE(destroy_qp_with_cq_event, leave_cq_event(); rdma_destroy_qp(client))
    CASE(destroy_qp_with_async_event, leave_async_event(0); rdma_destroy_qp(listener))
    CASE(destroy_srq, leave_async_event(1); rdma_destroy_ep(listener))
    CASE(destroy_listener, leave_request(); rdma_destroy_id(listener))
    CASE(unaccepted, request(RDMA_PS_TCP); rdma_get_request(listener, &server); rdma_destroy_ep(listener))
    CASE(get_send_comp, join(RDMA_PS_TCP); rdma_get_send_comp(client, &wc))
    CASE(get_recv_comp, join(RDMA_PS_TCP); rdma_post_recvv(client, 0, 0, 0); rdma_get_recv_comp(client, &wc))
    CASE(get_request, bind_to(RDMA_PS_TCP); rdma_get_request(listener, &server))
    CASE(disconnect_again, join(RDMA_PS_TCP); while (!rdma_disconnect(client)) {})
    CASE(get_cm_event, rdma_get_cm_event(channel, &event))
    CASE(destroyed_channel, await_one(); pthread_join(start(destroy_channel), 0); rdma_get_cm_event(channel, &event))
    CASE(get_cq_event, ibv_get_cq_event(ibv_create_comp_channel(a.context), &a.cq, &(void *){0}))
    CASE(poll_again, leave_poll(NULL); ibv_start_poll((void *)a.cq, &(struct ibv_poll_cq_attr){0}))
    CASE(poll_after_other_thread, pthread_join(start(leave_poll), NULL); ibv_poll_cq(a.cq, 1, &wc))
    CASE(batch_again, ibv_wr_start(qp); ibv_wr_start(qp))
    CASE(post_in_batch, ibv_wr_start(qp); post(&a, WR(SEND), part(&a, 0, 8)))
    CASE(accepted_datagrams, join(RDMA_PS_UDP); rdma_destroy_ep(listener); return 0)
    return 2;
}
