/* Each case expects one plan of faults, and checks what a program sees of it. */
#include <fcntl.h>

#include "connected.h"

static struct end a, b;
static const char *name;

#define CASE(word) if (!strcmp(name, word))
#define WRITE(id) post(&a, WR(RDMA_WRITE, .wr_id = id, AT(b, 0)), part(&a, 0, 8))

/* Have the test inject the fault now. */
static void ask_for_fault(void)
{
    CHECK(write(1, "ready\n", 6) == 6 && read(0, &(char){0}, 1) == 1);
}

static struct ibv_async_event event_of(struct end *end, enum ibv_event_type type)
{
    struct ibv_async_event event;

    CHECK(!ibv_get_async_event(end->context, &event) && event.event_type == type);
    ibv_ack_async_event(&event);
    return event;
}

static enum ibv_qp_state state_of(struct ibv_qp *qp)
{
    struct ibv_qp_attr attr;

    CHECK(!ibv_query_qp(qp, &attr, IBV_QP_STATE, &(struct ibv_qp_init_attr){0}));
    return attr.qp_state;
}

static void check_port(enum ibv_port_state state, const char *word)
{
    struct ibv_port_attr port;
    char command[256];

    CHECK(!ibv_query_port(a.context, 1, &port) && port.state == state);
    sprintf(command, "cd %s && grep -q %s ports/1/state && rdma link show %s/1 | grep -q 'state %s'",
            a.context->device->ibdev_path, word, a.context->device->name, word);
    CHECK(!system(command));
}

static void reconnect(void)
{
    a.qp = new_qp(&a, IBV_QPT_RC);
    b.qp = new_qp(&b, IBV_QPT_RC);
    connect_end(&a, &b);
    connect_end(&b, &a);
}

static void check_writes(void)
{
    a.memory[0]++;
    CHECK(!WRITE(0));
    completion(&a, IBV_WC_SUCCESS);
    CHECK(b.memory[0] == a.memory[0]);
}

