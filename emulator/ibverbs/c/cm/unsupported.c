/* Functions that must exist for programs to load, and that fail with EOPNOTSUPP. */
#include "channel.h"

/* A long serves callers that expect an int, an ssize_t or an off_t. */
#define FAILS(name, feature) long name(void) { return kv_minus_one(LACKS(#name, feature)); }
#define ECE(name) FAILS(name, "enhanced connection establishment")
#define MULTICAST(name) FAILS(name, "multicast groups; send to each peer")
#define LOOKUP(name) FAILS(name, "lookup of services; use rdma_getaddrinfo")
#define RSOCKET(name) FAILS(name, "rsockets; use sockets, or verbs")

ECE(rdma_get_remote_ece) ECE(rdma_reject_ece) ECE(rdma_set_local_ece)
MULTICAST(rdma_join_multicast) MULTICAST(rdma_join_multicast_ex) MULTICAST(rdma_leave_multicast)
LOOKUP(rdma_query_addrinfo) LOOKUP(rdma_resolve_addrinfo)
FAILS(rdma_write_cm_event, "events of a program's own")

RSOCKET(raccept) RSOCKET(rbind) RSOCKET(rclose) RSOCKET(rconnect) RSOCKET(repoll_create)
RSOCKET(repoll_ctl) RSOCKET(repoll_wait) RSOCKET(rfcntl) RSOCKET(rgetpeername) RSOCKET(rgetsockname)
RSOCKET(rgetsockopt) RSOCKET(riomap) RSOCKET(riounmap) RSOCKET(riowrite) RSOCKET(rlisten)
RSOCKET(rpoll) RSOCKET(rread) RSOCKET(rreadv) RSOCKET(rrecv) RSOCKET(rrecvfrom) RSOCKET(rrecvmsg)
RSOCKET(rselect) RSOCKET(rsend) RSOCKET(rsendmsg) RSOCKET(rsendto) RSOCKET(rsetsockopt)
RSOCKET(rshutdown) RSOCKET(rsocket) RSOCKET(rwrite) RSOCKET(rwritev)
