/* Checks of single verbs: `verbs_checks NAME` runs check_NAME, and exits with 0 if it holds. */
#include "connected.h"

#include <dlfcn.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <sys/time.h>
#include <sys/wait.h>

static struct end a, b;
#define OK IBV_WC_SUCCESS
#define REPEAT(times) for (int i = 0; i < (times); i++)

static void send_one(int wr_id, int flags)
{
    CHECK(!expect(&b, wr_id, part(&b, 0, 8)));
    CHECK(!post(&a, WR(SEND, .send_flags = flags), part(&a, 0, 8)));
    completion(&a, OK);
}

/* Move new bytes between the same addresses, so that a stale or stray copy shows. */
static void move_once(int round)
{
    size_t nbytes = 1 + random() % (2 << round % 19), cut = random() % nbytes;
    struct ibv_sge halves[] = {part(&a, 0, cut), part(&a, cut, nbytes - cut)};
    struct ibv_send_wr wr[] = {WR(RDMA_WRITE, AT(b, 1)), WR(RDMA_READ, AT(b, 1)), WR(SEND)};
    int kind = round % 3;

    memset(b.memory, 0xee, nbytes + 2);
    REPEAT((int)nbytes) (kind == 1 ? b.memory + 1 : a.memory)[i] = round + i + i / 251;
    a.memory[nbytes] = 0xdd;
    CHECK(kind != 2 || !expect(&b, 0, part(&b, 1, BYTES - 1)));
    wr[kind].sg_list = halves;
    wr[kind].num_sge = 2;
    CHECK(!post(&a, wr[kind], halves[0]));
    CHECK(kind != 2 || completion(&b, OK).byte_len == nbytes);
    completion(&a, OK);
    CHECK(!memcmp(a.memory, b.memory + 1, nbytes));
    CHECK(a.memory[nbytes] == 0xdd && b.memory[0] == 0xee && b.memory[nbytes + 1] == 0xee);
}

void check_bytes(void) { REPEAT(57) move_once(i); }

void check_inline_and_immediate(void)
{
    char text[65] = "first";
    struct ibv_send_wr wr = WR(SEND_WITH_IMM, .send_flags = IBV_SEND_INLINE, .imm_data = 0x1020304);

    CHECK(post(&a, wr, (struct ibv_sge){(uintptr_t)text, 65, 0}) == EINVAL);
    CHECK(!post(&a, wr, (struct ibv_sge){(uintptr_t)text, 64, 0}));
    strcpy(text, "later");
    CHECK(!expect(&b, UINT64_MAX, part(&b, 0, 64)));
    struct ibv_wc wc = completion(&b, OK);
    CHECK(wc.imm_data == wr.imm_data && wc.wr_id == UINT64_MAX && wc.qp_num == b.qp->qp_num);
    CHECK(!strcmp((char *)b.memory, "first"));
}

static void *add_200_times(void *first)
{
    struct ibv_send_wr wr =
        WR(ATOMIC_FETCH_AND_ADD, .wr.atomic = {(uintptr_t)b.memory, 1, 0, b.mr->rkey});

    REPEAT(200) CHECK(!post(&a, wr, part(&a, 8 * ((intptr_t)first + i), 8)));
    REPEAT(200) completion(&a, OK);
    return NULL;
}

void check_atomics_from_threads(void)
{
    pthread_t threads[3];
    char seen[600] = {0};

    REPEAT(3) pthread_create(&threads[i], NULL, add_200_times, (void *)(intptr_t)(200 * i));
    REPEAT(3) pthread_join(threads[i], NULL);
    REPEAT(600) CHECK(!seen[((uint64_t *)a.memory)[i]]++);
    CHECK(*(uint64_t *)b.memory == 600);
}

