/* `mistakes NAME` makes that mistake twice, and exits with 0 if each completion has its status. */
#include "connected.h"

static struct end a, b;

#define CASE(name, ...)                                                                            \
    if (!strcmp(wanted, #name)) {                                                                  \
        __VA_ARGS__;                                                                               \
        return;                                                                                    \
    }
#define TO(address, rkey) .wr.rdma = {(uintptr_t)(address), rkey}
#define ADD(offset) WR(ATOMIC_FETCH_AND_ADD, .wr.atomic = {(uintptr_t)b.memory + offset, 1, 0, b.mr->rkey})

static void fails(struct ibv_send_wr wr, struct ibv_sge payload, enum ibv_wc_status status)
{
    wr.wr_id = 77;
    CHECK(!post(&a, wr, payload));
    completion(&a, status);
}

static void write_fails(enum ibv_wc_status status)
{
    fails(WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 8), status);
}

static struct ibv_mr *region(struct end *end, struct ibv_pd *pd, int access)
{
    struct ibv_mr *mr = ibv_reg_mr(pd, end->memory, 64, access);

    CHECK(mr);
    return mr;
}

static struct ibv_sge element(struct end *end, uint32_t lkey)
{
    return (struct ibv_sge){(uintptr_t)end->memory, 8, lkey};
}

static struct ibv_qp_attr towards(struct end *peer)
{
    return (struct ibv_qp_attr){.path_mtu = IBV_MTU_4096, .qp_access_flags = REMOTE, .port_num = 1,
                                .dest_qp_num = peer->qp->qp_num, .ah_attr = path_to(peer),
                                .max_rd_atomic = 1, .max_dest_rd_atomic = 1, .min_rnr_timer = 1};
}

/* Connect new queue pairs after a change of `ours` or `theirs`. Without a change, a send waits for
 * ever for its acknowledgement, and not at all for a receive. */
#define RECONNECT(...)                                                                             \
    do {                                                                                           \
        a.qp = new_qp(&a, IBV_QPT_RC);                                                             \
        b.qp = new_qp(&b, IBV_QPT_RC);                                                             \
        struct ibv_qp_attr ours = towards(&b), theirs = towards(&a);                               \
        __VA_ARGS__;                                                                               \
        move_to_rts(a.qp, ours);                                                                   \
        move_to_rts(b.qp, theirs);                                                                 \
    } while (0)

static void open_datagrams(struct ibv_send_wr *wr)
{
    open_pair(&a, &b, IBV_QPT_UD);
    struct ibv_ah_attr path = path_to(&b);
    *wr = WR(SEND, .wr.ud = {ibv_create_ah(a.pd, &path), b.qp->qp_num, QKEY});
}

static void make_remote(const char *wanted)
{
    const enum ibv_wc_status denied = IBV_WC_REM_ACCESS_ERR, invalid = IBV_WC_REM_INV_REQ_ERR;
    const int all = IBV_ACCESS_LOCAL_WRITE | REMOTE;
    struct ibv_sge word = part(&a, 0, 8);

    CASE(wrong_rkey, fails(WR(RDMA_WRITE, TO(b.memory, b.mr->rkey ^ 1)), word, denied))
    CASE(no_region, fails(WR(RDMA_READ, TO(-8, 0)), word, denied))
    CASE(behind, fails(WR(RDMA_WRITE, AT(b, BYTES - 4)), word, denied))
    CASE(before, fails(WR(RDMA_READ, AT(b, -3)), word, denied))
    CASE(atomic_behind, fails(ADD(BYTES), word, denied))
    CASE(no_access, fails(WR(RDMA_WRITE, TO(b.memory, region(&b, b.pd, 0)->rkey)), word, denied))
    CASE(remote_domain, struct ibv_mr *mr = region(&b, ibv_alloc_pd(b.context), all);
         fails(WR(RDMA_READ, TO(b.memory, mr->rkey)), word, denied))
    CASE(unbound, struct ibv_mw *mw = ibv_alloc_mw(b.pd, IBV_MW_TYPE_1);
         fails(WR(RDMA_READ, TO(b.memory, mw->rkey)), word, denied))
    CASE(invalidation, CHECK(!expect(&b, 5, part(&b, 0, 8)));
         fails(WR(SEND_WITH_INV, .invalidate_rkey = b.mr->rkey), word, denied))
    CASE(qp_access, RECONNECT(theirs.qp_access_flags = 0); write_fails(denied))
    CASE(short_receive, CHECK(!expect(&b, 5, part(&b, 0, 4))); fails(WR(SEND), word, invalid))
    CASE(long_send, CHECK(!expect(&b, 5, part(&b, 0, 5000)));
         fails(WR(SEND), part(&a, 0, 20000), invalid))
    CASE(null_receive, CHECK(!expect(&b, 5, (struct ibv_sge){0, 8, 0}));
         fails(WR(SEND), word, IBV_WC_REM_OP_ERR))
    CASE(mtu, RECONNECT(ours.path_mtu = IBV_MTU_1024);
         fails(WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 5000), invalid))
    CASE(no_resources, RECONNECT(theirs.max_dest_rd_atomic = 0);
         fails(WR(RDMA_READ, AT(b, 0)), word, invalid))
    CASE(unaligned, fails(ADD(4), word, invalid))
    CHECK(!"a known name");
}

