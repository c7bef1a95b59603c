/* The library's objects. Each holds the struct that the program sees. */
#pragma once

#include <endian.h>
#include <infiniband/verbs.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#include "channel.h"
#include "mlx5/interface.h"

#pragma GCC visibility push(hidden)

#define LOAD(word) __atomic_load_n(&(word), __ATOMIC_ACQUIRE)
#define STORE(word, value) __atomic_store_n(&(word), value, __ATOMIC_RELEASE)
#define FULL_FENCE() __atomic_thread_fence(__ATOMIC_SEQ_CST)
#define PORT 1
#define KV_NOT_READY "the queue pair is not ready; move it to RTS first"

struct kv_device {
    struct ibv_device public;
    int index;
    uint64_t guid;
};

struct kv_context {
    struct verbs_context verbs;
    struct kv_channel channel;
    struct kv_context_page *page;
    struct kv_device_page *device;
    int page_fd, doorbell_fd;
    enum ibv_mtu mtu;
    int gid_table_length;
    unsigned gid_rows_in_reach; /* the later rows are always empty */
    bool is_strict; /* see DeviceProfile */
    uint16_t lid;   /* 0 on Ethernet */
    bool has_engines, wraps_keys;
    struct ibv_device_attr attributes;

    pthread_mutex_t ring_lock;
    int64_t rung_nap; /* the server's last sleep that this context has ended */
    int64_t last_queue, last_posted, last_bytes; /* the latest send, for the naps of pollers */
    struct ibv_cq *last_cq;
    struct kv_traces traces;

    bool sanitizes;
    bool has_other_addresses; /* a region's requests do not name its bytes by their addresses */
    pid_t pid;
    pthread_t holder; /* the last thread whose sends the server may hold */
    bool is_new_line; /* the last send is among the first of its source line */
    bool may_release; /* a send was posted or polled since its last order */
    uint32_t piece[8192]; /* of a payload, for its checksum */
    pthread_mutex_t loans_lock;
    bool awaits_server; /* the present post returns once the server has taken it */
    uint8_t *mkeys;     /* above 0 at the index of each mkey */

    struct kv_channel bounce;
    pthread_t bounce_thread;

    /* Events name their objects by index. The tables have memory of their own, because the C
     * library unmaps a large block, and pyverbs calls verbs on a context that it has freed. */
    pthread_mutex_t tables_lock;
    struct kv_cq **cqs;
    struct ibv_qp **qps;
    struct ibv_srq **srqs;
    struct kv_mapping *mappings; /* those of dma-bufs */
};

struct kv_comp_channel {
    struct ibv_comp_channel public;
    int64_t handle;
};

struct kv_cq {
    union {
        struct ibv_cq public;
        struct ibv_cq_ex extended;
    };
    pthread_mutex_t lock; /* recursive, since a queue pair may name one queue twice */
    pthread_mutex_t poll_lock; /* from ibv_start_poll to ibv_end_poll; it is taken first */
    struct kv_cq_page *page;
    int64_t number;
    struct kv_cqe current; /* the completion that ibv_wc_read_* describe */
};

struct kv_work_queue {
    int64_t number, posted, depth;
    int max_sge;
    bool waits_for_polls; /* its requests leave when they are `polled`, not when they are done */
    int64_t polled;
    int64_t signaled; /* the position after its last signaled request */
    bool was_full, was_stuck;
    struct kv_loan *loans, *last_loan; /* these and the next field belong to loans.c */
    int64_t reported;
    bool is_open; /* its queue pair has been in INIT for receives, or RTS for sends, since RESET */
};

struct kv_large_send {
    int64_t nbytes, opcode, posted_ns;
    int64_t end; /* its queue's `posted` after it */
    bool is_signaled;
};

struct kv_mlx5_qp {
    struct dv_qp_ex builders;
    bool configures;
    struct kv_mkey *mkey; /* this and the next two describe the batch's last configuration */
    int missing_setters, entries;
};

struct kv_qp {
    union {
        struct ibv_qp public;
        struct ibv_qp_ex extended;
    };
    struct kv_work_queue sends, receives;
    struct ibv_qp_cap cap;
    int signals_all;
    uint64_t opcodes; /* bit mask of the permitted operations */
    struct kv_large_send large; /* the last one */

    /* Requests between ibv_wr_start and ibv_wr_complete; NULL without that interface. */
    struct kv_submission *batch;
    pthread_mutex_t batch_lock;
    int64_t batch_count;
    int batch_error;
    int slot_inline_bytes; /* the room in a card's slot, which may exceed that in `cap` */
    struct kv_mlx5_qp mlx5;
};

struct kv_srq {
    struct ibv_srq public;
    struct kv_work_queue receives;
};

struct kv_mr {
    struct ibv_mr public;
    unsigned access;
    uint64_t iova;
    bool is_pinned; /* false with on-demand paging */
    struct kv_mapping *mapping; /* NULL unless it is a dma-buf */
    uint64_t serial; /* this and the next fields belong to pinning.c */
    struct kv_mr *next, **link;
    void *kept_block;
    size_t kept_bytes;
};