/* Bursts of atomics and WRITEs hit a few words of two pages, which the program changes too. */
void check_atomics_among_writes(void)
{
    uint64_t *ours = (uint64_t *)a.memory, *theirs = (uint64_t *)b.memory;
    uint64_t model[1024] = {0}, before[100];

    for (int round = 0; round < 20; round++) {
        theirs[511] = model[511] = random();
        REPEAT(100) {
            int word = 506 + random() % 8, kind = random() % 4;
            uint64_t at = (uintptr_t)&theirs[word], old = model[word], *source = &ours[128 + 2 * i];
            struct ibv_send_wr add = WR(ATOMIC_FETCH_AND_ADD, .wr.atomic = {at, i, 0, b.mr->rkey});
            struct ibv_send_wr swap = WR(ATOMIC_CMP_AND_SWP, .wr.atomic = {at, old, i, b.mr->rkey});

            ours[i] = 0;
            before[i] = kind ? old : 0;
            if (kind) {
                model[word] = kind == 1 ? (uint64_t)i : old + i;
                CHECK(!post(&a, kind == 1 ? swap : add, part(&a, 8 * i, 8)));
            } else {
                source[0] = model[word] = random();
                source[1] = model[word + 1] = random();
                CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 8 * word)), part(&a, 1024 + 16 * i, 16)));
            }
            theirs[0] = ++model[0]; /* no copy may undo this */
        }
        REPEAT(100) completion(&a, OK);
        CHECK(!memcmp(ours, before, sizeof before) && !memcmp(theirs, model, sizeof model));
    }
}

void check_full_queues(void)
{
    REPEAT(DEPTH) CHECK(!expect(&a, i, part(&a, 0, 8)) && !post(&a, WR(SEND), part(&a, 0, 8)));
    CHECK(expect(&a, 0, part(&a, 0, 8)) == ENOMEM && post(&a, WR(SEND), part(&a, 0, 8)) == ENOMEM);
    REPEAT(DEPTH) CHECK(!expect(&b, i, part(&b, 0, 8)));
    REPEAT(2 * DEPTH) { /* each completion makes room for exactly one more request */
        CHECK(completion(&b, OK).wr_id == (uint64_t)i && !expect(&b, DEPTH + i, part(&b, 0, 8)));
        completion(&a, OK);
        CHECK(!post(&a, WR(SEND), part(&a, 0, 8)));
    }
}

void check_batches(void)
{
    struct ibv_qp_ex *qp = ibv_qp_to_qp_ex(a.qp);
    const int counts[] = {DEPTH + 5, 1, 2};

    REPEAT(3) {
        ibv_wr_start(qp);
        for (int n = 0; n < counts[i]; n++) {
            ibv_wr_send(qp);
            ibv_wr_set_inline_data(qp, &"xyzw"[i + n % 2], 1);
        }
        i == 1 ? ibv_wr_abort(qp) : CHECK(ibv_wr_complete(qp) == (i ? 0 : ENOMEM));
    }
    REPEAT(2) CHECK(!expect(&b, 0, part(&b, i, 1)) && completion(&b, OK).byte_len == 1);
    CHECK(!strcmp((char *)b.memory, "zw"));
}

static int take_events(void)
{
    struct ibv_cq *cq;
    void *owner;
    int count = 0;

    ibv_dealloc_pd(ibv_alloc_pd(b.context)); /* the server has now ended its turn */
    for (; poll(&(struct pollfd){b.channel->fd, POLLIN, 0}, 1, 0); count++) {
        CHECK(!ibv_get_cq_event(b.channel, &cq, &owner) && cq == b.cq && owner == &b);
        ibv_ack_cq_events(cq, 1);
    }
    return count;
}

void check_notifications(void)
{
    const struct { int arm, flags, events; } steps[] = {
        {-1, 0, 0}, {0, 0, 1}, {-1, IBV_SEND_SOLICITED, 0}, {1, 0, 0}, {-1, IBV_SEND_SOLICITED, 1}};

    REPEAT(5) {
        CHECK(steps[i].arm < 0 || !ibv_req_notify_cq(b.cq, steps[i].arm));
        CHECK(!ibv_resize_cq(b.cq, 10 + i));
        send_one(i, steps[i].flags);
        CHECK(take_events() == steps[i].events);
    }
    CHECK(ibv_resize_cq(b.cq, 4) == EINVAL);
    REPEAT(5) CHECK(completion(&b, OK).wr_id == (uint64_t)i);
}

