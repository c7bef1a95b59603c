/* Data races and hangs: `races NAME wrong` makes the mistake, and `races NAME right` avoids it.
 *
 * A finding must name each line with the comment "named". The exit code 9 means wrong data. */
#include "connected.h"

#include <dlfcn.h>
#include <rdma/rdma_cma.h>
#include <stdbool.h>
#include <time.h>

enum { WRONG_DATA = 9, KIB = 1024, TRIES = 2000 };

static struct end a, b;
static bool wrong;

static void fill(struct end *end, size_t offset, size_t nbytes, int value)
{
    memset(end->memory + offset, value, nbytes);
}

static void require(const void *start, size_t nbytes, int value)
{
    for (size_t i = 0; i < nbytes; i++)
        if (((const volatile unsigned char *)start)[i] != value) /* the early read */
            _exit(WRONG_DATA);
}

static void done(struct end *end, int count)
{
    while (count--)
        completion(end, IBV_WC_SUCCESS);
}

static void arm(struct end *end) { CHECK(!ibv_req_notify_cq(end->cq, 0)); }

/* An event shows that a completion is there, and leaves it unpolled. */
static void await_event(struct end *end)
{
    struct ibv_cq *cq;
    void *context;

    CHECK(!ibv_get_cq_event(end->channel, &cq, &context));
}

static struct ibv_mr *on_heap(struct end *end, void *block, size_t nbytes)
{
    struct ibv_mr *mr = ibv_reg_mr(end->pd, block, nbytes, IBV_ACCESS_LOCAL_WRITE | REMOTE);

    CHECK(mr);
    return mr;
}

static struct ibv_sge all_of(struct ibv_mr *mr)
{
    return (struct ibv_sge){(uintptr_t)mr->addr, mr->length, mr->lkey};
}

/* Changed send buffers */

static void change_after_post(size_t nbytes, size_t offset, int round)
{
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 1, nbytes)));
    done(&a, !wrong);
    a.memory[1 + offset] += round;
    done(&a, wrong);
}

void changed_first_byte(void) { change_after_post(9, 0, 1); /* named */ }
void changed_last_byte(void) { change_after_post(BYTES - 2, BYTES - 3, 1); /* named */ }

void changed_once_in_many(void)
{
    for (int round = 1; round <= 500; round++)
        change_after_post(5000, 4100, round == 400); /* named */
}

void changed_order(void)
{
    struct ibv_sge parts[] = {part(&a, 0, 7), part(&a, 100, 4099), part(&a, 9000, 33)};

    a.memory[9000] = 1;
    CHECK(!expect(&b, 0, part(&b, 0, BYTES)));
    CHECK(!post(&a, WR(SEND, .sg_list = parts, .num_sge = 3), parts[0])); /* named */
    done(&a, !wrong);
    a.memory[9000] = 0;
    a.memory[9004] = 1;
    done(&a, wrong); /* named */
}

void changed_after_the_first_completion(void)
{
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, KIB)));
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, KIB)), part(&a, KIB, KIB))); /* named */
    done(&a, wrong ? 1 : 2);
    fill(&a, 0, 2 * KIB, 1);
    done(&a, wrong);
}

void changed_after_an_older_completion(void)
{
    arm(&a);
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, KIB)));
    await_event(&a);
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, KIB)), part(&a, KIB, KIB))); /* named */
    done(&a, wrong ? 1 : 2);
    fill(&a, 0, 2 * KIB, 1);
    done(&a, wrong); /* named */
}

void changed_in_batch(void)
{
    struct ibv_qp_ex *qp = ibv_qp_to_qp_ex(a.qp);

    CHECK(!expect(&b, 0, part(&b, 0, KIB)));
    ibv_wr_start(qp);
    qp->wr_flags = IBV_SEND_SIGNALED;
    ibv_wr_send(qp);
    ibv_wr_set_sge(qp, a.mr->lkey, (uintptr_t)a.memory, KIB);
    CHECK(!ibv_wr_complete(qp)); /* named */
    done(&a, !wrong);
    fill(&a, 0, KIB, 1);
    done(&a, wrong);
}

