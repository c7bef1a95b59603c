/* Opening a device through mlx5dv, its capabilities, and its queue pairs. */
#include "engines.h"

enum {
    SCATTER_FLAGS = DV_QP_CREATE_DISABLE_SCATTER_TO_CQE | DV_QP_CREATE_ALLOW_SCATTER_TO_CQE,
    MKEY_OPERATIONS =
        DV_QP_EX_WITH_MR_INTERLEAVED | DV_QP_EX_WITH_MR_LIST | DV_QP_EX_WITH_MKEY_CONFIGURE,
};

bool mlx5dv_is_supported(struct ibv_device *device)
{
    struct kv_channel channel;
    struct kv_reply reply;
    int error = kv_connect(&channel)
                    ?: KV_ASK(&channel, &reply, "has_engines", ibv_get_device_index(device));

    kv_disconnect(&channel);
    return !error && reply.words[0];
}

/* Each context has the engines, because libmlx5 asks for DEVX even without the flag. */
struct ibv_context *mlx5dv_open_device(struct ibv_device *device, struct dv_context_attr *attr)
{
    if (!mlx5dv_is_supported(device))
        return kv_null(KV_NO_ENGINES("mlx5dv_open_device"));
    if (attr && (attr->comp_mask || attr->flags & ~DV_CONTEXT_FLAGS_DEVX))
        return kv_null(REFUSE("mlx5dv_open_device", EINVAL,
                              "flags or comp_mask has unknown bits; pass only the flag for DEVX"));
    return ibv_open_device(device);
}

static struct dv_sig_caps signature_caps(void)
{
    return (struct dv_sig_caps){
        .block_size = (1 << COUNT(((int[]){KV_BLOCK_SIZES}))) - 1,
        .block_prot = 1 << DV_SIG_TYPE_T10DIF | 1 << DV_SIG_TYPE_CRC,
        .t10dif_bg = 1 << DV_SIG_T10DIF_CRC | 1 << DV_SIG_T10DIF_CSUM,
        .crc_type = 1 << DV_SIG_CRC_TYPE_CRC32 | 1 << DV_SIG_CRC_TYPE_CRC32C |
                    1 << DV_SIG_CRC_TYPE_CRC64_XP10};
}

static struct dv_crypto_caps crypto_caps(bool wraps_keys)
{
    return (struct dv_crypto_caps){
        .crypto_engines =
            DV_CRYPTO_ENGINES_CAP_AES_XTS_SINGLE_BLOCK | DV_CRYPTO_ENGINES_CAP_AES_XTS_MULTI_BLOCK,
        .wrapped_import_method = wraps_keys ? DV_CRYPTO_WRAPPED_IMPORT_METHOD_CAP_AES_XTS : 0,
        .log_max_num_deks = __builtin_ctz(KV_MAX_DEKS),
        .flags =
            DV_CRYPTO_CAPS_CRYPTO | (wraps_keys ? DV_CRYPTO_CAPS_WRAPPED_CRYPTO_OPERATIONAL : 0)};
}

int mlx5dv_query_device(struct ibv_context *context, struct dv_context *attr)
{
    if (!kv_context_of(context)->is_strict) /* perftest asks each ConnectX, and needs an answer */
        return KV_NO_ENGINES("mlx5dv_query_device");
    if (!kv_context_of(context)->has_engines)
        attr->comp_mask = 0;
    attr->version = attr->flags = 0;
    attr->comp_mask &= DV_CONTEXT_MASK_SIGNATURE_OFFLOAD | DV_CONTEXT_MASK_CRYPTO_OFFLOAD;
    if (attr->comp_mask & DV_CONTEXT_MASK_SIGNATURE_OFFLOAD)
        attr->sig_caps = signature_caps();
    if (attr->comp_mask & DV_CONTEXT_MASK_CRYPTO_OFFLOAD)
        attr->crypto_caps = crypto_caps(kv_context_of(context)->wraps_keys);
    return 0;
}

static int check_qp(enum ibv_qp_type type, uint64_t given, uint32_t flags, uint64_t operations)
{
    const char *call = "mlx5dv_create_qp";

    if (given & ~(DV_QP_INIT_ATTR_MASK_QP_CREATE_FLAGS | DV_QP_INIT_ATTR_MASK_SEND_OPS_FLAGS))
        return LACKS(call, "dynamic connections (DC); use RC queue pairs");
    if (flags & ~(SCATTER_FLAGS | DV_QP_CREATE_SIG_PIPELINING))
        return LACKS(call, "create_flags but those for SCATTER_TO_CQE and SIG_PIPELINING");
    if ((flags & SCATTER_FLAGS) == SCATTER_FLAGS)
        return REFUSE(call, EINVAL, "SCATTER_TO_CQE is both allowed and disabled; choose one");
    if (operations & ~MKEY_OPERATIONS)
        return LACKS(call, "raw work requests or wr_memcpy; leave them out of send_ops_flags");
    if (operations && type != IBV_QPT_RC)
        return REFUSE(call, EOPNOTSUPP, "QP type %d cannot configure mkeys; use RC", type);
    return 0;
}

struct ibv_qp *mlx5dv_create_qp(struct ibv_context *context, struct ibv_qp_init_attr_ex *init,
                                struct dv_qp_init_attr *attr)
{
    uint64_t given = attr ? attr->comp_mask : 0;
    uint32_t flags = given & DV_QP_INIT_ATTR_MASK_QP_CREATE_FLAGS ? attr->create_flags : 0;
    uint64_t operations = given & DV_QP_INIT_ATTR_MASK_SEND_OPS_FLAGS ? attr->send_ops_flags : 0;
    int error = KV_REQUIRE_ENGINES(context, "mlx5dv_create_qp")
                    ?: check_qp(init->qp_type, given, flags, operations);

    if (error)
        return kv_null(error);
    struct kv_qp *qp = kv_create_qp_ex(init, operations ? 1 << KV_CONFIGURE_MKEY : 0);
    if (!qp)
        return NULL;
    qp->mlx5.configures = operations;
    if (flags & DV_QP_CREATE_SIG_PIPELINING)
        error = ASK(context, NULL, "modify_pipelining", qp->public.handle);
    if (!error)
        return &qp->public;
    ibv_destroy_qp(&qp->public);
    return kv_null(error);
}

/* Return the number of cancelled requests, or an errno below 0. */
int mlx5dv_qp_cancel_posted_send_wrs(struct dv_qp_ex *builders, uint64_t wr_id)
{
    struct ibv_qp *qp = &kv_qp_of(builders)->public;
    struct kv_reply reply;
    int error = KV_REQUIRE_ENGINES(qp->context, "mlx5dv_qp_cancel_posted_send_wrs")
                    ?: ASK(qp->context, &reply, "cancel_sends", qp->handle, wr_id);

    return error ? -error : reply.words[0];
}

/* The real libmlx5 would make a domain without asking the device. */
void *mlx5dv_dr_domain_create(struct ibv_context *context, int type)
{
    (void)context, (void)type;
    return kv_null(LACKS("mlx5dv_dr_domain_create", "flow steering"));
}
