/* A libibverbs whose NIC costs nothing, for an agent and a host in one process.
 *
 * Requests complete as they are posted. While a feed runs, READs and WRITEs move no byte, and each
 * response brings the agent its next command: a copy of the host's last one, with other keys. */
#include <errno.h>
#include <infiniband/verbs.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <unistd.h>

enum { MOST_QPS = 256, CAPSULE_BYTES = 1 << 16, KEY_WORDS = 4 };
/* Offsets in capsules, as in docs/internals/protocol.md. */
enum { OPCODE_AT = 5, STATUS_AT = 6, ID_AT = 8, KEY_COUNT_AT = 14, LENGTH_AT = 24 };
enum { DESCRIPTOR_COUNT_AT = 28, RESULT_AT = 28, KEYS_AT = 64 };
enum { RETRIEVE = 0x02, MATCH = 0x81 };

/* With this, large READs and WRITEs move no byte outside a feed either. */
int null_skips_blocks;

struct null_cq {
    struct ibv_cq public;
    int is_armed;
    uint64_t head, tail;
    struct ibv_wc ring[];
};

struct null_qp {
    struct ibv_qp public;
    uint32_t peer, depth;
    uint64_t head, tail;
    struct { uint64_t wr_id, address; } receives[];
};

/* Python reads and writes this; instruments.py has the same fields. */
struct {
    int64_t first_key, key_span; /* the keys are numbered, and repeat after key_span */
    int64_t depth, most;         /* commands in flight, and in all */
    int64_t fed, answered, failed;
    int64_t matches;             /* each command follows the response to a MATCH of its keys */
    int64_t reread_every;        /* if not 0, a RETRIEVE follows one in so many STOREs */
    int64_t reread_lag;          /* its keys are so many commands older */
    int64_t reread_keys;         /* the keys that those RETRIEVEs have found */
} null_feed;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct ibv_device device = {.name = "null0"};
static struct null_qp *qps[MOST_QPS];
static uint32_t qp_count, key_count, fed_qp, command_bytes;
static uint8_t command[CAPSULE_BYTES] __attribute__((aligned(8)));

static void complete(struct ibv_cq *public, struct ibv_wc completion)
{
    struct null_cq *cq = (struct null_cq *)public;

    cq->ring[cq->tail % public->cqe] = completion;
    __atomic_store_n(&cq->tail, cq->tail + 1, __ATOMIC_RELEASE);
    if (cq->is_armed)
        eventfd_write(public->channel->fd, 1);
    cq->is_armed = 0;
}

/* Return false if the queue pair is gone or has no receive. */
static int deliver(struct null_qp *qp, const void *message, uint32_t nbytes)
{
    if (!qp || qp->head == qp->tail)
        return 0;
    uint64_t row = qp->head++ % qp->depth;
    memcpy((void *)qp->receives[row].address, message, nbytes);
    complete(qp->public.recv_cq, (struct ibv_wc){.wr_id = qp->receives[row].wr_id,
                                                 .opcode = IBV_WC_RECV,
                                                 .byte_len = nbytes,
                                                 .qp_num = qp->public.qp_num});
    return 1;
}

static uint64_t scrambled(uint64_t word)
{
    word = (word ^ word >> 31) * 0x9e3779b97f4a7c15;
    return word ^ word >> 29;
}

/* Deliver a command with this number, and with the keys of `lag` commands ago. */
static int feed(uint32_t number, uint8_t opcode, int64_t lag)
{
    int is_match = opcode == MATCH;
    static uint8_t capsule[CAPSULE_BYTES] __attribute__((aligned(8)));
    uint16_t count = *(uint16_t *)(command + KEY_COUNT_AT);
    uint64_t *words = (uint64_t *)(capsule + KEYS_AT);
    uint32_t nbytes = is_match ? KEYS_AT + count * KEY_WORDS * sizeof *words : command_bytes;

    memcpy(capsule, command, nbytes);
    *(uint32_t *)(capsule + ID_AT) = number;
    for (int key = 0; key < count; key++) {
        uint64_t word = null_feed.first_key + ((number - lag) * count + key) % null_feed.key_span;
        for (int index = 0; index < KEY_WORDS; index++)
            words[key * KEY_WORDS + index] = word = scrambled(word + 1);
    }
    capsule[OPCODE_AT] = opcode;
    if (is_match) {
        *(uint32_t *)(capsule + LENGTH_AT) = nbytes;
        *(uint16_t *)(capsule + DESCRIPTOR_COUNT_AT) = 0;
    }
    return deliver(qps[fed_qp], capsule, nbytes);
}

static void top_up(void)
{
    while (null_feed.fed < null_feed.most && null_feed.fed - null_feed.answered < null_feed.depth) {
        if (!feed(null_feed.fed, null_feed.matches ? MATCH : command[OPCODE_AT], 0))
            return;
        null_feed.fed++;
    }
}

/* Feed so many commands in all. A number below those that were fed ends the feed. */
void null_feed_up_to(int64_t most)
{
    pthread_mutex_lock(&lock);
    null_feed.most = most;
    top_up();
    pthread_mutex_unlock(&lock);
}