void changed_datagram(void)
{
    open_pair(&a, &b, IBV_QPT_UD);
    struct ibv_ah_attr path = path_to(&b);
    struct ibv_ah *ah = ibv_create_ah(a.pd, &path);

    CHECK(!post(&a, WR(SEND, .wr.ud = {ah, b.qp->qp_num, QKEY}), part(&a, 0, 100))); /* named */
    done(&a, !wrong);
    fill(&a, 0, 100, 1);
    done(&a, wrong);
}

/* The NIC reads the buffer once more after each RNR NAK. */
void changed_while_refused(void)
{
    struct ibv_wc wc;

    CHECK(!post(&a, WR(SEND), part(&a, 0, KIB))); /* named */
    CHECK(!ibv_poll_cq(a.cq, 1, &wc));
    usleep(50000);
    fill(&a, 0, KIB, wrong);
    CHECK(!expect(&b, 0, part(&b, 0, KIB)));
    done(&a, 1);
}

void changed_receive(void)
{
    fill(&a, 0, KIB, 7);
    CHECK(!expect(&b, 0, part(&b, 0, KIB))); /* named */
    CHECK(!post(&a, WR(SEND), part(&a, 0, KIB)));
    done(&a, 1);
    done(&b, !wrong);
    fill(&b, KIB - 1, 1, 0);
    done(&b, wrong);
}

void changed_target_of_a_read(void)
{
    arm(&a);
    CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), part(&a, 0, BYTES))); /* named */
    await_event(&a);
    done(&a, !wrong);
    fill(&a, BYTES / 2, 1, 1);
    done(&a, wrong);
}

void changed_target_of_a_write(void)
{
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, KIB)));
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, KIB)), part(&a, 0, KIB))); /* named */
    done(&a, wrong ? 0 : 2);
    fill(&b, 2 * KIB - 1, 1, 1);
    done(&a, wrong ? 2 : 0);
}

void changed_before_the_exit(void)
{
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, KIB))); /* named */
    fill(&a, 0, KIB, wrong);
}

/* Missing fences */

#define FENCED .send_flags = wrong ? 0 : IBV_SEND_FENCE

void read_then_send(void)
{
    fill(&b, 0, KIB, 7);
    CHECK(!expect(&b, 0, part(&b, KIB, KIB)));
    CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), part(&a, 0, KIB))); /* named */
    CHECK(!post(&a, WR(SEND, FENCED), part(&a, 100, 200)));      /* named */
    done(&b, 1);
    require(b.memory + KIB, wrong ? 0 : 200, 7);
    require(a.memory, wrong ? 0 : KIB, 7); /* the fenced SEND has arrived, so the READ is done */
}

void unpolled_read_then_write(void)
{
    arm(&a);
    CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), part(&a, 0, KIB))); /* named */
    await_event(&a);
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, KIB), FENCED), part(&a, 0, KIB))); /* named */
    done(&a, 2);
}

#define ADD_ONE .wr.atomic = {(uintptr_t)b.memory, 1, 0, b.mr->rkey}

void atomic_then_write(void)
{
    CHECK(!post(&a, WR(ATOMIC_FETCH_AND_ADD, ADD_ONE), part(&a, 0, 8)));  /* named */
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, KIB), FENCED), part(&a, 0, 8))); /* named */
    done(&a, 2);
}

void read_then_atomic(void)
{
    CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), part(&a, 0, KIB)));                   /* named */
    CHECK(!post(&a, WR(ATOMIC_FETCH_AND_ADD, ADD_ONE, FENCED), part(&a, KIB, 8))); /* named */
    done(&a, 2);
}

