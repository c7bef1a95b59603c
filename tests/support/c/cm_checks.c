/* Checks of librdmacm. The argument names one; a failed assertion ends the program. */
#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <rdma/rdma_verbs.h>
#include <rdma/rsocket.h>
#include <sched.h>
#include <semaphore.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#define OK(call) assert((call) == 0)
#define FAILS(call, code) assert((call) == -1 && errno == (code))
#define NEXT(id, type) next((id)->channel, RDMA_CM_EVENT_##type)
#define SKIP(id, type) OK(rdma_ack_cm_event(NEXT(id, type)))
#define LOOPBACK(port)                                                                             \
    ((struct sockaddr *)&(struct sockaddr_in){AF_INET, port, {htonl(INADDR_LOOPBACK)}, {0}})

enum { NO_LISTENER = 8, CONSUMER_REJECT = 28 };
typedef struct rdma_cm_id *Id;

static struct rdma_cm_event *next(struct rdma_event_channel *channel, enum rdma_cm_event_type type)
{
    struct rdma_cm_event *event;
    OK(rdma_get_cm_event(channel, &event));
    assert(event->event == type);
    return event;
}

static bool has_event(struct rdma_event_channel *channel, int timeout_ms)
{
    return poll(&(struct pollfd){channel->fd, POLLIN, 0}, 1, timeout_ms);
}

static Id new_id(void)
{
    Id id;
    OK(rdma_create_id(rdma_create_event_channel(), &id, NULL, RDMA_PS_TCP));
    return id;
}

static Id with_qp(Id id)
{
    struct ibv_qp_init_attr init = {.cap = {1, 1, 1, 1, 0}, .qp_type = IBV_QPT_RC};
    OK(rdma_create_qp(id, NULL, &init));
    return id;
}

static Id new_listener(void)
{
    Id id = new_id();
    OK(rdma_listen(id, 0));
    assert(rdma_get_src_port(id) && !id->verbs);
    return id;
}

static Id client_of(Id listener)
{
    Id id = new_id();
    OK(rdma_resolve_addr(id, NULL, LOOPBACK(rdma_get_src_port(listener)), 1000));
    SKIP(id, ADDR_RESOLVED);
    OK(rdma_resolve_route(id, 1000));
    SKIP(id, ROUTE_RESOLVED);
    return with_qp(id);
}

static Id asking(Id listener)
{
    Id id = client_of(listener);
    OK(rdma_connect(id, NULL));
    return id;
}

static Id request_of(Id listener)
{
    struct rdma_cm_event *event = NEXT(listener, CONNECT_REQUEST);
    Id id = event->id;
    OK(rdma_ack_cm_event(event));
    return with_qp(id);
}

static void parameters(void)
{
    Id listener = new_listener(), client = client_of(listener);
    char hello[57] = "hello", welcome[196] = {[195] = 'w'};
    struct ibv_qp_init_attr init;
    struct ibv_qp_attr attr;

    OK(rdma_set_option(client, RDMA_OPTION_ID, RDMA_OPTION_ID_TOS, &(uint8_t){96}, 1));
    OK(rdma_set_option(client, RDMA_OPTION_ID, RDMA_OPTION_ID_ACK_TIMEOUT, &(uint8_t){17}, 1));
    FAILS(rdma_connect(client, &(struct rdma_conn_param){hello, 57, .srq = 0}), EINVAL);
    OK(rdma_connect(client, &(struct rdma_conn_param){hello, 56, 2, 4, .retry_count = 6}));
    struct rdma_cm_event *event = NEXT(listener, CONNECT_REQUEST);
    struct rdma_conn_param *got = &event->param.conn;
    Id server = with_qp(event->id);
    assert(event->listen_id == listener && got->qp_num == client->qp->qp_num);
    assert(got->private_data_len == 56 && !strcmp(got->private_data, hello));
    assert(got->responder_resources == 4 && got->initiator_depth == 2 && got->retry_count == 6);
    OK(memcmp(rdma_get_peer_addr(server), rdma_get_local_addr(client), sizeof(struct sockaddr)));
    OK(memcmp(rdma_get_local_addr(server), rdma_get_peer_addr(client), sizeof(struct sockaddr)));
    OK(rdma_accept(server, &(struct rdma_conn_param){welcome, 196, 3, 1, .srq = 0}));
    OK(memcmp(NEXT(client, ESTABLISHED)->param.conn.private_data, welcome, sizeof welcome));
    OK(ibv_query_qp(client->qp, &attr, IBV_QP_STATE | IBV_QP_AV, &init));
    assert(attr.qp_state == IBV_QPS_RTS && attr.max_rd_atomic == 3 && attr.max_dest_rd_atomic == 1);
    assert(attr.timeout == 17 && attr.ah_attr.grh.traffic_class == 96);
}