void check_many_unread_events(void)
{
    REPEAT(400) { /* more than a socket holds */
        CHECK(!ibv_req_notify_cq(b.cq, 0));
        send_one(i, 0);
        completion(&b, OK);
        ibv_dealloc_pd(ibv_alloc_pd(b.context)); /* the server has now sent the event */
    }
    CHECK(take_events() == 400);
}

static void await_event(struct end *end, enum ibv_event_type type, void *subject)
{
    struct ibv_async_event event;

    CHECK(!ibv_get_async_event(end->context, &event));
    CHECK(event.event_type == type && (void *)event.element.qp == subject);
    ibv_ack_async_event(&event);
}

void check_largest_completion_queue(void)
{
    struct ibv_device_attr device;

    CHECK(!ibv_query_device(b.context, &device) && device.max_cqe >= 262144);
    send_one(1, 0);
    CHECK(ibv_resize_cq(b.cq, device.max_cqe + 1) == EINVAL && !ibv_resize_cq(b.cq, device.max_cqe));
    send_one(2, 0);
    REPEAT(2) CHECK(completion(&b, OK).wr_id == (uint64_t)i + 1);
}

void check_overrun(void)
{
    CHECK(!ibv_resize_cq(a.cq, 3));
    REPEAT(4) CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 8)));
    await_event(&a, IBV_EVENT_CQ_ERR, a.cq);
    CHECK(ibv_poll_cq(a.cq, 1, &(struct ibv_wc){0}) < 0);
}

void check_error_and_reset(void)
{
    CHECK(!expect(&b, 9, part(&b, 0, 8)));
    REPEAT(2) CHECK(!post(&a, WR(RDMA_WRITE, AT(b, BYTES - 7)), part(&a, 0, 8)));
    completion(&a, IBV_WC_REM_ACCESS_ERR);
    completion(&a, IBV_WC_WR_FLUSH_ERR);
    await_event(&b, IBV_EVENT_QP_ACCESS_ERR, b.qp);
    CHECK(!ibv_modify_qp(b.qp, &(struct ibv_qp_attr){0}, IBV_QP_STATE) && !ibv_destroy_qp(a.qp));
    CHECK(post(&b, WR(SEND), part(&b, 0, 8)) == EINVAL && expect(&b, 0, part(&b, 0, 8)) == EINVAL);
    a.qp = new_qp(&a, IBV_QPT_RC);
    connect_end(&a, &b);
    connect_end(&b, &a);
    send_one(10, 0);
    CHECK(completion(&b, OK).wr_id == 10);
}

enum { TO_ERROR, TO_RESET, DESTROY, CLOSE, ENDINGS };

static void disconnect_by(int ending, struct end *end)
{
    struct ibv_qp_attr attr = {.qp_state = ending == TO_ERROR ? IBV_QPS_ERR : IBV_QPS_RESET};

    if (ending == CLOSE)
        CHECK(!ibv_close_device(end->context));
    else if (ending == DESTROY)
        CHECK(!ibv_destroy_qp(end->qp));
    else
        CHECK(!ibv_modify_qp(end->qp, &attr, IBV_QP_STATE));
}

void check_last_message_before_a_disconnect(void)
{
    for (int ending = 0; ending < ENDINGS; ending++) {
        REPEAT(3) {
            size_t nbytes = i ? 8 : BYTES; /* the first exceeds the window */
            memset(a.memory, 1 + ending, nbytes);
            CHECK(!expect(&b, 0, part(&b, 0, BYTES)) && !post(&a, WR(SEND), part(&a, 0, nbytes)));
            disconnect_by(ending, &a);
            CHECK(completion(&b, OK).byte_len == nbytes && !memcmp(a.memory, b.memory, nbytes));
            CHECK(ending == CLOSE || !ibv_close_device(a.context));
            close_end(&b);
            open_pair(&a, &b, IBV_QPT_RC);
        }
    }
}

/* Give both ends new queue pairs, and connect the first without a timeout. */
static void connect_without_timeout(void)
{
    struct ibv_qp_attr attr = {.path_mtu = IBV_MTU_4096, .ah_attr = path_to(&b), .port_num = 1,
                               .rnr_retry = 7};

    CHECK(!ibv_destroy_qp(a.qp) && !ibv_destroy_qp(b.qp));
    a.qp = new_qp(&a, IBV_QPT_RC);
    b.qp = new_qp(&b, IBV_QPT_RC);
    attr.dest_qp_num = b.qp->qp_num;
    move_to_rts(a.qp, attr);
}

