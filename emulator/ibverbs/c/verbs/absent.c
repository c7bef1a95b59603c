/* Operations of a context that fail with EOPNOTSUPP. Without them, verbs.h gives no reason. */
#include "objects.h"

#define XRC "XRC; use RC queue pairs"

#define EACH_CREATOR(DO)                                                                           \
    DO(alloc_dm, "device memory; register memory with ibv_reg_mr")                                 \
    DO(alloc_null_mr, "null regions")                                                              \
    DO(alloc_parent_domain, "parent domains; use the protection domain itself")                    \
    DO(alloc_td, "thread domains")                                                                 \
    DO(create_counters, "flow counters")                                                           \
    DO(create_flow_action_esp, "flows")                                                            \
    DO(create_rwq_ind_table, "receive work queues")                                                \
    DO(create_srq_ex, "XRC or tag matching; use IBV_SRQT_BASIC with a protection domain")          \
    DO(create_wq, "receive work queues")                                                           \
    DO(ibv_create_flow, "flows")                                                                   \
    DO(open_qp, XRC)                                                                               \
    DO(open_xrcd, XRC)

#define EACH_OTHER(DO)                                                                             \
    DO(advise_mr, "on-demand paging")                                                              \
    DO(get_srq_num, XRC)                                                                           \
    DO(modify_cq, "moderation of completions")                                                     \
    DO(modify_qp_rate_limit, "rate limits")

#define NO_OBJECT(name, feature)                                                                   \
    static void *no_##name(void) { return kv_null(LACKS(#name, feature)); }
#define REFUSED(name, feature)                                                                     \
    static int no_##name(void) { return LACKS(#name, feature); }

EACH_CREATOR(NO_OBJECT)
EACH_OTHER(REFUSED)

static int no_post_srq_ops(struct ibv_srq *srq, struct ibv_ops_wr *wr, struct ibv_ops_wr **refused)
{
    *refused = wr;
    return LACKS("post_srq_ops", "tag matching");
}

void kv_add_absent(struct verbs_context *verbs)
{
#define SET(name, feature) verbs->name = (void *)no_##name;
    EACH_CREATOR(SET)
    EACH_OTHER(SET)
    verbs->post_srq_ops = no_post_srq_ops;
}
