/* `forgiven NAME` does what soft-RoCE takes and a card does not, and exits with 0 if it is taken. */
#include "connected.h"

#define CASE(word) if (!strcmp(words[1], #word))
#define move(qp, state) CHECK(!ibv_modify_qp(qp, &(struct ibv_qp_attr){state}, IBV_QP_STATE))

int main(int count, char **words)
{
    struct end a, b;

    open_pair(&a, &b, strcmp(words[1], "long_datagram") ? IBV_QPT_RC : IBV_QPT_UD);
    struct ibv_ah_attr path = path_to(&b);
    CASE(more_reads_than_agreed) {
        struct ibv_sge target = part(&a, 0, BYTES / 64);
        struct ibv_send_wr reads[16], *refused;
        move(a.qp, IBV_QPS_SQD); /* so that all READs leave together */
        move(b.qp, IBV_QPS_SQD);
        CHECK(!ibv_modify_qp(b.qp, &(struct ibv_qp_attr){.max_dest_rd_atomic = 1},
                             IBV_QP_MAX_DEST_RD_ATOMIC));
        for (int i = 0; i < 16; i++)
            reads[i] = WR(RDMA_READ, AT(b, 0), .sg_list = &target, .num_sge = 1,
                          .next = i < 15 ? &reads[i + 1] : NULL);
        reads[15].send_flags = IBV_SEND_SIGNALED;
        CHECK(!ibv_post_send(a.qp, reads, &refused));
        move(a.qp, IBV_QPS_RTS);
    }
    CASE(attributes_without_state) {
        struct ibv_qp_attr attr = {.timeout = 18, .ah_attr = path};
        CHECK(!ibv_modify_qp(a.qp, &attr, IBV_QP_TIMEOUT | IBV_QP_AV));
        CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 8)));
    }
    CASE(unset_poll_options)
        return ibv_start_poll((struct ibv_cq_ex *)a.cq, &(struct ibv_poll_cq_attr){~0}) != ENOENT;
    CASE(invalidation_with_old_payload) {
        struct ibv_mw *mw = ibv_alloc_mw(a.pd, IBV_MW_TYPE_2);
        CHECK(!post(&a, WR(LOCAL_INV, .invalidate_rkey = mw->rkey), (struct ibv_sge){8, 8, 0}));
    }
    CASE(long_datagram) {
        struct ibv_send_wr wr = WR(SEND, .wr.ud = {ibv_create_ah(a.pd, &path), b.qp->qp_num, QKEY});
        CHECK(!expect(&b, 0, part(&b, 0, BYTES)));
        CHECK(!post(&a, wr, part(&a, 0, 4097)) && !post(&a, wr, part(&a, 0, 4096)));
        completion(&a, IBV_WC_SUCCESS);
        CHECK(completion(&b, IBV_WC_SUCCESS).byte_len == sizeof(struct ibv_grh) + 4096);
    }
    completion(&a, IBV_WC_SUCCESS);
    return 0;
}
