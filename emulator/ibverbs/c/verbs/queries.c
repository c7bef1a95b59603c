/* Attributes of a device and of its port. */
#include "objects.h"

#include <time.h>

enum { WIDTH_4X = 2, SPEED_25_GBPS = 32, LINK_UP = 5, SYSFS_ROCE_V2 = 1 };
enum { GID_ROWS = 1024, POLLING = 2 };

/* An Ethernet port has only the first. */
static const uint16_t pkeys[] = {KV_PKEYS};

/* Fill a struct whose size comes from the program's header, which may be older or newer. */
static int hand_over(void *theirs, size_t their_bytes, const void *ours, size_t our_bytes)
{
    memset(theirs, 0, their_bytes);
    memcpy(theirs, ours, their_bytes < our_bytes ? their_bytes : our_bytes);
    return 0;
}

static int check_port(struct ibv_context *context, uint32_t port)
{
    if (port != PORT)
        return REFUSE("a query", EINVAL, "there is no port %u; use port 1", port);
    return kv_removal_error(context);
}

__be64 ibv_get_device_guid(struct ibv_device *device)
{
    return htobe64(((struct kv_device *)device)->guid);
}

int ibv_query_device(struct ibv_context *context, struct ibv_device_attr *out)
{
    *out = kv_context_of(context)->attributes;
    strcpy(out->fw_ver, KV_FIRMWARE);
    out->atomic_cap = IBV_ATOMIC_HCA;
    out->node_guid = out->sys_image_guid = ibv_get_device_guid(context->device);
    return kv_removal_error(context);
}

static int query_device_ex(struct ibv_context *context, const struct ibv_query_device_ex_input *in,
                           struct ibv_device_attr_ex *out, size_t nbytes)
{
    struct ibv_device_attr_ex all = {.completion_timestamp_mask = UINT64_MAX,
                                     .hca_core_clock = KV_CLOCK_KHZ,
                                     .phys_port_cnt_ex = 1};

    int error = ibv_query_device(context, &all.orig_attr);
    all.device_cap_flags_ex = all.orig_attr.device_cap_flags;
    return error ?: hand_over(out, nbytes, &all, sizeof all);
}

static int query_port(struct ibv_context *context, uint8_t port, struct ibv_port_attr *out,
                      size_t nbytes)
{
    bool is_down = LOAD(kv_context_of(context)->device->is_down);
    struct ibv_port_attr all = {.state = is_down ? IBV_PORT_DOWN : IBV_PORT_ACTIVE,
                                .max_mtu = IBV_MTU_4096,
                                .active_mtu = kv_context_of(context)->mtu,
                                .gid_tbl_len = kv_context_of(context)->gid_table_length,
                                .port_cap_flags = IBV_PORT_CM_SUP | IBV_PORT_IP_BASED_GIDS,
                                .max_msg_sz = KV_MAX_MESSAGE_BYTES,
                                .pkey_tbl_len = kv_context_of(context)->attributes.max_pkeys,
                                .max_vl_num = 1,
                                .active_width = WIDTH_4X,
                                .active_speed = SPEED_25_GBPS,
                                .phys_state = is_down ? POLLING : LINK_UP,
                                .link_layer = IBV_LINK_LAYER_ETHERNET,
                                .flags = IBV_QPF_GRH_REQUIRED};

    if ((all.lid = kv_context_of(context)->lid)) {
        all.sm_lid = KV_SM_LID;
        all.link_layer = IBV_LINK_LAYER_INFINIBAND;
        all.port_cap_flags = IBV_PORT_CM_SUP;
        all.flags = 0;
    }
    return check_port(context, port) ?: hand_over(out, nbytes, &all, sizeof all);
}

int(ibv_query_port)(struct ibv_context *context, uint8_t port, struct _compat_ibv_port_attr *out)
{
    return query_port(context, port, (void *)out, offsetof(struct ibv_port_attr, port_cap_flags2));
}

/* The unit is 100 Mbit/s. */
int ibv_query_port_speed(struct ibv_context *context, uint32_t port, uint64_t *speed)
{
    *speed = 1000;
    return check_port(context, port);
}

/* Fill in a row of the GID table; return an errno, which is ENODATA for an empty row.
 * Programs search the tables of hardware and soft-RoCE without asking for their length. */
static int query_row(struct ibv_context *context, uint32_t port, uint32_t index,
                     struct ibv_gid_entry *row)
{
    int length = kv_context_of(context)->gid_table_length;
    struct kv_reply reply;