void read_then_overwrite(void)
{
    CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), part(&a, 0, KIB))); /* named */
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, KIB), FENCED), part(&a, KIB, 8)));
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, KIB - 1)), part(&a, KIB, 8))); /* named */
    done(&a, 3);
}

/* Freed memory */

void freed_receive(void)
{
    struct ibv_mr *mr = on_heap(&b, malloc(100), 100);

    CHECK(!expect(&b, 0, all_of(mr))); /* named */
    free(wrong ? mr->addr : NULL);     /* named */
    CHECK(!post(&a, WR(SEND), part(&a, 0, 100)));
    done(&b, 1);
    free(wrong ? NULL : mr->addr);
    CHECK(!ibv_dereg_mr(mr));
}

void freed_target_of_whole_pages(void)
{
    struct ibv_mr *mr = on_heap(&b, aligned_alloc(4 * KIB, 8 * KIB), 8 * KIB); /* named */
    struct ibv_send_wr write = WR(RDMA_WRITE, .wr.rdma = {(uintptr_t)mr->addr, mr->rkey});

    free(wrong ? mr->addr : NULL);               /* named */
    CHECK(!post(&a, write, part(&a, 0, 8 * KIB))); /* named */
    done(&a, 1);
}

void freed_source_of_a_read(void)
{
    char *block = malloc(BYTES);
    struct ibv_mr *mr = on_heap(&b, block + BYTES / 2, 64);
    struct ibv_send_wr read = WR(RDMA_READ, .wr.rdma = {(uintptr_t)mr->addr, mr->rkey});

    free(wrong ? block : NULL);              /* named */
    CHECK(!post(&a, read, part(&a, 0, 64))); /* named */
    done(&a, 1);
}

void freed_by_realloc(void)
{
    struct ibv_mr *mr = on_heap(&a, calloc(1, 100), 100);
    void *moved = realloc(mr->addr, 200); /* named */

    if (!wrong) {
        CHECK(!ibv_dereg_mr(mr));
        mr = on_heap(&a, moved, 200);
    }
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), all_of(mr))); /* named */
    done(&a, 1);
}

/* Early reads */

static void read_after_event(struct end *end, size_t offset, size_t nbytes)
{
    await_event(end);
    done(end, !wrong);
    require(end->memory + offset, nbytes, 7);
}

void early_read(void)
{
    fill(&b, 0, BYTES, 7);
    arm(&a);
    CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), part(&a, 0, BYTES)));
    read_after_event(&a, 0, BYTES);
}

void early_atomic(void)
{
    fill(&b, 0, 8, 7);
    arm(&a);
    CHECK(!post(&a, WR(ATOMIC_FETCH_AND_ADD, ADD_ONE), part(&a, 0, 8)));
    read_after_event(&a, 0, 8);
}

void early_second_receive(void)
{
    fill(&a, 0, KIB, 7);
    for (int i = 0; i < 2; i++)
        CHECK(!expect(&b, 0, part(&b, i * KIB, KIB)) && !post(&a, WR(SEND), part(&a, 0, KIB)));
    done(&a, 2);
    done(&b, wrong ? 1 : 2);
    require(b.memory, 2 * KIB, 7);
}

void early_shared_receive(void)
{
    struct ibv_srq *srq = ibv_create_srq(b.pd, &(struct ibv_srq_init_attr){.attr = {4, 1}});
    struct ibv_qp_init_attr init = {
        .send_cq = b.cq, .recv_cq = b.cq, .srq = srq, .cap = {1, 0, 1}, .qp_type = IBV_QPT_RC};
    struct ibv_sge room = part(&b, 0, KIB);
    struct ibv_recv_wr wr = {5, NULL, &room, 1}, *refused;

    a.qp = new_qp(&a, IBV_QPT_RC);
    b.qp = ibv_create_qp(b.pd, &init);
    connect_end(&a, &b);
    connect_end(&b, &a);
    fill(&a, 0, KIB, 7);
    arm(&b);
    CHECK(!ibv_post_srq_recv(srq, &wr, &refused) && !post(&a, WR(SEND), part(&a, 0, KIB)));
    read_after_event(&b, 0, KIB);
}