struct kv_ah {
    struct ibv_ah public;
    struct ibv_global_route route;
    int64_t local_hi, local_lo, udp_port;
};

static inline struct kv_context *kv_context_of(struct ibv_context *public)
{
    return (struct kv_context *)((char *)public - offsetof(struct kv_context, verbs.context));
}

static inline struct kv_qp *kv_qp_of(struct dv_qp_ex *builders)
{
    return (struct kv_qp *)((char *)builders - offsetof(struct kv_qp, mlx5.builders));
}

static inline size_t kv_index_of(uint32_t key) { return (key >> 8) % KV_MAX_MRS; }

/* An element with such a key names no address of the program. */
static inline bool kv_is_mkey(struct kv_context *context, uint32_t key)
{
    return LOAD(context->mkeys[kv_index_of(key)]);
}

#define ASK(context, ...) KV_ASK(&kv_context_of(context)->channel, __VA_ARGS__)

/* Return an errno if the context is inherited by fork or has failed, else 0. */
static inline int kv_context_error(struct kv_context *context)
{
    if (context->channel.fd < 0)
        return REFUSE("a verb", EBADF, KV_INHERITED);
    return LOAD(context->page->failed) == KV_CONTEXT_FAILED ? EIO : 0;
}

/* Ask for a destruction, which the program may allow to succeed on a removed device. */
#define DESTROY(context, ...) kv_destruction_error(context, ASK(context, NULL, __VA_ARGS__))

static inline bool kv_carries_payload(int64_t opcode)
{
    return opcode <= IBV_WR_SEND_WITH_IMM || opcode == IBV_WR_SEND_WITH_INV;
}

/* Count a call of the data path while the plan has a fault for its verb. Return an errno or 0.
 * `ahead` counts the sends before this one that are not in the ring yet. */
static inline int kv_admit(struct kv_context *context, int verb, int64_t qp, int64_t ahead)
{
    int64_t due = LOAD(context->device->due[verb]);

    if (!due)
        return 0;
    int64_t number = __atomic_add_fetch(&context->device->calls[verb], 1, __ATOMIC_RELAXED);
    return number < due ? 0
                        : KV_ASK(&context->channel, NULL, "reach_call", verb, number, qp, ahead);
}

