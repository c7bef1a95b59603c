/* Checks of InfiniBand ports, separate networks and removed devices. The first argument names one. */
#include "connected.h"

#include <endian.h>
#include <pthread.h>
#include <rdma/rdma_cma.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <time.h>

enum { RTR = IBV_QP_STATE | IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN |
             IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER,
       INIT = IBV_QP_STATE | IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS };

static struct ibv_device **devices;
static int count;
static struct end one, other;

static struct ibv_port_attr port_of(struct end *end)
{
    struct ibv_port_attr port;

    CHECK(!ibv_query_port(end->context, 1, &port));
    return port;
}

static struct ibv_qp_attr towards(struct end *peer)
{
    struct ibv_qp_attr attr = {.path_mtu = IBV_MTU_1024, .qp_access_flags = REMOTE, .qkey = QKEY,
                               .dest_qp_num = peer->qp->qp_num, .ah_attr = path_to(peer),
                               .port_num = 1, .timeout = 14, .retry_cnt = 7};

    if ((attr.ah_attr.dlid = port_of(peer).lid))
        attr.ah_attr.is_global = 0;
    return attr;
}

static void open_both(int index, enum ibv_qp_type type)
{
    open_end(&one, devices[0], type);
    open_end(&other, devices[index], type);
}

static void write_ends_with(enum ibv_wc_status status)
{
    one.memory[0]++;
    CHECK(!post(&one, WR(RDMA_WRITE, AT(other, 0)), part(&one, 0, 8)));
    completion(&one, status);
    CHECK((other.memory[0] == one.memory[0]) == (status == IBV_WC_SUCCESS));
}

/* The other end's attributes are right. */
static void connect_with(struct ibv_qp_attr attr, enum ibv_wc_status status)
{
    attr.retry_cnt = status == IBV_WC_SUCCESS ? 7 : 0;
    move_to_rts(one.qp, attr);
    move_to_rts(other.qp, towards(&one));
    write_ends_with(status);
}

static void check_attributes(void)
{
    struct ibv_gid_entry row;
    struct ibv_qp_init_attr init;
    __be16 pkey;

    open_both(1, IBV_QPT_RC);
    struct ibv_port_attr port = port_of(&one);
    CHECK(port.link_layer == IBV_LINK_LAYER_INFINIBAND && port.sm_lid && !port.flags);
    CHECK(port.lid && port.lid < 0xc000 && port.lid != port_of(&other).lid);
    CHECK(!ibv_query_gid_ex(one.context, 1, 0, &row, 0) && row.gid_type == IBV_GID_TYPE_IB);
    CHECK(be64toh(row.gid.global.subnet_prefix) == 0xfe80ull << 48 && !row.ndev_ifindex);
    CHECK(!ibv_query_pkey(one.context, 1, 0, &pkey) && pkey == 0xffff);
    CHECK(!ibv_query_pkey(one.context, 1, 1, &pkey) && be16toh(pkey) == 0x8001);
    CHECK(ibv_get_pkey_index(one.context, 1, pkey) == 1);
    CHECK(ibv_query_pkey(one.context, 1, port.pkey_tbl_len, &pkey));

    struct ibv_qp_attr attr = towards(&other), back = towards(&one), shown;
    attr.qp_state = IBV_QPS_INIT;
    attr.pkey_index = port.pkey_tbl_len;
    CHECK(ibv_modify_qp(one.qp, &attr, INIT) == EINVAL);
    attr.pkey_index = back.pkey_index = 1;
    CHECK(!ibv_modify_qp(one.qp, &attr, INIT));
    attr.qp_state = IBV_QPS_RTR;
    attr.ah_attr.sl = 16;
    CHECK(ibv_modify_qp(one.qp, &attr, RTR) == EINVAL);
    CHECK(!ibv_create_ah(one.pd, &attr.ah_attr) && errno == EINVAL);
    attr.ah_attr.sl = 15;
    attr.ah_attr.grh.sgid_index = 200; /* it does not count without is_global */
    back.ah_attr.is_global = 1;
    move_to_rts(one.qp, attr);
    move_to_rts(other.qp, back);
    write_ends_with(IBV_WC_SUCCESS);
    CHECK(!ibv_query_qp(one.qp, &shown, IBV_QP_AV | IBV_QP_PKEY_INDEX, &init));
    CHECK(shown.ah_attr.dlid == attr.ah_attr.dlid && !shown.ah_attr.is_global);
    CHECK(shown.ah_attr.sl == 15 && shown.pkey_index == 1);
    CHECK(!ibv_query_qp(other.qp, &shown, IBV_QP_AV, &init) && shown.ah_attr.is_global);
    CHECK(!memcmp(&shown.ah_attr.grh.dgid, &row.gid, sizeof row.gid));
}

static void check_wrong(const char *what)
{
    open_both(1, IBV_QPT_RC);
    struct ibv_qp_attr attr = towards(&other);

    if (!strcmp(what, "partition"))
        attr.pkey_index = 1;
    if (!strcmp(what, "lid"))
        attr.ah_attr.dlid = port_of(&one).lid;
    if (!strcmp(what, "no_lid")) {
        attr.ah_attr.dlid = 0;
        attr.ah_attr.is_global = 1;
    }
    if (!strcmp(what, "gid")) {
        attr.ah_attr.grh = path_to(&one).grh;
        attr.ah_attr.is_global = 1;
    }
    connect_with(attr, IBV_WC_RETRY_EXC_ERR);
}

