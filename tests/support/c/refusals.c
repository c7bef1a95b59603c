/* Makes the refused call that the argument names, twice, and exits with 0 if errno is right. */
#include "connected.h"

#include <rdma/rdma_verbs.h>
#include <rdma/rsocket.h>

#define CASE(name, code, has_failed)                                                               \
    if (!strcmp(words[1], #name)) {                                                                \
        for (int i = 0; i < 2; i++)                                                                \
            CHECK((errno = 0, has_failed) && errno == code);                                       \
        return 0;                                                                                  \
    }
#define NEW(type, ...) (&(struct type){__VA_ARGS__})

int main(int count, char **words)
{
    struct end a, b;
    struct rdma_cm_id *id;
    struct ibv_sge many[33] = {{0}};

    open_pair(&a, &b, IBV_QPT_RC);
    CHECK(!rdma_create_id(NULL, &id, NULL, RDMA_PS_TCP));
    CASE(rsockets, EOPNOTSUPP, rsocket(AF_INET, SOCK_STREAM, 0) < 0)
    CASE(join, EOPNOTSUPP, rdma_join_multicast(id, NULL, NULL))
    CASE(attach, EOPNOTSUPP, ibv_attach_mcast(a.qp, NULL, 0))
    CASE(xrc_domain, EOPNOTSUPP, !ibv_open_xrcd(a.context, NEW(ibv_xrcd_init_attr, 0)))
    CASE(xrc_qp, EOPNOTSUPP, !ibv_create_qp(a.pd, NEW(ibv_qp_init_attr, .qp_type = IBV_QPT_XRC_SEND)))
    CASE(device_memory, EOPNOTSUPP, !ibv_alloc_dm(a.context, NEW(ibv_alloc_dm_attr, 8)))
    CASE(implicit, EOPNOTSUPP, !ibv_reg_mr(a.pd, NULL, SIZE_MAX, IBV_ACCESS_ON_DEMAND))
    CASE(unmapped, EFAULT, !ibv_reg_mr(a.pd, (void *)4096, 8, 0))
    CASE(port, EINVAL, ibv_query_port(a.context, 2, NEW(ibv_port_attr, 0)))
    CASE(elements, EINVAL, post(&a, WR(SEND, .sg_list = many, .num_sge = 33), many[0]))
    CASE(long_inline, EINVAL, post(&a, WR(SEND, .send_flags = IBV_SEND_INLINE), part(&a, 0, 600)))
    CASE(opcode, EINVAL, post(&a, WR(TSO), many[0]))
    CASE(inline_limit, EINVAL, !ibv_create_qp(a.pd, NEW(ibv_qp_init_attr, NULL, a.cq, a.cq, NULL,
                                                        {1, 1, 1, 1, 4096 << i}, IBV_QPT_RC)))
    CASE(address, ENODEV, rdma_bind_addr(id, (void *)NEW(sockaddr_in, AF_INET, 0, {htonl(0xc0000201)})))
    CASE(family, EAFNOSUPPORT, rdma_bind_addr(id, NEW(sockaddr, AF_UNIX)))
    CASE(no_queue_pair, EINVAL, rdma_connect(id, NULL))
    CASE(no_connection, EINVAL, rdma_reject(id, NULL, 0))
    CASE(option, EOPNOTSUPP, rdma_set_option(id, RDMA_OPTION_IB, RDMA_OPTION_IB_PATH, many, 8))
    return 2;
}