void check_last_message_before_a_deregistration(void)
{
    connect_without_timeout(); /* a retransmission would need the region */
    connect_end(&b, &a);
    REPEAT(20) {
        struct ibv_mr *mr = ibv_reg_mr(a.pd, a.memory, 8, 0);

        CHECK(mr && !expect(&b, 0, part(&b, 0, 8)));
        CHECK(!post(&a, WR(SEND), (struct ibv_sge){(uintptr_t)a.memory, 8, mr->lkey}));
        CHECK(!ibv_dereg_mr(mr));
        completion(&b, OK);
        completion(&a, OK);
    }
}

void check_last_message_before_an_exit(void)
{
    int status, to_parent[2], to_child[2];
    struct ibv_qp peer = {0};
    struct end other = {.context = a.context, .qp = &peer};

    CHECK(!pipe(to_parent) && !pipe(to_child));
    b.qp = new_qp(&b, IBV_QPT_RC);
    if (fork() == 0) {
        peer.qp_num = b.qp->qp_num;
        open_pair(&a, &b, IBV_QPT_RC);
        a.qp = new_qp(&a, IBV_QPT_RC);
        other.context = b.context;
        connect_end(&a, &other);
        memset(a.memory, 7, BYTES);
        CHECK(write(to_parent[1], &a.qp->qp_num, 4) == 4 && read(to_child[0], &status, 1) == 1);
        CHECK(!post(&a, WR(SEND), part(&a, 0, BYTES)));
        exit(0);
    }
    CHECK(read(to_parent[0], &peer.qp_num, 4) == 4);
    connect_end(&b, &other);
    CHECK(!expect(&b, 0, part(&b, 0, BYTES)) && write(to_child[1], "", 1) == 1);
    CHECK(completion(&b, OK).byte_len == BYTES && b.memory[BYTES - 1] == 7);
    CHECK(wait(&status) > 0 && status == 0);
    open_pair(&a, &b, IBV_QPT_RC);
}

void check_disconnect_from_a_peer_that_takes_nothing(void)
{
    REPEAT(2) { /* the peer has no receive, and then it is silent */
        connect_without_timeout();
        if (i == 0)
            connect_end(&b, &a);
        CHECK(!post(&a, WR(SEND), part(&a, 0, 8)));
        disconnect_by(TO_ERROR, &a);
        completion(&a, IBV_WC_WR_FLUSH_ERR);
    }
}

