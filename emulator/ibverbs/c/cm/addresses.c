/* IP addresses: looking them up, binding and resolving. */
#include <netdb.h>

#include "ids.h"

static int put_address(struct kv_address *to, const struct sockaddr *from)
{
    const struct sockaddr_in *v4 = (const void *)from;
    const struct sockaddr_in6 *v6 = (const void *)from;

    if (!from || from->sa_family == AF_UNSPEC)
        return 0;
    if (from->sa_family == AF_INET)
        memcpy(to->ip, &v4->sin_addr, sizeof v4->sin_addr);
    else if (from->sa_family == AF_INET6)
        memcpy(to->ip, &v6->sin6_addr, sizeof v6->sin6_addr);
    else
        return REFUSE("an address", EAFNOSUPPORT, "its family is %d; use AF_INET or AF_INET6",
                      from->sa_family);
    to->ip_version = from->sa_family == AF_INET ? 4 : 6;
    to->port = ntohs(v4->sin_port); /* both families keep the port at one offset */
    return 0;
}

static int ask_for_route(struct rdma_cm_id *id, const char *name, struct sockaddr *local,
                         struct sockaddr *remote)
{
    struct {
        int64_t id;
        struct kv_address local, remote;
    } request = {.id = (intptr_t)id};
    struct kv_reply reply;

    return put_address(&request.local, local) ?: put_address(&request.remote, remote)
        ?: ASK_STRUCT(&reply, name, request) ?: kv_take_route(id, (void *)reply.words);
}

int rdma_bind_addr(struct rdma_cm_id *id, struct sockaddr *local)
{
    return kv_minus_one(ask_for_route(id, "bind_addr", local, NULL));
}

/* The event is queued by a second request, since its thread may use or destroy the ID at once. */
int rdma_resolve_addr(struct rdma_cm_id *id, struct sockaddr *local, struct sockaddr *remote,
                      int timeout_ms)
{
    int error = ask_for_route(id, "resolve_addr", local, remote);
    return kv_minus_one(error ?: COMPLETED(id, ASK(id, NULL, "report_addr")));
}

int rdma_resolve_route(struct rdma_cm_id *id, int timeout_ms)
{
    return kv_minus_one(COMPLETED(id, ASK(id, NULL, "resolve_route")));
}

int rdma_listen(struct rdma_cm_id *id, int backlog)
{
    struct sockaddr_in any = {.sin_family = AF_INET};

    if (!id->route.addr.src_addr.sa_family && rdma_bind_addr(id, (struct sockaddr *)&any))
        return -1;
    return kv_minus_one(ASK(id, NULL, "listen", backlog));
}

__be16 rdma_get_src_port(struct rdma_cm_id *id) { return id->route.addr.src_sin.sin_port; }
__be16 rdma_get_dst_port(struct rdma_cm_id *id) { return id->route.addr.dst_sin.sin_port; }

/* Fill an address unless it is set. Each has its own memory, since programs replace them. */
static int fill(struct sockaddr **to, socklen_t *to_length, const void *from, socklen_t length)
{
    if (*to || !from || !length)
        return 0;
    if (!(*to = malloc(length)))
        return EAI_MEMORY;
    memcpy(*to, from, *to_length = length);
    return 0;
}

/* IPv4 is preferred, which the sockets of emulated devices use. */
static int look_up(struct rdma_addrinfo *info, const char *node, const char *service)
{
    bool is_passive = info->ai_flags & RAI_PASSIVE;
    struct addrinfo *all, wanted = {.ai_family = info->ai_family, .ai_socktype = SOCK_STREAM};

    wanted.ai_flags = is_passive ? AI_PASSIVE : 0;
    wanted.ai_flags |= info->ai_flags & RAI_NUMERICHOST ? AI_NUMERICHOST : 0;
    int error = getaddrinfo(node, service, &wanted, &all);
    if (error)
        return error;
    struct addrinfo *best = all;
    while (best && best->ai_family != AF_INET)
        best = best->ai_next;
    best = best ?: all;
    info->ai_family = best->ai_family;
    if (is_passive)
        error = fill(&info->ai_src_addr, &info->ai_src_len, best->ai_addr, best->ai_addrlen);
    else
        error = fill(&info->ai_dst_addr, &info->ai_dst_len, best->ai_addr, best->ai_addrlen);
    freeaddrinfo(all);
    return error;
}

int rdma_getaddrinfo(const char *node, const char *service, const struct rdma_addrinfo *hints,
                     struct rdma_addrinfo **result)
{
    static const struct rdma_addrinfo no_hints;

    if (!node && !service && !hints)
        return INVALID("node, service and hints are NULL; pass one");
    hints = hints ?: &no_hints;
    bool is_datagram = hints->ai_qp_type == IBV_QPT_UD || hints->ai_port_space == RDMA_PS_UDP;
    struct rdma_addrinfo *info = calloc(1, sizeof *info);
    if (!info)
        return EAI_MEMORY;
    info->ai_flags = hints->ai_flags;
    info->ai_family = hints->ai_family;
    info->ai_qp_type = hints->ai_qp_type ?: is_datagram ? IBV_QPT_UD : IBV_QPT_RC;
    info->ai_port_space = hints->ai_port_space ?: is_datagram ? RDMA_PS_UDP : RDMA_PS_TCP;
    int error = (node || service ? look_up(info, node, service) : 0)
        ?: fill(&info->ai_src_addr, &info->ai_src_len, hints->ai_src_addr, hints->ai_src_len)
        ?: fill(&info->ai_dst_addr, &info->ai_dst_len, hints->ai_dst_addr, hints->ai_dst_len);
    if (error)
        rdma_freeaddrinfo(info);
    else
        *result = info;
    return error;
}

void rdma_freeaddrinfo(struct rdma_addrinfo *info)
{
    for (struct rdma_addrinfo *next; info; info = next) {
        next = info->ai_next;
        free(info->ai_src_addr);
        free(info->ai_dst_addr);
        free(info);
    }
}