static int is_reread_due(uint32_t number)
{
    return null_feed.reread_every && number >= null_feed.reread_lag &&
           number % null_feed.reread_every == 0;
}

static void take_response(const uint8_t *response)
{
    uint32_t sound_keys = *(uint32_t *)(response + RESULT_AT);
    uint32_t number = *(uint32_t *)(response + ID_AT);
    int is_reread = null_feed.reread_every && response[OPCODE_AT] == RETRIEVE;
    int is_whole = sound_keys == *(uint16_t *)(command + KEY_COUNT_AT);

    /* A reread may miss, since a full tier evicts. */
    null_feed.failed += *(uint16_t *)(response + STATUS_AT) || !(is_whole || is_reread);
    if (is_reread) {
        null_feed.reread_keys += sound_keys;
    } else if (response[OPCODE_AT] == MATCH) {
        if (feed(number, command[OPCODE_AT], 0))
            return;
        null_feed.failed++;
    } else if (is_reread_due(number)) {
        if (feed(number, RETRIEVE, null_feed.reread_lag))
            return;
        null_feed.failed++;
    }
    null_feed.answered++;
    top_up();
}

static enum ibv_wc_status execute(struct null_qp *qp, const struct ibv_send_wr *request)
{
    void *local = (void *)request->sg_list->addr, *remote = (void *)request->wr.rdma.remote_addr;
    uint32_t nbytes = request->sg_list->length;

    if (null_feed.fed > null_feed.answered) {
        if (request->opcode == IBV_WR_SEND)
            take_response(local);
    } else if (request->opcode == IBV_WR_RDMA_READ) {
        memmove(local, remote, null_skips_blocks && nbytes >= CAPSULE_BYTES ? 0 : nbytes);
    } else if (request->opcode == IBV_WR_RDMA_WRITE) {
        memmove(remote, local, null_skips_blocks && nbytes >= CAPSULE_BYTES ? 0 : nbytes);
    } else {
        if (nbytes <= CAPSULE_BYTES && !memcmp(local, "KVLC", 4)) {
            memcpy(command, local, command_bytes = nbytes);
            fed_qp = qp->peer;
        }
        if (!deliver(qps[qp->peer], local, nbytes))
            return IBV_WC_RNR_RETRY_EXC_ERR;
    }
    return IBV_WC_SUCCESS;
}

static int post_send(struct ibv_qp *qp, struct ibv_send_wr *request, struct ibv_send_wr **refused)
{
    pthread_mutex_lock(&lock);
    for (; request; request = request->next) {
        struct ibv_wc completion = {.wr_id = request->wr_id, .qp_num = qp->qp_num};
        completion.status = execute((struct null_qp *)qp, request);
        completion.opcode = request->opcode == IBV_WR_SEND        ? IBV_WC_SEND
                            : request->opcode == IBV_WR_RDMA_READ ? IBV_WC_RDMA_READ
                                                                  : IBV_WC_RDMA_WRITE;
        if (completion.status || request->send_flags & IBV_SEND_SIGNALED)
            complete(qp->send_cq, completion);
    }
    pthread_mutex_unlock(&lock);
    return 0;
}

static int post_recv(struct ibv_qp *public, struct ibv_recv_wr *request, struct ibv_recv_wr **refused)
{
    struct null_qp *qp = (struct null_qp *)public;

    pthread_mutex_lock(&lock);
    for (; request; request = request->next) {
        uint64_t row = qp->tail++ % qp->depth;
        qp->receives[row].wr_id = request->wr_id;
        qp->receives[row].address = request->sg_list->addr;
    }
    top_up();
    pthread_mutex_unlock(&lock);
    return 0;
}

static int poll_cq(struct ibv_cq *public, int most, struct ibv_wc *out)
{
    struct null_cq *cq = (struct null_cq *)public;
    int count = 0;

    while (count < most && cq->head < __atomic_load_n(&cq->tail, __ATOMIC_ACQUIRE))
        out[count++] = cq->ring[cq->head++ % public->cqe];
    return count;
}

static int req_notify_cq(struct ibv_cq *cq, int solicited_only)
{
    pthread_mutex_lock(&lock);
    ((struct null_cq *)cq)->is_armed = 1;
    pthread_mutex_unlock(&lock);
    return 0;
}

int ibv_get_cq_event(struct ibv_comp_channel *channel, struct ibv_cq **cq, void **cq_context)
{
    eventfd_t count;

    return eventfd_read(channel->fd, &count);
}

/* Set-up. The process is short-lived, so nothing is freed. */

#define COPY_OF(kind, ...) memcpy(malloc(sizeof(kind)), &(kind){__VA_ARGS__}, sizeof(kind))

struct ibv_device **ibv_get_device_list(int *count)
{
    static struct ibv_device *list[] = {&device, NULL};

    *count = 1;
    return list;
}

