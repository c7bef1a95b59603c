/* The mlx5dv_wr_* interface, which adds the configuration of an mkey to a batch.
 *
 * The layout's entries are the request's elements, and the settings lie in its inline bytes. */
#include "engines.h"

enum {
    ENTRY_BYTES = 16, /* this and the next two describe a card's request */
    BLOCK_BYTES = 64, /* a layout takes whole blocks, and a signature or a cipher one */
    LENGTH_BYTES = 4, /* these precede inline data, but no layout */
    MKEY_ACCESS = IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_WRITE | IBV_ACCESS_REMOTE_READ |
                  IBV_ACCESS_REMOTE_ATOMIC,
};

#define CONFIGURE "wr_mkey_configure"

static struct kv_wqe *work_of(struct kv_qp *qp) { return &kv_last_request(qp)->send; }

static struct kv_mkey_settings *settings_of(struct kv_qp *qp)
{
    return (struct kv_mkey_settings *)kv_last_request(qp)->inlined;
}

static struct kv_mkey_plan plan_after(struct kv_qp *qp)
{
    const struct kv_mkey_settings *settings = settings_of(qp);
    struct kv_mkey_plan plan = qp->mlx5.mkey->plan;

    if (settings->setters & KV_SETTER_LAYOUT)
        plan.layout_bytes = work_of(qp)->length * settings->repeats;
    if (settings->setters & (KV_SETTER_SIGNATURE | KV_SETTER_RESET_SIGNATURE))
        plan.domains = !!settings->signature[KV_MEMORY] + !!settings->signature[KV_WIRE];
    if (settings->setters & KV_SETTER_CRYPTO) {
        plan.has_cipher = true;
        plan.has_cipher_between_domains = settings->encrypts_on_tx != settings->signs_first;
    }
    return plan;
}

static int check_room(struct kv_qp *qp, int blocks_of_engines)
{
    int entries = qp->mlx5.entries;
    int blocks = (entries * ENTRY_BYTES + BLOCK_BYTES - 1) / BLOCK_BYTES + blocks_of_engines;
    int inline_bytes = blocks * BLOCK_BYTES - LENGTH_BYTES;

    if (inline_bytes <= qp->slot_inline_bytes)
        return 0;
    return REFUSE(CONFIGURE, ENOMEM,
                  "the configuration takes %d inline bytes; raise max_inline_data", inline_bytes);
}

/* A card takes one more entry of the queue for each domain, and completes the last. These are
 * no-ops here. They are left out where each would have a completion. */
static void add_entries_of_domains(struct kv_qp *qp, int domains)
{
    for (int i = 0; i < domains && !qp->signals_all; i++) {
        struct kv_wqe *before = work_of(qp);
        int64_t wr_id = before->wr_id, is_signaled = before->send_flags & IBV_SEND_SIGNALED;

        before->send_flags &= ~IBV_SEND_SIGNALED;
        kv_add_configuration(qp);
        work_of(qp)->wr_id = wr_id;
        work_of(qp)->send_flags = is_signaled;
    }
}

/* Check the configuration as a whole, after its last setter. */
static int finish(struct kv_qp *qp)
{
    struct kv_mkey *mkey = qp->mlx5.mkey;
    struct kv_mkey_plan plan = plan_after(qp);
    int64_t setters = settings_of(qp)->setters;
    bool may_sign = mkey->flags & DV_MKEY_INIT_ATTR_FLAGS_BLOCK_SIGNATURE;
    bool sets_engines = setters & (KV_SETTER_SIGNATURE | KV_SETTER_CRYPTO);
    int error = check_room(qp, sets_engines ? may_sign + plan.has_cipher : 0);

    if (error)
        return error;
    if (sets_engines && plan.layout_bytes > UINT32_MAX)
        return REFUSE(CONFIGURE, EINVAL, "the layout has %lld bytes; sign or encrypt below 4 GiB",
                      (long long)plan.layout_bytes);
    if (plan.domains == 2 && plan.has_cipher_between_domains)
        return REFUSE(CONFIGURE, EINVAL,
                      "the cipher would lie between signatures in memory and on the wire; "
                      "change signature_crypto_order, or sign one domain");
    mkey->plan = plan;
    add_entries_of_domains(qp, setters & KV_SETTER_SIGNATURE ? plan.domains : 0);
    return 0;
}