static void check_reply(void)
{
    struct ibv_ah_attr path;

    open_both(1, IBV_QPT_UD);
    struct ibv_qp_attr attr = towards(&other);
    move_to_rts(one.qp, attr);
    move_to_rts(other.qp, attr);
    struct ibv_ah *ah = ibv_create_ah(one.pd, &attr.ah_attr);
    CHECK(ah && !expect(&other, 1, part(&other, 0, 100)));
    CHECK(!post(&one, WR(SEND, .wr.ud = {ah, other.qp->qp_num, QKEY}), part(&one, 0, 8)));
    struct ibv_wc wc = completion(&other, IBV_WC_SUCCESS);
    CHECK(!ibv_init_ah_from_wc(other.context, 1, &wc, (void *)other.memory, &path));
    CHECK(path.dlid == port_of(&one).lid && !path.is_global);
}

static atomic_bool has_failed;

static void *connect_in_vain(void *peer)
{
    struct ibv_qp *qp = new_qp(&one, IBV_QPT_RC);
    struct ibv_qp_attr attr = towards(peer);
    struct ibv_qp_init_attr init;
    struct timespec start, end;

    attr.qp_state = IBV_QPS_INIT;
    CHECK(!ibv_modify_qp(qp, &attr, INIT));
    attr.qp_state = IBV_QPS_RTR;
    clock_gettime(CLOCK_MONOTONIC, &start);
    CHECK(ibv_modify_qp(qp, &attr, RTR) == ETIMEDOUT);
    clock_gettime(CLOCK_MONOTONIC, &end);
    has_failed = true;
    CHECK(end.tv_sec - start.tv_sec + (end.tv_nsec - start.tv_nsec) / 1e9 >= 1);
    CHECK(!ibv_query_qp(qp, &attr, IBV_QP_STATE, &init) && attr.qp_state == IBV_QPS_INIT);
    return NULL;
}

/* The first two devices share a network, and the last is on another. */
static void check_networks(void)
{
    struct end far;

    open_both(1, IBV_QPT_RC);
    connect_with(towards(&other), IBV_WC_SUCCESS);
    if (port_of(&one).lid) {
        open_both(count - 1, IBV_QPT_RC);
        connect_with(towards(&other), IBV_WC_RETRY_EXC_ERR);
        return;
    }
    open_end(&far, devices[count - 1], IBV_QPT_RC);
    connect_in_vain(&far);
    CHECK(!ibv_create_ah(one.pd, (struct ibv_ah_attr[]){path_to(&far)}) && errno == ETIMEDOUT);
}

/* The test makes the wait for a neighbour endless, and sends a line once it has begun. */
static void check_meanwhile(void)
{
    struct end far;
    pthread_t thread;

    open_both(1, IBV_QPT_RC);
    open_end(&far, devices[count - 1], IBV_QPT_RC);
    CHECK(!pthread_create(&thread, NULL, connect_in_vain, &far));
    CHECK(getchar() == '\n');
    connect_with(towards(&other), IBV_WC_SUCCESS);
    CHECK(!has_failed);
}

/* The first post_send removes the first device, and the second brings it back. */
static void check_removal(void)
{
    struct ibv_async_event event;
    int left;

    open_both(1, IBV_QPT_RC);
    connect_with(towards(&other), IBV_WC_WR_FLUSH_ERR);
    CHECK(!ibv_get_async_event(one.context, &event) && event.event_type == IBV_EVENT_DEVICE_FATAL);
    struct ibv_device **list = ibv_get_device_list(&left);
    CHECK(left == 1 && list[0] == devices[1] && !list[1]);
    CHECK(!ibv_open_device(devices[0]) && errno == ENODEV);
    CHECK(access(devices[0]->ibdev_path, F_OK) && access("/dev/infiniband/uverbs0", F_OK));
    struct ibv_context **contexts = rdma_get_devices(&left);
    CHECK(left == 1 && contexts[0]->device == devices[1]);

    write_ends_with(IBV_WC_WR_FLUSH_ERR);
    CHECK(!ibv_alloc_pd(one.context) && errno == EIO);
    CHECK((devices = ibv_get_device_list(&left)) && left == 2);
    CHECK(!access(devices[0]->ibdev_path, F_OK) && !access("/dev/infiniband/uverbs0", F_OK));
    open_both(1, IBV_QPT_RC);
    connect_with(towards(&other), IBV_WC_SUCCESS);
}

int main(int argc, char **argv)
{
    CHECK(argc > 1 && (devices = ibv_get_device_list(&count)));
    if (!strcmp(argv[1], "attributes"))
        check_attributes();
    else if (!strcmp(argv[1], "reply"))
        check_reply();
    else if (!strcmp(argv[1], "networks"))
        check_networks();
    else if (!strcmp(argv[1], "meanwhile"))
        check_meanwhile();
    else if (!strcmp(argv[1], "removal"))
        check_removal();
    else
        check_wrong(argv[1]);
    return 0;
}
