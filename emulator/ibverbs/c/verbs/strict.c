/* The answers of rdma-core's mlx5 provider that the strict profile gives in place of its own.
 * They follow mlx5_wq_overflow, set_qp_operational_state and cq.c of that provider. */
#include "objects.h"

enum { SPOILED = 0x55555555 };

/* The provider counts the elements of inline data too, and allows none until RTS. */
int kv_check_as_mlx5(struct kv_qp *qp, const struct ibv_send_wr *wr)
{
    if (!qp->sends.is_open)
        return REFUSE("post_send", ENOMEM, KV_NOT_READY);
    if (wr->num_sge > qp->sends.max_sge)
        return REFUSE("post_send", ENOMEM, "num_sge is %d; raise max_send_sge, which is %d",
                      wr->num_sge, qp->sends.max_sge);
    return 0;
}

/* Overwrite the fields that a card leaves unset; see ibv_poll_cq(3). */
void kv_spoil_unset_fields(struct kv_cqe *cqe)
{
    bool has_failed = cqe->status != IBV_WC_SUCCESS, is_receive = cqe->opcode & IBV_WC_RECV;
    bool has_length = is_receive || cqe->opcode == IBV_WC_RDMA_READ ||
                      cqe->opcode == IBV_WC_COMP_SWAP || cqe->opcode == IBV_WC_FETCH_ADD;

    if (has_failed) {
        cqe->opcode = is_receive ? SPOILED : SPOILED | IBV_WC_RECV; /* that bit misleads too */
        cqe->wc_flags = 0;
    }
    if (has_failed || !has_length)
        cqe->byte_len = SPOILED;
    if (has_failed || !is_receive)
        cqe->src_qp = SPOILED;
    if (!is_receive || !(cqe->wc_flags & (IBV_WC_WITH_IMM | IBV_WC_WITH_INV)))
        cqe->imm = SPOILED;
}

/* EIO once the context's card is reset or removed, else 0. */
int kv_removal_error(struct ibv_context *public)
{
    struct kv_context *context = kv_context_of(public);
    bool is_open = context->is_strict && context->channel.fd >= 0;

    return is_open && LOAD(context->page->failed) == KV_CONTEXT_REMOVED ? (errno = EIO) : 0;
}

static bool is_set(const char *variable) { return strcmp(getenv(variable) ?: "0", "0"); }

static bool allows_destruction;

/* Like libibverbs, read the variables once, with the first list of devices. */
static void read_variables(void)
{
    allows_destruction =
        is_set("RDMAV_ALLOW_DISASSOC_DESTROY") || is_set("MLX4_DEVICE_FATAL_CLEANUP");
}

void kv_read_variables(void)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, read_variables);
}

/* The result of a destroying call whose request gave `error`; see ibv_open_device(3). */
int kv_destruction_error(struct ibv_context *context, int error)
{
    return error == EIO && allows_destruction && kv_removal_error(context) ? 0 : error;
}
