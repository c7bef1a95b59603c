/* Writes records from one queue pair into the memory behind another, and compares them.
 * After a failed completion it connects anew, and repeats the records that are unconfirmed. */
#include <errno.h>
#include <infiniband/verbs.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { RECORDS = 200, RECORD_BYTES = 4096, DEPTH = 16, MOST_CONNECTIONS = 3, PORT = 1, GID = 1 };

/* The bug of `make bug` is a value above DEPTH. */
#ifndef SIGNAL_EVERY
#define SIGNAL_EVERY DEPTH
#endif

/* The data race of `make race` is a value below DEPTH. */
#ifndef BUFFERS
#define BUFFERS RECORDS
#endif

static char source[BUFFERS][RECORD_BYTES], target[RECORDS][RECORD_BYTES];
static struct ibv_context *context;
static struct ibv_pd *pd;
static struct ibv_cq *cq;
static struct ibv_mr *source_mr, *target_mr;

static void check(int is_well, const char *call)
{
    if (!is_well) {
        perror(call);
        exit(1);
    }
}

static struct ibv_qp *new_qp(void)
{
    struct ibv_qp_init_attr init = {
        .send_cq = cq, .recv_cq = cq, .cap = {DEPTH, 1, 1, 1}, .qp_type = IBV_QPT_RC};
    struct ibv_qp *qp = ibv_create_qp(pd, &init);

    check(qp != NULL, "ibv_create_qp");
    return qp;
}

static void connect_to(struct ibv_qp *qp, struct ibv_qp *peer)
{
    const int masks[] = {IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS,
                         IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN |
                             IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER,
                         IBV_QP_SQ_PSN | IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY |
                             IBV_QP_MAX_QP_RD_ATOMIC};
    struct ibv_qp_attr attr = {
        .port_num = PORT,
        .qp_access_flags = IBV_ACCESS_REMOTE_WRITE,
        .path_mtu = IBV_MTU_1024,
        .dest_qp_num = peer->qp_num,
        .ah_attr = {.is_global = 1, .port_num = PORT, .grh = {.sgid_index = GID, .hop_limit = 1}},
        .timeout = 14,
        .retry_cnt = 7};

    check(!ibv_query_gid(context, PORT, GID, &attr.ah_attr.grh.dgid), "ibv_query_gid");
    for (int step = 0; step < 3; step++) {
        attr.qp_state = IBV_QPS_INIT + step;
        check(!(errno = ibv_modify_qp(qp, &attr, IBV_QP_STATE | masks[step])), "ibv_modify_qp");
    }
}

static void post(struct ibv_qp *qp, int record, int is_signaled)
{
    char *buffer = memset(source[record % BUFFERS], record + 1, RECORD_BYTES);
    struct ibv_sge payload = {(uintptr_t)buffer, RECORD_BYTES, source_mr->lkey};
    struct ibv_send_wr *refused, wr = {.sg_list = &payload,
                                       .num_sge = 1,
                                       .opcode = IBV_WR_RDMA_WRITE,
                                       .send_flags = is_signaled ? IBV_SEND_SIGNALED : 0,
                                       .wr.rdma = {(uintptr_t)target[record], target_mr->rkey}};

    check(!(errno = ibv_post_send(qp, &wr, &refused)), "ibv_post_send");
    /* Real programs work between their sends, so the queue looks empty to soft-RoCE. */
    nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
}

static int has_succeeded(void)
{
    struct ibv_wc wc;
    int count;

    while (!(count = ibv_poll_cq(cq, 1, &wc))) {}
    check(count > 0, "ibv_poll_cq");
    if (wc.status != IBV_WC_SUCCESS)
        printf("%s, connecting again\n", ibv_wc_status_str(wc.status));
    return wc.status == IBV_WC_SUCCESS;
}

/* Write from record `confirmed` on, over a new connection. Return how many are confirmed then. */
static int ship(int confirmed)
{
    struct ibv_qp *sender = new_qp(), *receiver = new_qp();

    connect_to(sender, receiver);
    connect_to(receiver, sender);
    for (int posted = confirmed; posted < RECORDS;) {
        int is_signaled = posted + 1 == RECORDS || posted + 1 - confirmed == SIGNAL_EVERY;
        post(sender, posted++, is_signaled);
        if (is_signaled && !has_succeeded())
            break;
        confirmed = is_signaled ? posted : confirmed;
    }
    check(!ibv_destroy_qp(sender) && !ibv_destroy_qp(receiver), "ibv_destroy_qp");
    return confirmed;
}

static int have_all_arrived(void)
{
    for (int record = 0; record < RECORDS; record++)
        for (int offset = 0; offset < RECORD_BYTES; offset++)
            if (target[record][offset] != (char)(record + 1))
                return 0;
    return 1;
}

int main(void)
{
    const int writable = IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_WRITE;
    struct ibv_device **devices = ibv_get_device_list(NULL);
    int confirmed = 0;

    check(devices && devices[0] && (context = ibv_open_device(devices[0])), "ibv_open_device");
    ibv_free_device_list(devices);
    check((pd = ibv_alloc_pd(context)) != NULL, "ibv_alloc_pd");
    check((cq = ibv_create_cq(context, 4 * DEPTH, NULL, NULL, 0)) != NULL, "ibv_create_cq");
    check((source_mr = ibv_reg_mr(pd, source, sizeof source, 0)) != NULL, "ibv_reg_mr");
    check((target_mr = ibv_reg_mr(pd, target, sizeof target, writable)) != NULL, "ibv_reg_mr");
    for (int tries = 0; confirmed < RECORDS && tries < MOST_CONNECTIONS; tries++)
        confirmed = ship(confirmed);
    if (confirmed < RECORDS || !have_all_arrived()) {
        fputs("records are missing or wrong\n", stderr);
        return 1;
    }
    printf("all %d records have arrived\n", RECORDS);
    return ibv_dereg_mr(source_mr) || ibv_dereg_mr(target_mr) || ibv_destroy_cq(cq) ||
           ibv_dealloc_pd(pd) || ibv_close_device(context);
}