void check_refusals(void)
{
    void *fixed = mmap(NULL, 4096, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

    CHECK(ibv_destroy_cq(a.cq) == EBUSY && ibv_dealloc_pd(a.pd) == EBUSY);
    CHECK(ibv_destroy_comp_channel(a.channel) == EBUSY);
    CHECK(!ibv_create_cq(a.context, 1 << 30, NULL, NULL, 0) && errno == EINVAL);
    CHECK(!ibv_create_ah(a.pd, &(struct ibv_ah_attr){.port_num = 1}) && errno == EINVAL);
    CHECK(!ibv_reg_mr(a.pd, a.memory, 8, IBV_ACCESS_REMOTE_WRITE) && errno == EINVAL);
    CHECK(!munmap(fixed, 4096) && !ibv_reg_mr(a.pd, fixed, 8, 0) && errno == EFAULT);
    CHECK(!ibv_reg_dmabuf_mr(a.pd, 0, 8, 0, -1, 0) && errno == EBADF);
}

void check_sizes_are_rounded_up(void)
{
    struct ibv_cq *cq = ibv_create_cq(a.context, 8, NULL, NULL, sysconf(_SC_NPROCESSORS_CONF) - 1);
    struct ibv_srq_init_attr shared = {.attr = {4, 0}};
    struct ibv_srq *srq = ibv_create_srq(a.pd, &shared);
    struct ibv_qp_init_attr init = {NULL, cq, cq, NULL, {16, 5, 1, 1, 0}, IBV_QPT_RC};

    CHECK(cq && cq->cqe == 15 && !ibv_resize_cq(cq, 16) && cq->cqe == 31);
    CHECK(srq && shared.attr.max_wr == 7 && shared.attr.max_sge == 1);
    CHECK(!ibv_modify_srq(srq, &(struct ibv_srq_attr){8}, IBV_SRQ_MAX_WR));
    CHECK(!ibv_query_srq(srq, &shared.attr) && shared.attr.max_wr == 15);
    CHECK(a.qp = ibv_create_qp(a.pd, &init));
    CHECK(!memcmp(&init.cap, &(struct ibv_qp_cap){31, 7, 1, 1, 16}, sizeof init.cap));
    b.qp = new_qp(&b, IBV_QPT_RC);
    connect_end(&a, &b);
    connect_end(&b, &a);
    REPEAT(8) CHECK(expect(&a, 0, part(&a, 0, 8)) == (i < 7 ? 0 : ENOMEM));
    REPEAT(32) CHECK(post(&a, WR(SEND, .send_flags = IBV_SEND_INLINE), part(&a, 0, 16)) ==
                     (i < 31 ? 0 : ENOMEM));
    init.cap = (struct ibv_qp_cap){100000, 100000, 1, 1, 100};
    CHECK(ibv_create_qp(a.pd, &init) && init.cap.max_send_sge == 6);
    open_pair(&a, &b, IBV_QPT_RC);
}

void check_values_beyond_their_range(void)
{
    struct ibv_qp_init_attr init;
    union ibv_gid gid = {{1}};

    a.qp = new_qp(&a, IBV_QPT_RC);
    b.qp = new_qp(&b, IBV_QPT_RC);
    struct ibv_qp_attr attr = {.path_mtu = IBV_MTU_4096, .dest_qp_num = b.qp->qp_num | 1 << 24,
                               .ah_attr = path_to(&b), .pkey_index = 1, .max_rd_atomic = 128,
                               .max_dest_rd_atomic = 3, .min_rnr_timer = 32 + 12, .port_num = 1,
                               .timeout = 14, .retry_cnt = 10, .rnr_retry = 255};
    attr.ah_attr.sl = 16;
    attr.ah_attr.grh.flow_label = ~0;
    move_to_rts(a.qp, attr);
    connect_end(&b, &a);
    CHECK(!ibv_query_qp(a.qp, &attr, IBV_QP_STATE, &init));
    CHECK(attr.min_rnr_timer == 12 && attr.max_dest_rd_atomic == 4 && attr.retry_cnt == 7);
    REPEAT(3) move_once(i);
    CHECK(ibv_reg_mr(a.pd, a.memory, 8, IBV_ACCESS_ON_DEMAND | 1 << 8)); /* and FLUSH_GLOBAL */
    CHECK(!ibv_query_gid(a.context, 1, 255, &gid) && !gid.raw[0]);
    open_pair(&a, &b, IBV_QPT_RC);
}

void check_reregistration(void)
{
    struct ibv_send_wr wr = WR(RDMA_WRITE, AT(b, 0));
    const int access[] = {REMOTE, IBV_ACCESS_LOCAL_WRITE | REMOTE, IBV_ACCESS_LOCAL_WRITE};

    REPEAT(3) { /* the first is refused; the peer's key stays the region's throughout */
        CHECK(!ibv_rereg_mr(b.mr, IBV_REREG_MR_CHANGE_ACCESS, NULL, NULL, 0, access[i]) == (i > 0));
        CHECK(!post(&a, wr, part(&a, 0, 8)));
        completion(&a, i < 2 ? OK : IBV_WC_REM_ACCESS_ERR);
    }
}

void check_moved_region(void)
{
    CHECK(!ibv_rereg_mr(b.mr, IBV_REREG_MR_CHANGE_TRANSLATION, NULL, b.memory + 8, 8, 0));
    a.memory[0] = 7;
    REPEAT(2) {
        CHECK(!post(&a, WR(RDMA_WRITE, AT(b, i ? 0 : 8)), part(&a, 0, 8)));
        completion(&a, i ? IBV_WC_REM_ACCESS_ERR : OK);
    }
    CHECK(b.memory[8] == 7 && b.memory[0] == 0);
}

/* The functions are looked up, because the headers of older distributions lack them. */
void check_buffers(void)
{
    char *(*alloc_buf)(void *, size_t, void **) = dlsym(RTLD_DEFAULT, "ibv_alloc_buf");
    struct ibv_mr *(*reg_buf_mr)(void *, void *, void *, size_t, int) =
        dlsym(RTLD_DEFAULT, "ibv_reg_buf_mr");
    struct ibv_mr *(*reg_mr_ex)(void *, uint64_t *) = dlsym(RTLD_DEFAULT, "ibv_reg_mr_ex");
    void (*free_buf)(void *) = dlsym(RTLD_DEFAULT, "ibv_free_buf");
    const int access = IBV_ACCESS_LOCAL_WRITE | REMOTE;
    void *buffer;
    char *start = alloc_buf(b.pd, 5000, &buffer);

    CHECK(start && (uintptr_t)start % 4096 == 0);
    CHECK(!reg_buf_mr(b.pd, buffer, start + 1, 5000, access) && errno == EINVAL);
    CHECK(!reg_buf_mr(a.pd, buffer, start, 5000, access) && errno == EINVAL);
    CHECK(!reg_mr_ex(b.pd, (uint64_t[8]){8, access, 2 | 16}) && errno == EOPNOTSUPP);
    struct ibv_mr *mr[] = {reg_buf_mr(b.pd, buffer, start, 5000, access),
                           reg_mr_ex(b.pd, (uint64_t[8]){8, access, 1 | 2, 64, (uintptr_t)start + 2})};
    strcpy((char *)a.memory, "ab");
    REPEAT(2) {
        uint64_t address = i ? 64 : (uintptr_t)start;
        CHECK(mr[i] && !post(&a, WR(RDMA_WRITE, .wr.rdma = {address, mr[i]->rkey}), part(&a, 0, 2)));
        completion(&a, OK);
        CHECK(!ibv_dereg_mr(mr[i]));
    }
    CHECK(!strcmp(start, "abab"));
    free_buf(buffer);
}

void check_windows(void)
{
    struct ibv_mw *mw = ibv_alloc_mw(b.pd, IBV_MW_TYPE_1);
    uintptr_t start = (uintptr_t)b.memory + 100;

    CHECK(!ibv_bind_mw(b.qp, mw, &(struct ibv_mw_bind){0, IBV_SEND_SIGNALED, {b.mr, start, 3, REMOTE}}));
    completion(&b, OK);
    CHECK(ibv_dereg_mr(b.mr) == EBUSY);
    strcpy((char *)a.memory, "abcd");
    REPEAT(2) {
        CHECK(!post(&a, WR(RDMA_WRITE, .wr.rdma = {start, mw->rkey}), part(&a, 0, 3 + i)));
        completion(&a, i ? IBV_WC_REM_ACCESS_ERR : OK);
    }
    CHECK(!strcmp((char *)start, "abc") && !ibv_dealloc_mw(mw));
}

void check_window_keys_of_type_2(void)
{
    REPEAT(2) { /* first the whole key is given, and then only its tag */
        struct ibv_mw *mw = ibv_alloc_mw(b.pd, IBV_MW_TYPE_2);
        uint32_t before = mw->rkey, key = before | 0xba;
        struct ibv_mw_bind_info range = {b.mr, (uintptr_t)b.memory, 0x100, REMOTE};

        CHECK(!(before & 0xff));
        CHECK(!post(&b, WR(BIND_MW, .bind_mw = {mw, i ? 0xba : key, range}), part(&b, 0, 0)));
        completion(&b, OK);
        CHECK(mw->rkey == (i ? key : before));
        CHECK(!post(&a, WR(RDMA_WRITE, .wr.rdma = {range.addr, key}), part(&a, 0, 8)));
        completion(&a, OK);
        CHECK(!ibv_dealloc_mw(mw));
    }
}

void check_empty_region(void)
{
    struct ibv_mr *mr = ibv_reg_mr(b.pd, b.memory, 0, IBV_ACCESS_LOCAL_WRITE | REMOTE);

    REPEAT(2) {
        CHECK(!post(&a, WR(RDMA_WRITE, .wr.rdma = {(uintptr_t)b.memory, mr->rkey}), part(&a, 0, i)));
        completion(&a, i ? IBV_WC_REM_ACCESS_ERR : OK);
    }
    CHECK(!ibv_dereg_mr(mr));
}

void check_destruction_of_an_unknown_object(void)
{
    struct ibv_pd pd = {a.context, ~0u};
    struct ibv_mr mr = {.context = a.context, .handle = ~0u};

    CHECK(ibv_dealloc_pd(&pd) == ENOENT && ibv_dereg_mr(&mr) == ENOENT);
}

void check_datagram_reply(void)
{
    open_pair(&a, &b, IBV_QPT_UD);
    struct ibv_ah_attr path = path_to(&b);
    struct ibv_ah *ah = ibv_create_ah(a.pd, &path);

    CHECK(!expect(&b, 0, part(&b, 0, 140)) && !expect(&a, 0, part(&a, 200, 140)));
    strcpy((char *)a.memory, "echo");
    CHECK(!post(&a, WR(SEND, .wr.ud = {ah, b.qp->qp_num, QKEY}), part(&a, 0, 100)));
    struct ibv_wc wc = completion(&b, OK);
    CHECK(!ibv_destroy_ah(ah) && (ah = ibv_create_ah_from_wc(b.pd, &wc, (void *)b.memory, 1)));
    CHECK(!post(&b, WR(SEND, .wr.ud = {ah, wc.src_qp, QKEY}), part(&b, 40, 100)));
    REPEAT(2) completion(&a, OK);
    CHECK(!strcmp((char *)a.memory + 240, "echo") && !ibv_destroy_ah(ah));
}

void check_ipv4_gid(void)
{
    struct ibv_qp_init_attr init;
    struct ibv_qp_attr attr;

    gid_index = 1;
    open_pair(&a, &b, IBV_QPT_RC);
    union ibv_gid peer = path_to(&b).grh.dgid;
    CHECK(!memcmp(&peer, (char[13]){[10] = 0xff, 0xff, 127}, 13));
    REPEAT(3) move_once(i);
    CHECK(!ibv_query_qp(a.qp, &attr, IBV_QP_AV, &init) && attr.ah_attr.grh.sgid_index == 1);
    CHECK(!memcmp(&attr.ah_attr.grh.dgid, &peer, sizeof peer));
    check_datagram_reply();
}

static void lose_memory(struct end *loser, struct end *other)
{
    b.memory[0] = 7;
    munmap(loser->memory, BYTES);
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 5000)));
    await_event(loser, IBV_EVENT_DEVICE_FATAL, NULL);
    CHECK(ibv_poll_cq(loser->cq, 1, &(struct ibv_wc){0}) < 0);
    take_events();
    struct ibv_wc wc;
    CHECK(ibv_poll_cq(other->cq, 1, &wc) == 0 || wc.status != OK);
    CHECK(loser == &b || b.memory[0] == 7);
    open_pair(&a, &b, IBV_QPT_RC);
    move_once(12);
}