/* Reads of a target that a later message takes. These are wrong without the sanitizer too. */

void late_parse_of_a_reposted_receive(void)
{
    CHECK(!expect(&b, 0, part(&b, 0, KIB)));
    for (int value = 7; value <= 8; value++) {
        fill(&a, 0, KIB, value);
        CHECK(!post(&a, WR(SEND), part(&a, 0, KIB)));
        done(&a, 1);
        done(&b, value == 7);
        CHECK(!expect(&b, 0, part(&b, wrong ? 0 : KIB, KIB)));
    }
    require(b.memory, KIB, 7);
}

void late_parse_of_overlapping_reads(void)
{
    fill(&b, 0, KIB, 7);
    CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), part(&a, 0, KIB)));
    CHECK(!post(&a, WR(RDMA_READ, AT(b, KIB)), part(&a, wrong ? KIB - 1 : KIB, KIB)));
    CHECK(!expect(&b, 0, part(&b, 0, 0)));
    CHECK(!post(&a, WR(SEND, .send_flags = IBV_SEND_FENCE), part(&a, 0, 0)));
    done(&b, 1);
    done(&a, 1);
    require(a.memory, KIB, 7);
}

/* A peer that comes while the poster has paused without a poll. */

static void go_on(bool is_busy)
{
    for (clock_t start = clock(); is_busy && clock() - start < CLOCKS_PER_SEC / 20;) {}
    usleep(is_busy ? 0 : 80000);
}

static void clear_target(bool is_busy)
{
    fill(&a, 0, KIB, 7);
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, KIB)));
    go_on(is_busy);
    fill(&b, 0, wrong ? KIB : 0, 0);
    done(&a, 1);
    require(b.memory, KIB, 7);
}

void late_clear_after_a_sleep(void) { clear_target(false); }
void late_clear_after_work(void) { clear_target(true); }

void late_source_of_a_read(void)
{
    fill(&b, 0, wrong ? 0 : KIB, 7);
    CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), part(&a, 0, KIB)));
    go_on(false);
    fill(&b, 0, KIB, 7);
    done(&a, 1);
    require(a.memory, KIB, 7);
}

void late_receive_of_a_datagram(void)
{
    open_pair(&a, &b, IBV_QPT_UD);
    struct ibv_ah_attr path = path_to(&b);
    struct ibv_send_wr send = WR(SEND, .wr.ud = {ibv_create_ah(a.pd, &path), b.qp->qp_num, QKEY});

    fill(&a, 0, 100, 7);
    CHECK(wrong || !expect(&b, 0, part(&b, 0, KIB)));
    CHECK(!post(&a, send, part(&a, 0, 100)));
    go_on(false);
    CHECK(!expect(&b, 0, part(&b, wrong ? 0 : KIB, KIB)) && !post(&a, send, part(&a, 100, 100)));
    done(&b, 1);
    require(b.memory + sizeof(struct ibv_grh), 100, 7);
}

/* Relaxed ordering. The right twin has an ordinary region. */

static void poll_flag(size_t data_bytes, size_t flag_bytes)
{
    unsigned relaxed = wrong ? IBV_ACCESS_RELAXED_ORDERING : 0;

    CHECK(b.mr = ibv_reg_mr(b.pd, b.memory, BYTES, IBV_ACCESS_LOCAL_WRITE | REMOTE | relaxed));
    for (int round = 1; round <= (wrong ? TRIES : 20); round++) {
        unsigned char value = round;
        fill(&a, 0, data_bytes + flag_bytes, value);
        CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, data_bytes)));
        CHECK(!flag_bytes || !post(&a, WR(RDMA_WRITE, AT(b, data_bytes)), part(&a, 0, flag_bytes)));
        while (((volatile unsigned char *)b.memory)[data_bytes + flag_bytes - 1] != value)
            usleep(50);
        require(b.memory, data_bytes, value);
        done(&a, flag_bytes ? 2 : 1);
        usleep(wrong ? 10000 : 0);
    }
}