static int begin(struct kv_qp *qp, struct kv_mkey *mkey, int setters,
                 const struct dv_mkey_conf_attr *attr)
{
    if (!kv_context_of(qp->public.context)->has_engines)
        return KV_NO_ENGINES(CONFIGURE);
    if (!qp->mlx5.configures)
        return MISUSED(CONFIGURE,
                       "the queue pair cannot configure mkeys; create it by mlx5dv_create_qp, "
                       "with MLX5DV_QP_EX_WITH_MKEY_CONFIGURE");
    if (!(qp->extended.wr_flags & IBV_SEND_INLINE))
        return MISUSED(CONFIGURE, "wr_flags lacks IBV_SEND_INLINE; add it");
    if (attr->comp_mask || attr->conf_flags & ~DV_MKEY_CONF_FLAG_RESET_SIG_ATTR)
        return REFUSE(CONFIGURE, EOPNOTSUPP, "conf_flags or comp_mask has unknown bits; omit them");
    if (mkey->public.lkey & 0xff)
        return LACKS(CONFIGURE, "UPDATE_TAG; leave the mkey's lkey as it was created");
    kv_add_configuration(qp);
    work_of(qp)->mw_key = mkey->public.lkey;
    *settings_of(qp) =
        (struct kv_mkey_settings){.setters = attr->conf_flags ? KV_SETTER_RESET_SIGNATURE : 0};
    qp->mlx5.mkey = mkey;
    qp->mlx5.entries = 0;
    qp->mlx5.missing_setters = setters;
    return qp->batch_error ?: setters ? 0 : finish(qp);
}

/* Count a setter, which needs the mkey's `flag` unless that is 0. Return an errno or 0. */
static int admit(struct kv_qp *qp, int setter, uint32_t flag)
{
    if (qp->batch_error)
        return qp->batch_error;
    if (!qp->mlx5.missing_setters)
        return REFUSE("wr_set_mkey_*", EINVAL,
                      "no configuration awaits a setter; count it in num_setters of " CONFIGURE);
    if (settings_of(qp)->setters & setter)
        return REFUSE("wr_set_mkey_*", EINVAL, "the configuration has this setter; call each once");
    if (flag & ~qp->mlx5.mkey->flags)
        return REFUSE("wr_set_mkey_*", EINVAL, "the mkey lacks the flag %s; create it with that",
                      setter == KV_SETTER_CRYPTO ? "CRYPTO" : "BLOCK_SIGNATURE");
    settings_of(qp)->setters |= setter;
    return 0;
}

static void end_setter(struct kv_qp *qp, int error)
{
    kv_note_error(qp, error ?: --qp->mlx5.missing_setters ? 0 : finish(qp));
}

static int put_access(struct kv_qp *qp, uint32_t access)
{
    if (access & ~MKEY_ACCESS)
        return REFUSE("wr_set_mkey_access_flags", EINVAL,
                      "an mkey cannot have the access flags %#x; leave them out",
                      access & ~MKEY_ACCESS);
    settings_of(qp)->access = access;
    return 0;
}

/* `spare` counts the entries that the layout needs beside the program's. */
static int begin_layout(struct kv_qp *qp, uint32_t count, uint32_t spare)
{
    int error = admit(qp, KV_SETTER_LAYOUT, 0);

    if (error)
        return error;
    if (count + spare > qp->mlx5.mkey->max_entries)
        return REFUSE("wr_set_mkey_layout", ENOMEM,
                      "the layout takes %u entries; raise the mkey's max_entries, which is %u",
                      count + spare, qp->mlx5.mkey->max_entries);
    if (count > KV_MAX_ENTRIES)
        return REFUSE("wr_set_mkey_layout", ENOMEM, "the layout has %u entries; use at most %d",
                      count, KV_MAX_ENTRIES);
    qp->mlx5.entries = count + spare;
    settings_of(qp)->repeats = 1;
    return 0;
}

static void add_entry(struct kv_wqe *work, struct ibv_sge entry)
{
    work->sge_addr[work->num_sge] = entry.addr;
    work->sge_length[work->num_sge] = entry.length;
    work->sge_lkey[work->num_sge++] = entry.lkey;
    work->length += entry.length;
}

static int put_list(struct kv_qp *qp, uint16_t count, const struct ibv_sge *list)
{
    for (int i = 0; i < count; i++)
        add_entry(work_of(qp), list[i]);
    return 0;
}