static void protect(int protection, size_t offset, size_t nbytes)
{
    CHECK(!mprotect(a.memory + offset, nbytes, protection));
    CHECK(!mprotect(b.memory + offset, nbytes, protection));
}

/* A card uses the pinned pages, whatever the program may do with them. */
void check_protected_memory(void)
{
    const int protections[] = {PROT_WRITE, PROT_READ, PROT_NONE};
    const size_t nbytes = 100000;
    uint64_t *word = (uint64_t *)(b.memory + 8192);

    REPEAT(12) { /* all pages or one in the middle, with a WRITE and with a READ */
        size_t offset = i % 2 ? 65536 : 0;
        struct end *source = i / 2 % 2 ? &b : &a;
        struct ibv_send_wr move = source == &a ? WR(RDMA_WRITE, AT(b, 0)) : WR(RDMA_READ, AT(b, 0));

        for (size_t at = 0; at < nbytes; at++)
            source->memory[at] = i + at + at / 251;
        protect(protections[i / 4], offset, offset ? 4096 : BYTES);
        CHECK(!post(&a, move, part(&a, 0, nbytes)));
        completion(&a, OK);
        protect(PROT_READ | PROT_WRITE, 0, BYTES);
        CHECK(!memcmp(a.memory, b.memory, nbytes) && a.memory[0] == i);
    }
    *word = 40;
    protect(PROT_NONE, 0, BYTES);
    CHECK(!post(&a, WR(ATOMIC_FETCH_AND_ADD, .wr.atomic = {(uintptr_t)word, 2, 0, b.mr->rkey}),
                part(&a, 0, 8)));
    completion(&a, OK);
    protect(PROT_READ | PROT_WRITE, 0, BYTES);
    CHECK(*(uint64_t *)a.memory == 40 && *word == 42);
}