void relaxed_last_byte(void) { poll_flag(4 * KIB, 0); }
void relaxed_flag_of_few_bytes(void) { poll_flag(64, 8); }
void relaxed_flag(void) { poll_flag(300 * KIB, 8); }

/* Programs that are right in both forms */

void lawful_relaxed_completions(void)
{
    unsigned access = IBV_ACCESS_LOCAL_WRITE | REMOTE | IBV_ACCESS_RELAXED_ORDERING;

    CHECK(b.mr = ibv_reg_mr(b.pd, b.memory, BYTES, access));
    for (int round = 1; round <= 6; round++) {
        bool has_immediate = round % 2;
        fill(&a, 0, 9 * KIB, round);
        CHECK(!has_immediate || !expect(&b, 0, part(&b, 0, 0)));
        struct ibv_send_wr wr = WR(RDMA_WRITE, AT(b, 0));
        wr.opcode += has_immediate;
        CHECK(!post(&a, wr, part(&a, 0, 9 * KIB)));
        done(has_immediate ? &b : &a, 1);
        require(b.memory, 9 * KIB, round);
        done(&a, has_immediate);
    }
}

void lawful_reuse_after_answer(void)
{
    for (int round = 1; round <= 50; round++) {
        fill(&a, 0, KIB, round);
        CHECK(!expect(&b, 0, part(&b, 0, KIB)) && !post(&a, WR(SEND), part(&a, 0, KIB)));
        done(&b, 1);
        require(b.memory, KIB, round);
    }
}

/* The WRITE cannot arrive before the SEND has found its receive. */
void lawful_change_ahead_of_a_refused_send(void)
{
    CHECK(!post(&a, WR(SEND), part(&a, 0, KIB)));
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, KIB)), part(&a, 0, KIB)));
    fill(&b, 0, 2 * KIB, 1);
    CHECK(!expect(&b, 0, part(&b, 0, KIB)));
    done(&a, 2);
    require(b.memory + KIB, KIB, 0);
}

/* The target keeps what its program stores after the WRITE has been given up. */
void lawful_reuse_of_the_target_of_a_dropped_write(void)
{
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, KIB)));
    CHECK(!ibv_modify_qp(a.qp, &(struct ibv_qp_attr){.qp_state = IBV_QPS_RESET}, IBV_QP_STATE));
    usleep(200000);
    fill(&b, 0, KIB, 1);
    CHECK(!ibv_destroy_qp(b.qp));
    require(b.memory, KIB, 1);
}

void lawful_inline_and_counter(void)
{
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0), .send_flags = IBV_SEND_INLINE), part(&a, 0, 64)));
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 8)));
    fill(&a, 0, 64, 1);
    done(&a, 2);
}

void lawful_small_targets(void)
{
    fill(&a, 0, KIB, 7);
    for (size_t nbytes = 1, offset = 0; nbytes < 20; offset += nbytes++) {
        for (int i = 0; i < 2; i++)
            CHECK(!expect(&b, 0, part(&b, 2 * offset + i * nbytes, nbytes)));
        for (int i = 0; i < 2; i++) {
            CHECK(!post(&a, WR(SEND), part(&a, 0, nbytes)));
            done(&a, 1);
            done(&b, 1);
            require(b.memory + 2 * offset + i * nbytes, nbytes, 7);
        }
    }
}

void lawful_flushing_reads(void)
{
    for (int round = 0; round < 2; round++) {
        CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, KIB)));
        CHECK(!post(&a, WR(RDMA_READ, AT(b, 0)), part(&a, KIB, 1)));
    }
    done(&a, 4);
}