static inline void *kv_map(int fd, size_t nbytes)
{
    void *memory = mmap(NULL, nbytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    return memory == MAP_FAILED ? NULL : memory;
}

/* Copy memory of this process that may not exist; return whether it does. */
static inline bool kv_peek(struct kv_context *context, void *target, uintptr_t source,
                           size_t nbytes)
{
    struct iovec here = {target, nbytes}, there = {(void *)source, nbytes};
    int errno_before = errno;
    bool is_read = syscall(SYS_process_vm_readv, context->pid, &here, 1L, &there, 1L, 0L) ==
                   (long)nbytes;

    errno = errno_before;
    return is_read;
}

/* Free an object that could not be created, and return NULL. */
static inline void *kv_discard(void *object, int error)
{
    free(object);
    return kv_null(error);
}

/* Free an object unless its destruction was refused. */
static inline int kv_free_unless(int error, void *object)
{
    if (!error)
        free(object);
    return error;
}

/* Set an entry of a table of the context. */
#define ENTER(context, entry, object)                                                              \
    do {                                                                                           \
        pthread_mutex_lock(&kv_context_of(context)->tables_lock);                                  \
        kv_context_of(context)->entry = object;                                                    \
        pthread_mutex_unlock(&kv_context_of(context)->tables_lock);                                \
    } while (0)

/* Clear an entry, unless another thread's new object has taken it meanwhile. */
#define LEAVE(context, entry, object)                                                              \
    do {                                                                                           \
        pthread_mutex_lock(&kv_context_of(context)->tables_lock);                                  \
        if (kv_context_of(context)->entry == object)                                               \
            kv_context_of(context)->entry = NULL;                                                  \
        pthread_mutex_unlock(&kv_context_of(context)->tables_lock);                                \
    } while (0)

/* An object's counter falls with each reported event, and rises with each acknowledgement. The
 * object's destruction waits for the balance, so that no event points to freed memory. On a
 * removed device it does not wait, as in libibverbs. */
#define COUNT_EVENTS(object, counter, change)                                                      \
    do {                                                                                           \
        pthread_mutex_lock(&(object)->mutex);                                                      \
        (object)->counter += change;                                                               \
        pthread_cond_broadcast(&(object)->cond);                                                   \
        pthread_mutex_unlock(&(object)->mutex);                                                    \
    } while (0)

#define AWAIT_ACKNOWLEDGEMENTS(object, counter)                                                    \
    kv_await_acknowledgements((object)->context, &(object)->mutex, &(object)->cond,                \
                              &(object)->counter)

static inline bool kv_fetches(int64_t opcode)
{
    return opcode >= IBV_WR_RDMA_READ && opcode <= IBV_WR_ATOMIC_FETCH_AND_ADD;
}

/* Each file adds its functions to a new context. */
void kv_add_queries(struct verbs_context *verbs);
void kv_add_windows(struct verbs_context *verbs);
void kv_add_cqs(struct verbs_context *verbs);
void kv_add_qps(struct verbs_context *verbs);
void kv_add_posting(struct verbs_context *verbs);
void kv_add_absent(struct verbs_context *verbs);

/* bounce.c */
int kv_start_bouncing(struct kv_context *context, int fd);
void kv_stop_bouncing(struct kv_context *context);
/* dma_buffers.c */
void kv_unmap_dma_buffer(struct kv_mr *mr);
void kv_unmap_dma_buffers(struct kv_context *context);
/* large_sends.c */
void kv_note_send(struct kv_qp *qp, const struct kv_wqe *work);
void kv_note_end_of_post(void);
void kv_note_completion(void);
void kv_put_large_send(int64_t *words, struct kv_qp *qp);
/* strict.c */
int kv_check_as_mlx5(struct kv_qp *qp, const struct ibv_send_wr *wr);
void kv_spoil_unset_fields(struct kv_cqe *cqe);
int kv_removal_error(struct ibv_context *context);
void kv_read_variables(void);
int kv_destruction_error(struct ibv_context *context, int error);
/* acknowledgements.c. `kv_enter` takes a lock that a program holds between two of its calls. */
void kv_enter(pthread_mutex_t *section, const char *start, const char *end);
#define ENTER_BATCH(qp)                                                                            \
    kv_enter(&(qp)->batch_lock, "ibv_wr_start", "ibv_wr_complete or ibv_wr_abort")
void kv_await_acknowledgements(struct ibv_context *context, pthread_mutex_t *mutex,
                               pthread_cond_t *changed, const uint32_t *balance);
/* loans.c */
bool kv_has_asan(void);
void kv_lend_send(struct kv_context *context, struct kv_qp *qp, struct kv_wqe *work);
void kv_lend_receive(struct kv_context *context, struct kv_work_queue *queue, struct kv_rqe *work);
void kv_end_polled_loans(struct kv_context *context, struct kv_qp *qp, const struct kv_cqe *cqe);
void kv_end_all_loans(struct kv_context *context, struct kv_work_queue *queue);
void kv_end_loans_of_qp(struct kv_qp *qp);
void kv_end_loans_of_context(struct kv_context *context);
/* paths.c */
void kv_put_path(int64_t *words, const struct ibv_ah_attr *path);
void kv_get_path(struct ibv_ah_attr *path, const int64_t *words);
void kv_get_gid(union ibv_gid *gid, const int64_t *halves);
/* pinning.c */
void kv_pin(struct kv_mr *mr);
void kv_unpin(struct kv_mr *mr);
void kv_unpin_all(struct kv_context *context);
/* polling.c */
int kv_poll_cq(struct ibv_cq *cq, int wanted, struct ibv_wc *out);
void kv_extend_cq(struct ibv_cq_ex *cq);
/* posting.c */
int kv_put_operation(struct kv_wqe *work, struct kv_qp *qp, const struct ibv_send_wr *wr);
int kv_put_destination(struct kv_wqe *work, struct ibv_ah *ah, uint32_t qpn, uint32_t qkey);
int kv_put_elements(struct kv_wqe *work, struct kv_qp *qp, const struct ibv_sge *list, size_t n);
int kv_add_inline(struct kv_submission *entry, struct kv_qp *qp, const void *data, size_t nbytes);
int kv_post_batch(struct kv_qp *qp);
/* Pass an order to the sanitizer; return the position of the ring after it, or 0. */
int64_t kv_order(struct kv_context *context, int order);
/* Wait until the server has taken the ring's entries before a position. */
void kv_await_server(struct kv_context *context, int64_t end);
/* queue_pairs.c. `more_operations` has the bits of the vendor's opcodes, which widen the slots. */
struct kv_qp *kv_create_qp_ex(struct ibv_qp_init_attr_ex *init, int64_t more_operations);
/* resting.c. `kv_rest` counts an empty poll; it returns ENOENT, or EIO if the server is gone. */
int kv_rest(struct kv_cq *cq);
void kv_note_work(void);
/* sanitized_sends.c */
void kv_sanitize_send(struct kv_context *context, struct kv_qp *qp, struct kv_wqe *work);
/* sanitized_polls.c */
void kv_release_holds(struct kv_context *context);
void kv_await_payload(struct kv_context *context);
/* batches.c */
void kv_extend_qp(struct ibv_qp_ex *qp);
void kv_note_error(struct kv_qp *qp, int error);
struct kv_submission *kv_last_request(struct kv_qp *qp);
/* Begin the configuration of no mkey, which is a no-op. */
void kv_add_configuration(struct kv_qp *qp);
/* mlx5/configuring.c */
void kv_add_mlx5_builders(struct dv_qp_ex *builders);

#pragma GCC visibility pop