void check_write_only_mapping(void)
{
    REPEAT(2) {
        int sharing = i ? MAP_SHARED : MAP_PRIVATE;
        char *memory = mmap(NULL, 4096, PROT_WRITE, sharing | MAP_ANONYMOUS, -1, 0);
        struct ibv_mr *mr = ibv_reg_mr(a.pd, memory, 4096, IBV_ACCESS_LOCAL_WRITE);

        memory[0] = 7 + i;
        CHECK(mr && !post(&a, WR(RDMA_WRITE, AT(b, 0)), (struct ibv_sge){(uintptr_t)memory, 8, mr->lkey}));
        completion(&a, OK);
        CHECK(b.memory[0] == 7 + i && !ibv_dereg_mr(mr));
    }
}

static void *move_after_main(void *main_thread)
{
    CHECK(!pthread_join(*(pthread_t *)main_thread, NULL));
    REPEAT(30) move_once(i);
    exit(0);
}

void check_end_of_the_main_thread(void)
{
    static pthread_t main_thread, other;

    main_thread = pthread_self();
    CHECK(!pthread_create(&other, NULL, move_after_main, &main_thread));
    pthread_exit(NULL);
}

void check_unmapped_source(void) { lose_memory(&a, &b); }
void check_unmapped_target(void) { lose_memory(&b, &a); }

