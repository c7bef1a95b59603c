/* Indirect memory keys: creating, checking, destroying. */
#include "engines.h"

enum { ENTRY_GROUP = 4 }; /* a card grants entries in such groups */

static void mark(struct kv_mkey *mkey, int change)
{
    uint8_t *count = &kv_context_of(mkey->context)->mkeys[kv_index_of(mkey->public.lkey)];

    /* A count, because another thread's new mkey may take the index before the old one leaves. */
    __atomic_add_fetch(count, change, __ATOMIC_RELEASE);
}

struct dv_mkey *mlx5dv_create_mkey(struct dv_mkey_init_attr *init)
{
    struct ibv_context *context = init->pd->context;
    struct kv_reply reply;
    int error = KV_REQUIRE_ENGINES(context, "mlx5dv_create_mkey");

    if (error)
        return kv_null(error);
    if (!init->create_flags)
        return kv_null(REFUSE("mlx5dv_create_mkey", EOPNOTSUPP, "create_flags is 0; add INDIRECT"));
    struct kv_mkey *mkey = malloc(sizeof *mkey);
    error = mkey ? ASK(context, &reply, "create_mkey", init->pd->handle, init->create_flags)
                 : ENOMEM;
    if (error)
        return kv_discard(mkey, error);
    *mkey = (struct kv_mkey){.public = {reply.words[0], reply.words[0]},
                             .context = context,
                             .flags = init->create_flags,
                             .max_entries = (init->max_entries + ENTRY_GROUP - 1) & -ENTRY_GROUP};
    init->max_entries = mkey->max_entries;
    mark(mkey, 1);
    return &mkey->public;
}

int mlx5dv_destroy_mkey(struct dv_mkey *public)
{
    struct kv_mkey *mkey = (struct kv_mkey *)public;
    int error = DESTROY(mkey->context, "destroy_mkey", public->lkey);

    if (!error)
        mark(mkey, -1);
    return kv_free_unless(error, mkey);
}

int _mlx5dv_mkey_check(struct dv_mkey *public, struct dv_mkey_err *found, size_t found_bytes)
{
    struct kv_mkey *mkey = (struct kv_mkey *)public;
    struct kv_reply reply;

    if (!(mkey->flags & DV_MKEY_INIT_ATTR_FLAGS_BLOCK_SIGNATURE))
        return REFUSE("mlx5dv_mkey_check", EINVAL,
                      "the mkey has no signatures; create it with BLOCK_SIGNATURE");
    int error = ASK(mkey->context, &reply, "check_mkey", public->lkey);
    if (error)
        return error;
    if ((found->err_type = reply.words[0]))
        found->err = (struct dv_sig_err){reply.words[1], reply.words[2], reply.words[3]};
    return 0;
}