    *row = (struct ibv_gid_entry){.gid_index = index, .port_num = port};
    if (index >= GID_ROWS)
        return REFUSE("query_gid", EINVAL, "there is no GID %u; use 0 to %d", index, length - 1);
    if (index >= kv_context_of(context)->gid_rows_in_reach)
        return check_port(context, port) ?: ENODATA;
    int error = check_port(context, port) ?: ASK(context, &reply, "query_gid", index);
    if (error || !reply.count)
        return error ?: ENODATA;
    kv_get_gid(&row->gid, reply.words);
    row->gid_type = reply.words[2] ? IBV_GID_TYPE_ROCE_V2 : IBV_GID_TYPE_ROCE_V1;
    if (kv_context_of(context)->lid)
        row->gid_type = IBV_GID_TYPE_IB;
    row->ndev_ifindex = reply.words[3];
    return 0;
}

int ibv_query_gid(struct ibv_context *context, uint8_t port, int index, union ibv_gid *gid)
{
    struct ibv_gid_entry row;
    int error = query_row(context, port, index, &row);

    *gid = row.gid;
    return error == ENODATA ? 0 : kv_minus_one(error);
}

int ibv_query_gid_type(struct ibv_context *context, uint8_t port, unsigned index, int *type)
{
    struct ibv_gid_entry row;
    int error = query_row(context, port, index, &row);

    *type = row.gid_type == IBV_GID_TYPE_ROCE_V2 ? SYSFS_ROCE_V2 : 0;
    return error == ENODATA ? 0 : kv_minus_one(error);
}

static int check_flags(uint32_t flags)
{
    return flags ? REFUSE("query_gid_ex", EINVAL, "the flags are %#x; pass 0", flags) : 0;
}

int _ibv_query_gid_ex(struct ibv_context *context, uint32_t port, uint32_t index,
                      struct ibv_gid_entry *out, uint32_t flags, size_t nbytes)
{
    int length = kv_context_of(context)->gid_table_length;
    struct ibv_gid_entry row;

    if (index >= (uint32_t)length)
        return REFUSE("query_gid", EINVAL, "there is no GID %u; use 0 to %d", index, length - 1);
    return check_flags(flags) ?: query_row(context, port, index, &row)
        ?: hand_over(out, nbytes, &row, sizeof row);
}

ssize_t _ibv_query_gid_table(struct ibv_context *context, struct ibv_gid_entry *out, size_t room,
                             uint32_t flags, size_t nbytes)
{
    struct ibv_gid_entry row;
    size_t count = 0;

    if (check_flags(flags))
        return -EINVAL;
    for (int index = 0; index < kv_context_of(context)->gid_table_length; index++) {
        int error = query_row(context, PORT, index, &row);
        if (error == ENODATA)
            continue;
        if (!error && count == room)
            error = REFUSE("query_gid_table", EINVAL, "%zu rows are too few; make room for %d",
                           room, kv_context_of(context)->gid_table_length);
        if (error)
            return -error;
        hand_over((void *)out + count++ * nbytes, nbytes, &row, sizeof row);
    }
    return count;
}

int ibv_query_pkey(struct ibv_context *context, uint8_t port, int index, __be16 *pkey)
{
    int count = kv_context_of(context)->attributes.max_pkeys;

    if (index < 0 || index >= count)
        return kv_minus_one(
            REFUSE("query_pkey", EINVAL, "there is no P_Key %d; stay below %d", index, count));
    *pkey = htobe16(pkeys[index]);
    return kv_minus_one(check_port(context, port));
}

int ibv_get_pkey_index(struct ibv_context *context, uint8_t port, __be16 pkey)
{
    for (int index = 0; index < kv_context_of(context)->attributes.max_pkeys; index++)
        if (port == PORT && pkey == htobe16(pkeys[index]))
            return index;
    return kv_minus_one(REFUSE("get_pkey_index", ENOENT,
                               "port %u has no P_Key %#x; use one of port 1, such as 0xffff", port,
                               be16toh(pkey)));
}

static int query_rt_values(struct ibv_context *context, struct ibv_values_ex *values)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    values->comp_mask &= IBV_VALUES_MASK_RAW_CLOCK;
    values->raw_clock = (struct timespec){.tv_nsec = now.tv_sec * 1000000000 + now.tv_nsec};
    return 0;
}

void kv_add_queries(struct verbs_context *verbs)
{
    verbs->query_port = query_port;
    verbs->query_device_ex = query_device_ex;
    verbs->query_rt_values = query_rt_values;
    verbs->context.ops._compat_query_device = ibv_query_device;
    verbs->context.ops._compat_query_port = ibv_query_port;
}