static int put_interleaved(struct kv_qp *qp, uint32_t repeats, uint16_t count,
                           const struct dv_mr_interleaved *list)
{
    for (int i = 0; i < count && repeats; i++) {
        if ((uint64_t)list[i].bytes_count + list[i].bytes_skip > UINT16_MAX)
            return REFUSE("wr_set_mkey_layout_interleaved", EINVAL,
                          "libmlx5 would cut bytes_count plus bytes_skip of entry %d to 16 bits; "
                          "keep their sum below 65536", i);
        add_entry(work_of(qp), (struct ibv_sge){list[i].addr, list[i].bytes_count, list[i].lkey});
        settings_of(qp)->skips[i] = list[i].bytes_skip;
        settings_of(qp)->repeats = repeats;
    }
    return 0;
}

static void configure(struct dv_qp_ex *builders, struct kv_mkey *mkey, uint8_t setters,
                      const struct dv_mkey_conf_attr *attr)
{
    struct kv_qp *qp = kv_qp_of(builders);

    kv_note_error(qp, qp->batch_error ?: begin(qp, mkey, setters, attr));
}

static void set_access(struct dv_qp_ex *builders, uint32_t access)
{
    struct kv_qp *qp = kv_qp_of(builders);

    end_setter(qp, admit(qp, KV_SETTER_ACCESS, 0) ?: put_access(qp, access));
}

static void set_list(struct dv_qp_ex *builders, uint16_t count, const struct ibv_sge *list)
{
    struct kv_qp *qp = kv_qp_of(builders);

    end_setter(qp, begin_layout(qp, count, 0) ?: put_list(qp, count, list));
}

static void set_interleaved(struct dv_qp_ex *builders, uint32_t repeats, uint16_t count,
                            const struct dv_mr_interleaved *list)
{
    struct kv_qp *qp = kv_qp_of(builders);

    end_setter(qp, begin_layout(qp, count, 1) ?: put_interleaved(qp, repeats, count, list));
}

static void set_signature(struct dv_qp_ex *builders, const struct dv_sig_block_attr *attr)
{
    struct kv_qp *qp = kv_qp_of(builders);

    end_setter(qp, admit(qp, KV_SETTER_SIGNATURE, DV_MKEY_INIT_ATTR_FLAGS_BLOCK_SIGNATURE)
                       ?: kv_put_signature(settings_of(qp), attr));
}

static void set_crypto(struct dv_qp_ex *builders, const struct dv_crypto_attr *attr)
{
    struct kv_qp *qp = kv_qp_of(builders);

    end_setter(qp, admit(qp, KV_SETTER_CRYPTO, DV_MKEY_INIT_ATTR_FLAGS_CRYPTO)
                       ?: kv_put_crypto(settings_of(qp), attr));
}

static void register_list(struct dv_qp_ex *builders, struct kv_mkey *mkey, uint32_t access,
                          uint16_t count, const struct ibv_sge *list)
{
    configure(builders, mkey, 2, &(struct dv_mkey_conf_attr){0});
    set_access(builders, access);
    set_list(builders, count, list);
}

static void register_interleaved(struct dv_qp_ex *builders, struct kv_mkey *mkey, uint32_t access,
                                 uint32_t repeats, uint16_t count,
                                 const struct dv_mr_interleaved *list)
{
    configure(builders, mkey, 2, &(struct dv_mkey_conf_attr){0});
    set_access(builders, access);
    set_interleaved(builders, repeats, count, list);
}

static void refuse(struct dv_qp_ex *builders)
{
    kv_note_error(kv_qp_of(builders),
                  LACKS("mlx5dv_wr", "dynamic connections (DC), raw work requests or wr_memcpy"));
}

struct dv_qp_ex *mlx5dv_qp_ex_from_ibv_qp_ex(struct ibv_qp_ex *qp)
{
    return qp ? &((struct kv_qp *)qp)->mlx5.builders : NULL;
}

void kv_add_mlx5_builders(struct dv_qp_ex *builders)
{
    builders->wr_mkey_configure = configure;
    builders->wr_set_mkey_access_flags = set_access;
    builders->wr_set_mkey_layout_list = set_list;
    builders->wr_set_mkey_layout_interleaved = set_interleaved;
    builders->wr_set_mkey_sig_block = set_signature;
    builders->wr_set_mkey_crypto = set_crypto;
    builders->wr_mr_list = register_list;
    builders->wr_mr_interleaved = register_interleaved;
    builders->wr_set_dc_addr = builders->wr_set_dc_addr_stream = refuse;
    builders->wr_raw_wqe = builders->wr_memcpy = refuse;
}