static void make(const char *wanted)
{
    const enum ibv_wc_status silence = IBV_WC_RETRY_EXC_ERR, local = IBV_WC_LOC_PROT_ERR;
    struct ibv_send_wr wr = WR(RDMA_WRITE, AT(b, 0)), read = WR(RDMA_READ, AT(b, 0));
    struct ibv_sge word = part(&a, 0, 8);

    CASE(none, fails(wr, word, IBV_WC_SUCCESS); close_end(&a); close_end(&b))
    CASE(wrong_lkey, fails(wr, element(&a, 0), local))
    CASE(local_behind, fails(wr, part(&a, BYTES - 2, 8), local))
    CASE(second_element, wr.sg_list = (struct ibv_sge[]){word, part(&a, BYTES, 1)}; wr.num_sge = 2;
         fails(wr, word, local))
    CASE(read_only, fails(read, element(&a, region(&a, a.pd, 0)->lkey), local))
    CASE(local_domain, fails(wr, element(&a, region(&a, ibv_alloc_pd(a.context), 0)->lkey), local))
    CASE(short_atomic, fails(ADD(0), part(&a, 0, 4), IBV_WC_LOC_LEN_ERR))
    CASE(no_reads, RECONNECT(ours.max_rd_atomic = 0); fails(read, word, IBV_WC_LOC_QP_OP_ERR))
    CASE(read_mtu, RECONNECT(theirs.path_mtu = IBV_MTU_1024);
         fails(read, part(&a, 0, 5000), IBV_WC_BAD_RESP_ERR))
    CASE(bind, struct ibv_mw_bind bind = {0, 0, {region(&a, a.pd, 0), (uintptr_t)a.memory, 8, 0}};
         CHECK(!ibv_bind_mw(a.qp, ibv_alloc_mw(a.pd, IBV_MW_TYPE_1), &bind));
         completion(&a, IBV_WC_MW_BIND_ERR))
    CASE(no_receive, RECONNECT(); fails(WR(SEND), word, IBV_WC_RNR_RETRY_EXC_ERR))
    CASE(wrong_qpn, RECONNECT(ours.timeout = 8, ours.dest_qp_num = 999); write_fails(silence))
    CASE(peer_failed, RECONNECT(ours.timeout = 8);
         CHECK(!ibv_modify_qp(b.qp, &(struct ibv_qp_attr){IBV_QPS_ERR}, IBV_QP_STATE));
         write_fails(silence))
    CASE(peers_qpn, RECONNECT(ours.timeout = 8, theirs.dest_qp_num = 999); write_fails(silence))
    CASE(peers_gid, RECONNECT(ours.timeout = 8, theirs.ah_attr.grh.dgid.raw[0] ^= 1);
         write_fails(silence))
    CASE(wrong_psn, RECONNECT(ours.timeout = 8, ours.sq_psn = 500); write_fails(silence))
    CASE(lost, RECONNECT(ours.timeout = 8, ours.retry_cnt = 2); write_fails(silence))
    CASE(long_datagram, open_datagrams(&wr); fails(wr, part(&a, 0, 5000), IBV_WC_LOC_LEN_ERR))
    CASE(datagram_receive, open_datagrams(&wr); CHECK(!expect(&b, 5, part(&b, BYTES - 1, 99)));
         fails(wr, part(&a, 0, 8), IBV_WC_SUCCESS); completion(&b, local))
    CASE(unmapped, struct ibv_async_event event; munmap(a.memory, BYTES); CHECK(!post(&a, wr, word));
         CHECK(!ibv_get_async_event(a.context, &event)))
    CASE(overrun, struct ibv_async_event event; CHECK(!ibv_resize_cq(a.cq, 3));
         for (int i = 0; i < 4; i++) CHECK(!post(&a, wr, word));
         CHECK(!ibv_get_async_event(a.context, &event)))
    make_remote(wanted);
}

/* Connect to another process, whose standard streams are joined to ours. */
static void meet(int is_sender)
{
    struct { union ibv_gid gid; uint32_t qpn; } ours = {path_to(&a).grh.dgid}, theirs;

    ours.qpn = (a.qp = new_qp(&a, IBV_QPT_RC))->qp_num;
    CHECK(write(1, &ours, sizeof ours) > 0 && read(0, &theirs, sizeof theirs) == sizeof theirs);
    struct ibv_qp_attr attr = towards(&a);
    attr.ah_attr.grh.dgid = theirs.gid;
    attr.dest_qp_num = theirs.qpn;
    move_to_rts(a.qp, attr);
    CHECK(is_sender || write(1, "", 1) == 1);
    CHECK(read(0, &theirs, 1) == 1);
    if (is_sender) {
        fails(WR(RDMA_WRITE, TO(0x1000, 0x55)), part(&a, 0, 8), IBV_WC_REM_ACCESS_ERR);
        CHECK(write(1, "", 1) == 1);
    }
}

int main(int count, char **words)
{
    for (int round = 0; round < 2; round++) {
        open_pair(&a, &b, IBV_QPT_RC);
        if (!strcmp(words[1], "sender") || !strcmp(words[1], "target"))
            meet(words[1][0] == 's');
        else
            make(words[1]);
    }
    return 0;
}