static void rejects(void)
{
    Id listener = new_listener(), client = asking(listener), bound = new_id();
    struct rdma_event_channel *channel = listener->channel;

    OK(rdma_reject(request_of(listener), "busy", 5));
    struct rdma_cm_event *event = NEXT(client, REJECTED);
    assert(event->status == CONSUMER_REJECT && !strcmp(event->param.conn.private_data, "busy"));
    assert(client->qp->state == IBV_QPS_ERR);

    client = asking(listener);
    assert(has_event(channel, -1));
    OK(rdma_destroy_id(listener));
    assert(!has_event(channel, 0) && NEXT(client, REJECTED)->status == CONSUMER_REJECT);

    OK(rdma_bind_addr(bound, LOOPBACK(0)));
    assert(NEXT(asking(bound), REJECTED)->status == NO_LISTENER);
}

static void mistakes(void)
{
    Id first = new_id(), id = new_id();
    struct sockaddr_in foreign = {AF_INET, 0, {htonl(0xcb0071fe /* 203.0.113.254 */)}, {0}};
    struct rdma_cm_event *event;

    OK(rdma_bind_addr(first, LOOPBACK(0)));
    FAILS(rdma_bind_addr(first, LOOPBACK(0)), EINVAL);
    FAILS(rdma_bind_addr(id, rdma_get_local_addr(first)), EADDRINUSE);
    FAILS(rdma_bind_addr(id, (struct sockaddr *)&foreign), ENODEV);
    FAILS(rdma_resolve_route(id, 0), EINVAL);
    FAILS(rdma_connect(id, &(struct rdma_conn_param){0}), EINVAL);
    FAILS(rdma_accept(id, &(struct rdma_conn_param){0}), EINVAL);
    FAILS(rdma_disconnect(id), EINVAL);
    FAILS(rdma_create_id(NULL, &first, NULL, RDMA_PS_IB), EPROTONOSUPPORT);
    FAILS(rdma_join_multicast(id, LOOPBACK(0), NULL), EOPNOTSUPP);
    FAILS(rsocket(AF_INET, SOCK_STREAM, 0), EOPNOTSUPP);
    OK(fcntl(id->channel->fd, F_SETFL, O_NONBLOCK));
    FAILS(rdma_get_cm_event(id->channel, &event), EAGAIN);
    OK(rdma_resolve_addr(id, (struct sockaddr *)&foreign, LOOPBACK(0), 0));
    assert(NEXT(id, ADDR_ERROR)->status == -ENODEV);
}

/* A waiting request moves with its listener, and a fetched one outlives it. */
static void migration(void)
{
    Id listener = new_listener(), client = asking(listener);
    struct rdma_event_channel *before = listener->channel;

    assert(has_event(before, -1));
    OK(rdma_migrate_id(listener, rdma_create_event_channel()));
    assert(!has_event(before, 0));
    rdma_destroy_event_channel(before);
    Id server = request_of(listener);
    OK(rdma_destroy_id(listener));
    OK(rdma_accept(server, NULL));
    SKIP(client, ESTABLISHED);
    SKIP(server, ESTABLISHED);
}

static void two_families(void)
{
    struct sockaddr_in6 any = {.sin6_family = AF_INET6};
    Id six = new_id(), four = new_id(), both = new_id();

    OK(rdma_set_option(six, RDMA_OPTION_ID, RDMA_OPTION_ID_AFONLY, &(int){1}, sizeof(int)));
    OK(rdma_bind_addr(six, (struct sockaddr *)&any) || rdma_listen(six, 0));
    any.sin6_port = rdma_get_src_port(six);
    OK(rdma_bind_addr(four, LOOPBACK(any.sin6_port)) || rdma_listen(four, 0));
    FAILS(rdma_bind_addr(both, (struct sockaddr *)&any) ?: rdma_listen(both, 0), EADDRINUSE);
    Id client = asking(four);
    OK(rdma_accept(request_of(four), NULL));
    SKIP(client, ESTABLISHED);
    assert(!has_event(six->channel, 0));
}

static void killed_child(void)
{
    Id listener = new_listener();
    rdma_free_devices(rdma_get_devices(NULL));
    pid_t child = fork();

    if (!child) {
        Id client = asking(listener);
        FAILS(rdma_destroy_id(listener), EBADF);
        SKIP(client, ESTABLISHED);
        pause();
    }
    OK(rdma_accept(request_of(listener), NULL));
    SKIP(listener, ESTABLISHED);
    OK(kill(child, SIGKILL));
    SKIP(listener, DISCONNECTED);
    assert(wait(NULL) == child);
}