int main(int count, char **words)
{
    name = words[1];
    open_pair(&a, &b, IBV_QPT_RC);
    CASE("outage") {
        ask_for_fault();
        CHECK(event_of(&a, IBV_EVENT_PORT_ERR).element.port_num == 1);
        check_port(IBV_PORT_DOWN, "DOWN");
        CHECK(state_of(a.qp) == IBV_QPS_RTS);
        a.memory[0] = 1;
        CHECK(!WRITE(1) && !WRITE(2));
        completion(&a, IBV_WC_RETRY_EXC_ERR);
        completion(&a, IBV_WC_WR_FLUSH_ERR);
        CHECK(!b.memory[0]);
        ask_for_fault();
        event_of(&a, IBV_EVENT_PORT_ACTIVE);
        check_port(IBV_PORT_ACTIVE, "ACTIVE");
        reconnect();
        check_writes();
    }
    CASE("flap") { /* the port is down between two sends, whose retries outlast that */
        CHECK(!WRITE(1) && !WRITE(2));
        event_of(&a, IBV_EVENT_PORT_ERR);
        event_of(&a, IBV_EVENT_PORT_ACTIVE);
        completion(&a, IBV_WC_SUCCESS);
        completion(&a, IBV_WC_SUCCESS);
    }
    CASE("gid") {
        union ibv_gid before = path_to(&a).grh.dgid, now;
        struct ibv_ah_attr old_path = path_to(&b);
        struct ibv_gid_entry rows[256];
        check_writes();
        CHECK(event_of(&a, IBV_EVENT_GID_CHANGE).element.port_num == 1);
        CHECK(!ibv_query_gid(a.context, 1, 0, &now) && !now.global.interface_id);
        CHECK(!ibv_create_ah(a.pd, &old_path) && errno == EINVAL);
        CHECK(ibv_query_gid_table(a.context, rows, 256, 0) > 0 && rows[0].gid_index > 0);
        CHECK(!memcmp(&rows[0].gid, &before, sizeof before));
        old_path.grh.sgid_index = rows[0].gid_index;
        CHECK(ibv_create_ah(a.pd, &old_path));
    }
    CASE("fatal") {
        CHECK(!expect(&a, 7, part(&a, 0, 8)) && !WRITE(1));
        event_of(&a, IBV_EVENT_DEVICE_FATAL);
        CHECK(completion(&a, IBV_WC_WR_FLUSH_ERR).wr_id == 7);
        CHECK(completion(&a, IBV_WC_WR_FLUSH_ERR).wr_id == 1);
        CHECK(!ibv_alloc_pd(a.context) && errno == EIO);
        close_end(&a);
        open_pair(&a, &b, IBV_QPT_RC);
        check_writes();
    }
    CASE("reset") { /* a fatal error in the strict profile */
        CHECK(!WRITE(1));
        event_of(&a, IBV_EVENT_DEVICE_FATAL);
        CHECK(ibv_destroy_qp(a.qp) == EIO && !ibv_close_device(a.context));
        open_pair(&a, &b, IBV_QPT_RC);
        check_writes();
    }
    CASE("qp") {
        check_writes();
        CHECK(!WRITE(2));
        CHECK(event_of(&a, IBV_EVENT_QP_FATAL).element.qp == a.qp);
        completion(&a, IBV_WC_WR_FLUSH_ERR);
        CHECK(state_of(a.qp) == IBV_QPS_ERR && state_of(b.qp) == IBV_QPS_RTS);
    }
    CASE("status") {
        for (int id = 1; id <= 4; id++) {
            a.memory[id] = id;
            CHECK(!post(&a, WR(RDMA_WRITE, .wr_id = id, AT(b, id)), part(&a, id, 1)));
        }
        completion(&a, IBV_WC_SUCCESS);
        completion(&a, IBV_WC_SUCCESS);
        CHECK(completion(&a, IBV_WC_REM_OP_ERR).wr_id == 3);
        completion(&a, IBV_WC_WR_FLUSH_ERR);
        CHECK(!memcmp(b.memory, "\0\1\2\0\0", 5) && state_of(a.qp) == IBV_QPS_ERR);
    }
    CASE("batch") {
        struct ibv_qp_ex *qp = ibv_qp_to_qp_ex(a.qp);
        ibv_wr_start(qp);
        for (qp->wr_id = 1, qp->wr_flags = IBV_SEND_SIGNALED; qp->wr_id <= 3; qp->wr_id++) {
            CHECK(!expect(&b, 0, part(&b, 0, 8)));
            ibv_wr_send(qp);
        }
        CHECK(!ibv_wr_complete(qp));
        completion(&a, IBV_WC_SUCCESS);
        CHECK(completion(&a, IBV_WC_GENERAL_ERR).wr_id == 2);
    }
    CASE("calls") { /* open_pair has registered once */
        struct ibv_wc wc;
        CHECK(ibv_reg_mr(a.pd, a.memory, 8, 0));
        CHECK(!ibv_reg_mr(a.pd, a.memory, 8, 0) && errno == ENOMEM);
        CHECK(ibv_reg_mr(a.pd, a.memory, 8, 0));
        CHECK(ibv_poll_cq(a.cq, 1, &wc) < 0);
        CHECK(expect(&a, 0, part(&a, 0, 8)) == EPERM && !expect(&a, 0, part(&a, 0, 8)));
        CHECK(WRITE(1) == EAGAIN);
        check_writes();
        CHECK(ibv_destroy_qp(a.qp) == EBUSY && !ibv_destroy_qp(a.qp));
    }
    CASE("peer") { /* the second end writes to the first, which the plan has broken */
        CHECK(!WRITE(1));
        completion(&a, IBV_WC_WR_FLUSH_ERR);
        CHECK(!ibv_destroy_qp(a.qp) && !post(&b, WR(RDMA_WRITE, AT(a, 0)), part(&b, 0, 8)));
        completion(&b, IBV_WC_RETRY_EXC_ERR);
    }
    CASE("mistake") { /* the program's own, on a later connection */
        reconnect();
        CHECK(!ibv_destroy_qp(b.qp) && !WRITE(1));
        completion(&a, IBV_WC_RETRY_EXC_ERR);
    }
    CASE("count") { /* prints the number of the send that is refused */
        int number = 1;
        for (; !WRITE(0); number++)
            completion(&a, IBV_WC_SUCCESS);
        printf("%d\n", number);
    }
    return 0;
}