void check_fork(void)
{
    int status;

    if (fork() == 0) {
        CHECK(post(&a, WR(SEND), part(&a, 0, 8)) == EBADF && ibv_destroy_qp(a.qp) == EBADF);
        CHECK(!ibv_close_device(a.context));
        open_pair(&a, &b, IBV_QPT_RC);
        check_bytes();
        _exit(0);
    }
    check_bytes();
    CHECK(wait(&status) > 0 && status == 0);
    send_one(0, 0);
}

static void on_alarm(int number) { CHECK(number == SIGALRM && gettid() == getpid()); }

void check_signals(void)
{
    sigaction(SIGALRM, &(struct sigaction){.sa_handler = on_alarm}, NULL);
    setitimer(ITIMER_REAL, &(struct itimerval){{0, 200}, {0, 200}}, NULL);
    open_pair(&a, &b, IBV_QPT_RC);
    check_bytes();
}

void check_dlopen(void)
{
    REPEAT(2) {
        void *verbs = dlopen(i ? "libibverbs.so" : "libibverbs.so.1", RTLD_NOW);
        void *cm = dlopen(i ? "librdmacm.so" : "librdmacm.so.1", RTLD_NOW);

        CHECK(verbs && dlvsym(verbs, "ibv_open_device", "IBVERBS_1.1") == ibv_open_device);
        CHECK(cm && dlsym(cm, "rdma_listen") == dlsym(RTLD_DEFAULT, "rdma_listen"));
    }
    CHECK(dlopen("libmlx5.so.1", RTLD_NOW));
}

/* Say that traffic flows, and go on until killed or until the devices are gone. */
void check_endless(void)
{
    CHECK(puts("flowing") > 0 && !fflush(stdout));
    for (int round = 0;; round++)
        move_once(round);
}

int main(int count, char **words)
{
    char name[64];

    snprintf(name, sizeof name, "check_%s", words[count - 1]);
    void (*check)(void) = dlsym(RTLD_DEFAULT, name);
    CHECK(check);
    open_pair(&a, &b, IBV_QPT_RC);
    check();
    close_end(&a);
    close_end(&b);
    return 0;
}