static void *connect_often(void *unused)
{
    Id listener = new_listener();

    for (int round = 0; round < 5; round++) {
        Id client = asking(listener), server = request_of(listener);
        struct rdma_event_channel *channel = client->channel;
        OK(rdma_accept(server, NULL));
        SKIP(client, ESTABLISHED);
        SKIP(server, ESTABLISHED);
        OK(rdma_disconnect(client));
        SKIP(server, DISCONNECTED);
        rdma_destroy_ep(client);
        rdma_destroy_ep(server);
        rdma_destroy_event_channel(channel);
    }
    struct rdma_event_channel *channel = listener->channel;
    OK(rdma_destroy_id(listener));
    rdma_destroy_event_channel(channel);
    return unused;
}

static void *wait_forever(void *channel) { return next(channel, RDMA_CM_EVENT_ESTABLISHED); }

static void threads(void)
{
    struct rdma_event_channel *idle = rdma_create_event_channel();
    pthread_t waiter, workers[4];

    OK(pthread_create(&waiter, NULL, wait_forever, idle));
    for (int i = 0; i < 4; i++)
        OK(pthread_create(&workers[i], NULL, connect_often, NULL));
    for (int i = 0; i < 4; i++)
        OK(pthread_join(workers[i], NULL));
    OK(pthread_cancel(waiter) || pthread_join(waiter, NULL));
    rdma_destroy_event_channel(idle);
}

static struct {
    pthread_t thread;
    _Atomic long id;
    _Atomic bool is_held;
    sem_t may_run;
} sleeper;

static void hold_sleeper(int unused)
{
    sleeper.is_held = true;
    OK(sem_wait(&sleeper.may_run));
    sleeper.is_held = false;
}

/* With `is_late`, the thread takes one event and is then held before its next call. */
static void *take_events(Id id, bool is_late)
{
    struct rdma_event_channel *channel = id->channel;

    SKIP(id, ADDR_RESOLVED);
    sleeper.id = syscall(SYS_gettid);
    if (is_late)
        hold_sleeper(0);
    return wait_forever(channel);
}

static void *wait_in_time(void *id) { return take_events(id, false); }
static void *wait_late(void *id) { return take_events(id, true); }

static bool sleeper_is_asleep(void)
{
    char path[64], state;

    snprintf(path, sizeof path, "/proc/self/task/%ld/stat", sleeper.id);
    FILE *file = fopen(path, "r");
    assert(file && fscanf(file, "%*d %*s %c", &state) == 1 && !fclose(file));
    return state == 'S';
}

static void await_sleeper(bool is_held)
{
    while (!sleeper.id || sleeper.is_held != is_held || !sleeper_is_asleep())
        sched_yield();
}

/* rping destroys its channel under its event thread, and exits with 255 if that thread fails. */
static void destroy_under_thread(bool is_late, bool has_successor)
{
    Id id = new_id(), successor = NULL;
    struct rdma_event_channel *channel = id->channel;

    sleeper.id = 0;
    OK(rdma_resolve_addr(id, NULL, LOOPBACK(1), 0));
    OK(pthread_create(&sleeper.thread, NULL, is_late ? wait_late : wait_in_time, id));
    await_sleeper(is_late);
    if (!is_late)
        OK(pthread_kill(sleeper.thread, SIGUSR1));
    await_sleeper(true);
    OK(rdma_destroy_id(id));
    rdma_destroy_event_channel(channel);
    if (has_successor) { /* it gets the same descriptor, and mostly the same address */
        successor = new_id();
        OK(rdma_resolve_addr(successor, NULL, LOOPBACK(1), 0));
    }
    OK(sem_post(&sleeper.may_run));
    await_sleeper(false);
    OK(pthread_cancel(sleeper.thread) || pthread_join(sleeper.thread, NULL));
    if (successor)
        SKIP(successor, ADDR_RESOLVED);
}

static void destroyed_channel(void)
{
    OK(sem_init(&sleeper.may_run, 0, 0));
    signal(SIGUSR1, hold_sleeper);
    destroy_under_thread(false, false);
    destroy_under_thread(false, true);
    destroy_under_thread(true, false);

    Id id = new_id();
    struct rdma_event_channel *channel = id->channel;
    struct rdma_cm_event *event;
    OK(rdma_resolve_addr(id, NULL, LOOPBACK(1), 0));
    SKIP(id, ADDR_RESOLVED);
    OK(rdma_destroy_id(id));
    rdma_destroy_event_channel(channel);
    FAILS(rdma_get_cm_event(channel, &event), EBADF);
}

int main(int count, char **words)
{
#define RUN(check) if (count == 2 && !strcmp(words[1], #check)) return check(), 0;
    RUN(parameters) RUN(rejects) RUN(mistakes) RUN(migration) RUN(killed_child) RUN(threads)
    RUN(two_families) RUN(destroyed_channel)
    return 2;
}
