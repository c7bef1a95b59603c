/* Mistakes that a card shows and soft-RoCE hides. Each case prints how many calls have succeeded. */
#define _GNU_SOURCE
#include <malloc.h>
#include <sys/resource.h>

#include "connected.h"

enum { ASKED = 16, TRIES = 100, PAGE = 4096, MANY = 65536 };

static struct end a, b;
static const char *name;

#define CASE(word) if (!strcmp(name, word))
#define MAP(at, nbytes, flags)                                                                     \
    mmap(at, nbytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | flags, -1, 0)

static struct ibv_qp *small_qp(struct end *end)
{
    struct ibv_qp_init_attr init = {
        .send_cq = end->cq, .recv_cq = end->cq, .cap = {ASKED, ASKED, 1, 1}, .qp_type = IBV_QPT_RC};

    return ibv_create_qp(end->pd, &init);
}

/* Post a WRITE, and wait until it has arrived. */
static int write_once(int flags)
{
    struct ibv_sge payload = part(&a, 0, 1);
    struct ibv_send_wr *refused, wr = WR(RDMA_WRITE, .sg_list = &payload, .num_sge = 1,
                                         .send_flags = flags, AT(b, 0));
    a.memory[0]++;
    int error = ibv_post_send(a.qp, &wr, &refused);
    while (!error && *(volatile unsigned char *)b.memory != a.memory[0])
        usleep(100);
    CHECK(!error || error == ENOMEM);
    return error;
}

static int writes_from(struct ibv_mr *mr, void *address)
{
    struct ibv_wc wc;

    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), (struct ibv_sge){(uintptr_t)address, 8, mr->lkey}));
    while (!ibv_poll_cq(a.cq, 1, &wc)) {}
    return wc.status == IBV_WC_SUCCESS;
}

static int run(void)
{
    int done = 0;

    CASE("unsignaled") while (done < TRIES && !write_once(0)) done++;
    CASE("unpolled") while (done < TRIES && !write_once(IBV_SEND_SIGNALED)) done++;
    CASE("signaled_in_time") for (; done < TRIES; done++) {
        int is_last = done % ASKED == ASKED - 1;
        CHECK(!write_once(is_last ? IBV_SEND_SIGNALED : 0));
        if (is_last)
            completion(&a, IBV_WC_SUCCESS);
    }
    CASE("reset") for (; done < TRIES; done++) { /* a reset frees the slots too */
        CHECK(!write_once(0));
        if (done % ASKED != ASKED - 1)
            continue;
        for (struct end *end = &a; end; end = end == &a ? &b : NULL) {
            CHECK(!ibv_modify_qp(end->qp, &(struct ibv_qp_attr){IBV_QPS_RESET}, IBV_QP_STATE));
            connect_end(end, end == &a ? &b : &a);
        }
    }
    CASE("flushed") for (; done < TRIES; done++) {
        CHECK(!ibv_modify_qp(a.qp, &(struct ibv_qp_attr){IBV_QPS_ERR}, IBV_QP_STATE));
        CHECK(!writes_from(a.mr, a.memory));
    }
    CASE("receives") while (done < TRIES && !expect(&a, 0, part(&a, 0, 8))) done++;
    CASE("completions") {
        struct ibv_wc wcs[TRIES];
        a.cq = ibv_create_cq(a.context, ASKED, NULL, NULL, 0);
        a.qp = new_qp(&a, IBV_QPT_RC);
        connect_end(&a, &b);
        for (int i = 0; i <= ASKED; i++)
            CHECK(!expect(&a, 0, part(&a, 0, 8)));
        CHECK(!ibv_modify_qp(a.qp, &(struct ibv_qp_attr){IBV_QPS_ERR}, IBV_QP_STATE));
        done = ibv_poll_cq(a.cq, TRIES, wcs);
    }
    CASE("memlock") { /* open_pair has pinned 2 MiB, on both devices together */
        struct ibv_mr *mr, *last;
        CHECK(!setrlimit(RLIMIT_MEMLOCK, &(struct rlimit){0})); /* this limit has no effect */
        for (; done < TRIES && (mr = ibv_reg_mr(a.pd, a.memory + PAGE - 1, 2, 0)); done++)
            last = mr;
        CHECK(done == TRIES || errno == ENOMEM);
        CHECK(!ibv_dereg_mr(last) && ibv_reg_mr(a.pd, a.memory, 2 * PAGE, 0));
    }
    CASE("munmap") {
        CHECK(!munmap(a.memory, BYTES) && MAP(a.memory, BYTES, MAP_FIXED_NOREPLACE) == a.memory);
        done = writes_from(a.mr, a.memory);
    }
    CASE("mapped_over_target") {
        CHECK(MAP(b.memory, PAGE, MAP_FIXED) == b.memory);
        done = writes_from(a.mr, a.memory);
    }
    CASE("mremap") {
        CHECK(mremap(a.memory, BYTES, PAGE, 0) == a.memory);
        CHECK(MAP(a.memory + PAGE, PAGE, MAP_FIXED_NOREPLACE) == a.memory + PAGE);
        done = writes_from(a.mr, a.memory) + writes_from(a.mr, a.memory + PAGE);
    }
    CASE("free") {
        mallopt(M_MMAP_THRESHOLD, BYTES / 2);
        void *volatile block = malloc(BYTES);
        struct ibv_mr *mr = ibv_reg_mr(a.pd, block, BYTES, 0);
        free(block);
        CHECK(malloc(BYTES) == block);
        done = writes_from(mr, block);
    }
    CASE("unmapped_unused") { /* the rest of a region stays usable, and so does a new region */
        unsigned char *middle = a.memory + PAGE;
        CHECK(!munmap(middle, PAGE) && MAP(middle, PAGE, MAP_FIXED) == middle);
        done = writes_from(a.mr, middle - 8) + writes_from(a.mr, middle + PAGE) +
               writes_from(ibv_reg_mr(a.pd, middle, PAGE, 0), middle);
        CHECK(!munmap(a.memory, BYTES) && !ibv_dereg_mr(a.mr));
    }
    CASE("many") {
        int count = atoi(getenv("COUNT") ?: "0") ?: MANY;
        for (; done < count; done++)
            CHECK((b.mr = ibv_reg_mr(b.pd, b.memory, 8, IBV_ACCESS_LOCAL_WRITE | REMOTE)) &&
                  (a.qp = small_qp(&a)));
        b.qp = small_qp(&b);
        connect_end(&a, &b);
        connect_end(&b, &a);
        CHECK(writes_from(a.mr, a.memory));
    }
    return done;
}

int main(int count, char **words)
{
    name = words[1];
    open_pair(&a, &b, IBV_QPT_RC);
    a.qp = small_qp(&a);
    b.qp = small_qp(&b);
    connect_end(&a, &b);
    connect_end(&b, &a);
    printf("%d\n", run());
    return 0;
}