void lawful_other_addresses(void)
{
    struct ibv_mr *mr = ibv_reg_mr_iova(a.pd, a.memory + KIB, KIB, (uintptr_t)a.memory, 0);

    fill(&a, KIB, KIB, 7);
    struct ibv_sge payload = {(uintptr_t)a.memory, KIB, mr->lkey};
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), payload));
    done(&a, 1);
    require(b.memory, KIB, 7);
}

/* More messages wait for their polls than the sanitizer has room for. */
void lawful_many_unpolled(void)
{
    fill(&a, 0, KIB, 7);
    for (int i = 0; i < 1000; i++)
        CHECK(!expect(&b, 0, part(&b, i * KIB, KIB)) && !post(&a, WR(SEND), part(&a, 0, KIB)));
    done(&a, 1000);
    for (int i = 0; i < 1000; i++) {
        done(&b, 1);
        require(b.memory + i * KIB, KIB, 7);
    }
}

/* The queue and the region change between the arrival and the poll. */
void lawful_changes_before_poll(void)
{
    fill(&a, 0, KIB, 7);
    for (int step = 0; step < 2; step++) {
        CHECK(!expect(&b, 0, part(&b, step * KIB, KIB)) && !post(&a, WR(SEND), part(&a, 0, KIB)));
        done(&a, 1);
        CHECK(!(step ? ibv_dereg_mr(b.mr) : ibv_resize_cq(b.cq, 5)));
        done(&b, 1);
        require(b.memory + step * KIB, KIB, 7);
    }
}

void lawful_unmapping_of_unpolled(void)
{
    CHECK(!expect(&b, 0, part(&b, 0, KIB)) && !post(&a, WR(SEND), part(&a, 0, KIB)));
    done(&a, 1);
    CHECK(!munmap(b.memory, BYTES));
    close_end(&b);
}

void lawful_ping_pong_in_one_buffer(void)
{
    fill(&a, 0, KIB, 7);
    fill(&b, 0, KIB, 7);
    for (int round = 0; round < 20; round++) {
        CHECK(!expect(&a, 0, part(&a, 0, KIB)) && !expect(&b, 0, part(&b, 0, KIB)));
        CHECK(!post(&a, WR(SEND), part(&a, 0, KIB)));
        done(&a, 1);
        CHECK(!post(&b, WR(SEND), part(&b, 0, KIB)));
        done(&b, 2);
        done(&a, 1);
    }
}

void lawful_receive_beyond_its_region(void)
{
    struct ibv_sge room = {(uintptr_t)b.memory, 4 * KIB, on_heap(&b, b.memory, 64)->lkey};

    fill(&a, 0, 64, 7);
    CHECK(!expect(&b, 0, room) && !post(&a, WR(SEND), part(&a, 0, 64)));
    done(&b, 1);
    require(b.memory, 64, 7);
}

/* The process is gone before the NIC reads its buffers. */
void lawful_end_in_mid_transfer(void)
{
    fill(&a, 0, BYTES, 7);
    for (int i = 0; i < 8; i++)
        CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, i * KIB, 64 * KIB)));
    _exit(0);
}

/* Hangs. Each prints a line once it has nothing more to do. */

static void hang_on(struct end *end, bool by_event)
{
    struct ibv_wc wc;

    CHECK(by_event || !ibv_poll_cq(end->cq, 1, &wc));
    puts("waiting");
    fflush(stdout);
    by_event ? await_event(end) : done(end, 1);
    _exit(1);
}

static void send_one(int flags)
{
    struct ibv_sge payload = part(&a, 0, 8);
    struct ibv_send_wr wr = WR(SEND, .sg_list = &payload, .num_sge = 1, .send_flags = flags), *bad;

    CHECK(!ibv_post_send(a.qp, &wr, &bad));
}

void hang_no_receive(void)
{
    send_one(IBV_SEND_SIGNALED); /* named */
    hang_on(&a, false);
}

void hang_unsignaled(void)
{
    CHECK(!expect(&b, 0, part(&b, 0, 8)));
    send_one(0); /* named */
    done(&b, 1);
    hang_on(&a, false); /* named */
}

