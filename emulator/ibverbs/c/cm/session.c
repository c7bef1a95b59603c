/* The state of a process: its socket, and one context and protection domain for each device,
 * which an ID gets with its route. */
#include "ids.h"

#include <time.h>

enum { DEFAULT_PKEY = 0xffff };

struct kv_channel kv_session = {.fd = -1};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t acknowledged = PTHREAD_COND_INITIALIZER;
static __thread int cancel_state;

struct kv_domain {
    struct ibv_pd *pd;
    int users; /* its IDs, its entry in `domains`, and for ever each list of rdma_get_devices */
};

static struct kv_domain *domains[KV_MAX_DEVICES];

void kv_lock(void)
{
    pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &cancel_state);
    pthread_mutex_lock(&lock);
}

void kv_unlock(void)
{
    pthread_mutex_unlock(&lock);
    pthread_setcancelstate(cancel_state, NULL);
}

/* A forked child starts afresh. channel.c has closed its copy of the socket. */
static void forget_parent(void)
{
    pthread_mutex_init(&lock, NULL);
    pthread_cond_init(&acknowledged, NULL);
    memset(domains, 0, sizeof domains);
}

__attribute__((constructor)) static void watch_forks(void)
{
    pthread_atfork(NULL, NULL, forget_parent);
}

void kv_acknowledge(struct kv_id *id)
{
    kv_lock();
    id->unacknowledged--;
    pthread_cond_broadcast(&acknowledged);
    kv_unlock();
}

void kv_await_acknowledgements(struct kv_id *id)
{
    struct timespec limit;

    clock_gettime(CLOCK_REALTIME, &limit);
    limit.tv_sec += KV_PATIENCE_S;
    kv_lock();
    while (id->unacknowledged && pthread_cond_timedwait(&acknowledged, &lock, &limit) != ETIMEDOUT)
        ;
    if (id->unacknowledged)
        EXPLAIN_WAIT("a call waits for the acknowledgement of %u events; %s first",
                     id->unacknowledged,
                     id->is_synchronous ? "accept or destroy each ID from rdma_get_request"
                                        : "pass each event to rdma_ack_cm_event");
    while (id->unacknowledged)
        pthread_cond_wait(&acknowledged, &lock);
    kv_unlock();
}

int kv_open_session(void)
{
    int error = 0;

    kv_lock();
    if (kv_session.fd < 0)
        error = kv_connect(&kv_session) ?: KV_ASK(&kv_session, NULL, "open_cm");
    if (error)
        kv_disconnect(&kv_session);
    kv_unlock();
    return error;
}

/* In our libibverbs. */
struct ibv_pd *kvlane_alloc_default_pd(struct ibv_context *context);
bool kvlane_is_dead(struct ibv_context *context);

static struct ibv_pd *open_domain(int index)
{
    struct ibv_device **devices = ibv_get_device_list(NULL), **device = devices;

    if (!devices)
        return NULL;
    while (*device && ibv_get_device_index(*device) != index)
        device++;
    struct ibv_context *context = *device ? ibv_open_device(*device) : kv_null(ENODEV);
    struct ibv_pd *pd = context ? kvlane_alloc_default_pd(context) : NULL;
    int error = errno;

    if (context && !pd)
        ibv_close_device(context);
    ibv_free_device_list(devices);
    return pd ?: kv_null(error);
}

static struct kv_domain *new_domain(int index)
{
    struct kv_domain *domain = malloc(sizeof *domain);

    if (domain && (*domain = (struct kv_domain){open_domain(index), 1}).pd)
        return domain;
    free(domain);
    return NULL;
}

/* Like librdmacm, close a context that Linux has taken away once nothing has it. */
static void release(struct kv_domain *domain)
{
    if (--domain->users)
        return;
    if (ibv_query_device(domain->pd->context, &(struct ibv_device_attr){0}) == EIO) {
        ibv_close_device(domain->pd->context);
        free(domain->pd);
    }
    free(domain);
}

/* Return a device's domain, and count one more user of it. */
static struct kv_domain *take_domain(int index)
{
    kv_lock();
    if (domains[index] && kvlane_is_dead(domains[index]->pd->context)) {
        release(domains[index]);
        domains[index] = NULL;
    }
    struct kv_domain *domain = domains[index] = domains[index] ?: new_domain(index);
    if (domain)
        domain->users++;
    kv_unlock();
    return domain;
}

static int use_device(struct rdma_cm_id *id, int index)
{
    struct kv_domain *domain = kv_id_of(id)->domain = take_domain(index);

    if (!domain)
        return errno;
    id->verbs = domain->pd->context;
    id->pd = domain->pd;
    id->port_num = 1;
    return 0;
}

void kv_leave_device(struct kv_id *id)
{
    kv_lock();
    if (id->domain)
        release(id->domain);
    kv_unlock();
}

static void get_address(struct sockaddr_storage *to, const struct kv_address *from)
{
    struct sockaddr_in *v4 = (void *)to;
    struct sockaddr_in6 *v6 = (void *)to;

    if (!from->ip_version)
        return;
    to->ss_family = from->ip_version == 4 ? AF_INET : AF_INET6;
    v4->sin_port = htons(from->port);
    if (from->ip_version == 4)
        memcpy(&v4->sin_addr, from->ip, sizeof v4->sin_addr);
    else
        memcpy(&v6->sin6_addr, from->ip, sizeof v6->sin6_addr);
}

int kv_take_route(struct rdma_cm_id *id, const struct kv_route *route)
{
    struct rdma_ib_addr gids = {route->local_gid, route->remote_gid, DEFAULT_PKEY};

    get_address(&id->route.addr.src_storage, &route->local);
    get_address(&id->route.addr.dst_storage, &route->remote);
    id->route.addr.addr.ibaddr = gids;
    kv_id_of(id)->path = (struct ibv_sa_path_rec){
        .dgid = gids.dgid, .sgid = gids.sgid, .pkey = gids.pkey, .mtu = route->mtu};
    return id->verbs || route->device < 0 ? 0 : use_device(id, route->device);
}

struct ibv_context **rdma_get_devices(int *count)
{
    struct ibv_context **contexts = calloc(KV_MAX_DEVICES + 1, sizeof(void *));
    struct ibv_device **devices = ibv_get_device_list(NULL);
    struct kv_domain *domain;
    int found = 0;

    while (contexts && devices && devices[found] &&
           (domain = take_domain(ibv_get_device_index(devices[found]))))
        contexts[found++] = domain->pd->context;
    ibv_free_device_list(devices);
    if (count)
        *count = found;
    if (found)
        return contexts;
    free(contexts);
    return NULL;
}

void rdma_free_devices(struct ibv_context **contexts) { free(contexts); }