struct ibv_context *ibv_open_device(struct ibv_device *opened)
{
    struct ibv_context_ops ops = {
        .poll_cq = poll_cq, .req_notify_cq = req_notify_cq,
        .post_send = post_send, .post_recv = post_recv};

    return COPY_OF(struct ibv_context, opened, ops, .async_fd = eventfd(0, EFD_CLOEXEC));
}

int ibv_query_device(struct ibv_context *context, struct ibv_device_attr *out)
{
    *out = (struct ibv_device_attr){.max_mr_size = UINT64_MAX, .max_qp_wr = 1 << 15,
                                    .max_cqe = 1 << 22, .max_qp_rd_atom = 16,
                                    .max_qp_init_rd_atom = 16, .phys_port_cnt = 1};
    return 0;
}

int(ibv_query_port)(struct ibv_context *context, uint8_t port, struct _compat_ibv_port_attr *out)
{
    *(struct ibv_port_attr *)out = (struct ibv_port_attr){
        .state = IBV_PORT_ACTIVE, .active_mtu = IBV_MTU_4096, .gid_tbl_len = 1,
        .max_msg_sz = 1 << 30, .link_layer = IBV_LINK_LAYER_ETHERNET};
    return 0;
}

int ibv_query_gid(struct ibv_context *context, uint8_t port, int index, union ibv_gid *gid)
{
    *gid = (union ibv_gid){.raw[15] = 1};
    return 0;
}

int _ibv_query_gid_ex(struct ibv_context *context, uint32_t port, uint32_t index,
                      struct ibv_gid_entry *entry, uint32_t flags, size_t nbytes)
{
    entry->gid_type = IBV_GID_TYPE_ROCE_V2;
    return 0;
}

struct ibv_pd *ibv_alloc_pd(struct ibv_context *context) { return COPY_OF(struct ibv_pd, context); }

struct ibv_mr *ibv_reg_mr_iova2(struct ibv_pd *pd, void *address, size_t nbytes, uint64_t iova,
                                unsigned access)
{
    uint32_t key = __atomic_add_fetch(&key_count, 1, __ATOMIC_RELAXED);

    return COPY_OF(struct ibv_mr, .lkey = key, .rkey = key);
}

struct ibv_comp_channel *ibv_create_comp_channel(struct ibv_context *context)
{
    return COPY_OF(struct ibv_comp_channel, context, eventfd(0, EFD_CLOEXEC));
}

struct ibv_cq *ibv_create_cq(struct ibv_context *context, int depth, void *cq_context,
                             struct ibv_comp_channel *channel, int vector)
{
    struct ibv_cq *cq = calloc(1, sizeof(struct null_cq) + depth * sizeof(struct ibv_wc));

    if (cq)
        *cq = (struct ibv_cq){.context = context, .channel = channel, .cqe = depth};
    return cq;
}

struct ibv_qp *ibv_create_qp(struct ibv_pd *pd, struct ibv_qp_init_attr *init)
{
    uint32_t depth = init->cap.max_recv_wr;
    uint32_t number = __atomic_add_fetch(&qp_count, 1, __ATOMIC_RELAXED);
    struct null_qp *qp = number < MOST_QPS ? calloc(1, sizeof *qp + depth * sizeof *qp->receives) : NULL;

    if (!qp) {
        errno = ENOMEM;
        return NULL;
    }
    qp->public = (struct ibv_qp){.context = pd->context, .send_cq = init->send_cq,
                                 .recv_cq = init->recv_cq, .qp_num = number};
    qp->depth = depth;
    return &(qps[number] = qp)->public;
}

int ibv_modify_qp(struct ibv_qp *qp, struct ibv_qp_attr *attributes, int mask)
{
    if (mask & IBV_QP_DEST_QPN)
        ((struct null_qp *)qp)->peer = attributes->dest_qp_num % MOST_QPS;
    qp->state = attributes->qp_state;
    return 0;
}

int ibv_query_qp(struct ibv_qp *qp, struct ibv_qp_attr *out, int mask, struct ibv_qp_init_attr *init)
{
    out->qp_state = qp->state;
    return 0;
}

int ibv_destroy_qp(struct ibv_qp *qp)
{
    pthread_mutex_lock(&lock);
    qps[qp->qp_num] = NULL;
    pthread_mutex_unlock(&lock);
    return 0;
}

int ibv_get_async_event(struct ibv_context *context, struct ibv_async_event *event) { return -1; }
void ibv_ack_async_event(struct ibv_async_event *event) {}
void ibv_ack_cq_events(struct ibv_cq *cq, unsigned count) {}
void ibv_free_device_list(struct ibv_device **list) {}
int ibv_fork_init(void) { return 0; }
int ibv_close_device(struct ibv_context *context) { return 0; }
int ibv_dealloc_pd(struct ibv_pd *pd) { return 0; }
int ibv_dereg_mr(struct ibv_mr *mr) { return 0; }
int ibv_destroy_comp_channel(struct ibv_comp_channel *channel) { return 0; }
int ibv_destroy_cq(struct ibv_cq *cq) { return 0; }