static void arrive(void)
{
    CHECK(!expect(&b, 0, part(&b, 0, 8)));
    send_one(IBV_SEND_SIGNALED);
    done(&a, 1);
}

void hang_unarmed(void)
{
    arrive();
    hang_on(&b, true); /* named */
}

void hang_armed_late(void)
{
    arrive();
    arm(&b);
    hang_on(&b, true); /* named */
}

void hang_unsolicited(void)
{
    CHECK(!ibv_req_notify_cq(b.cq, 1));
    arrive();
    hang_on(&b, true); /* named */
}

void hang_wrong_queue(void)
{
    struct end other = b;

    CHECK(other.cq = ibv_create_cq(b.context, 1, NULL, NULL, 0));
    arrive();
    hang_on(&other, false); /* named */
}

void hang_nothing_posted(void) { hang_on(&a, false); /* named */ }

void hang_peer_gone(void)
{
    CHECK(!expect(&b, 0, part(&b, 0, 8))); /* named */
    CHECK(!ibv_destroy_qp(a.qp));
    hang_on(&b, false);
}

void hang_unacknowledged(void)
{
    arm(&b);
    arrive();
    await_event(&b);
    CHECK(!ibv_destroy_qp(b.qp));
    puts("waiting");
    fflush(stdout);
    ibv_destroy_cq(b.cq); /* named */
}

static struct rdma_cm_id *with_an_unacknowledged_event(void)
{
    struct sockaddr_in local = {AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    struct rdma_event_channel *channel = rdma_create_event_channel();
    struct rdma_cm_event *event;
    struct rdma_cm_id *id;

    CHECK(!rdma_create_id(channel, &id, NULL, RDMA_PS_TCP));
    CHECK(!rdma_resolve_addr(id, NULL, (struct sockaddr *)&local, 1000));
    CHECK(!rdma_get_cm_event(channel, &event));
    puts("waiting");
    fflush(stdout);
    return id;
}

void hang_destroyed_id(void) { rdma_destroy_id(with_an_unacknowledged_event()); /* named */ }

void hang_migrated_id(void)
{
    rdma_migrate_id(with_an_unacknowledged_event(), rdma_create_event_channel()); /* named */
}

/* Mistakes that a card reports too */

void beyond_region(void)
{
    struct ibv_mr *mr = on_heap(&b, b.memory, 8); /* named */
    struct ibv_send_wr write = WR(RDMA_WRITE, .wr.rdma = {(uintptr_t)mr->addr, mr->rkey});

    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), part(&a, 0, 9)));
    CHECK(!post(&a, write, part(&a, 0, wrong ? 9 : 8))); /* named */
    done(&a, 1);
    completion(&a, wrong ? IBV_WC_REM_ACCESS_ERR : IBV_WC_SUCCESS);
}

void old_key(void)
{
    struct ibv_send_wr write = WR(RDMA_WRITE, AT(b, 0));

    CHECK(!wrong || !ibv_dereg_mr(b.mr));    /* named */
    CHECK(!post(&a, write, part(&a, 0, 8))); /* named */
    completion(&a, wrong ? IBV_WC_REM_ACCESS_ERR : IBV_WC_SUCCESS);
}

void ignored_refusal(void)
{
    CHECK(wrong || !ibv_destroy_qp(a.qp));
    ibv_destroy_cq(a.cq); /* named */
}

void beyond_block(void)
{
    struct ibv_mr *mr = on_heap(&a, calloc(1, wrong ? 100 : 101), 101);

    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), all_of(mr))); /* named */
    done(&a, 1);
}

int main(int count, char **words)
{
    void (*scene)(void) = dlsym(RTLD_DEFAULT, words[1]);

    wrong = !strcmp(words[2], "wrong");
    open_pair(&a, &b, IBV_QPT_RC);
    scene();
}
