/* Paths to other ports, and address handles. */
#include "objects.h"

enum { IPV4_AT = 20, IPV4_TOS = 1, IPV4_SOURCE = 12, IPV4_DESTINATION = 16, MAX_HOPS = 255 };

void kv_get_gid(union ibv_gid *gid, const int64_t *halves)
{
    gid->global.subnet_prefix = htobe64(halves[0]);
    gid->global.interface_id = htobe64(halves[1]);
}

void kv_put_path(int64_t *words, const struct ibv_ah_attr *path)
{
    *words++ = path->is_global;
    *words++ = be64toh(path->grh.dgid.global.subnet_prefix);
    *words++ = be64toh(path->grh.dgid.global.interface_id);
#define PUT(field) *words++ = path->field;
    KV_EACH_PATH_FIELD(PUT)
}

void kv_get_path(struct ibv_ah_attr *path, const int64_t *words)
{
    path->is_global = *words++;
    kv_get_gid(&path->grh.dgid, words);
    words += 2;
#define GET(field) path->field = *words++;
    KV_EACH_PATH_FIELD(GET)
}

struct ibv_ah *ibv_create_ah(struct ibv_pd *pd, struct ibv_ah_attr *path)
{
    struct kv_channel *channel = &kv_context_of(pd->context)->channel;
    struct kv_ah *ah = malloc(sizeof *ah);
    int64_t words[KV_PATH_WORDS];
    struct kv_reply reply;

    kv_put_path(words, path);
    int error = ah ? kv_request(channel, &reply, "create_ah", words, COUNT(words)) : ENOMEM;
    if (error)
        return kv_discard(ah, error);
    *ah = (struct kv_ah){
        {pd->context, pd, 0}, path->grh, reply.words[0], reply.words[1], reply.words[4]};
    kv_get_gid(&ah->route.dgid, reply.words + 2);
    ah->route.flow_label = reply.words[5];
    return &ah->public;
}

/* Only on Ethernet does mlx5 keep an address handle in Linux. */
int ibv_destroy_ah(struct ibv_ah *ah)
{
    int error = kv_context_of(ah->context)->lid ? 0 : kv_removal_error(ah->context);
    return kv_free_unless(kv_destruction_error(ah->context, error), ah);
}

static union ibv_gid ipv4_gid(const uint8_t *address)
{
    return (union ibv_gid){{[10] = 0xff, 0xff, address[0], address[1], address[2], address[3]}};
}

/* The 40 bytes before a datagram are an IPv6 header, or end in an IPv4 one (IBTA 1.7 annex A17). */
int ibv_init_ah_from_wc(struct ibv_context *context, uint8_t port, struct ibv_wc *wc,
                        struct ibv_grh *grh, struct ibv_ah_attr *path)
{
    if (!(wc->wc_flags & IBV_WC_GRH))
        return kv_minus_one(REFUSE("init_ah_from_wc", EINVAL,
                                   "the completion has no GRH; pass that of a received datagram"));
    const uint8_t *ipv4 = (uint8_t *)grh + IPV4_AT;
    uint32_t first_word = be32toh(grh->version_tclass_flow);
    bool is_ipv6 = first_word >> 28 == 6;
    union ibv_gid own = is_ipv6 ? grh->dgid : ipv4_gid(ipv4 + IPV4_DESTINATION);
    struct ibv_gid_entry row;

    *path = (struct ibv_ah_attr){.sl = wc->sl, .port_num = port};
    if (kv_context_of(context)->lid) { /* the sender's virtual GID holds its LID */
        path->dlid = (be64toh(grh->sgid.global.interface_id) >> 48) - KV_LID_OFFSET;
        return 0;
    }
    path->is_global = 1;
    path->grh.dgid = is_ipv6 ? grh->sgid : ipv4_gid(ipv4 + IPV4_SOURCE);
    path->grh.traffic_class = is_ipv6 ? first_word >> 20 : ipv4[IPV4_TOS];
    path->grh.flow_label = is_ipv6 ? first_word & 0xfffff : 0;
    path->grh.hop_limit = MAX_HOPS;
    for (int index = 0; index < kv_context_of(context)->gid_table_length;
         path->grh.sgid_index = ++index)
        if (!ibv_query_gid_ex(context, port, index, &row, 0) &&
            row.gid_type == IBV_GID_TYPE_ROCE_V2 && !memcmp(&row.gid, &own, sizeof own))
            return 0;
    return kv_minus_one(REFUSE("init_ah_from_wc", EINVAL,
                               "the GRH names no GID of this port; pass the receive's buffer"));
}

struct ibv_ah *ibv_create_ah_from_wc(struct ibv_pd *pd, struct ibv_wc *wc, struct ibv_grh *grh,
                                     uint8_t port)
{
    struct ibv_ah_attr path;
    return ibv_init_ah_from_wc(pd->context, port, wc, grh, &path) ? NULL : ibv_create_ah(pd, &path);
}
