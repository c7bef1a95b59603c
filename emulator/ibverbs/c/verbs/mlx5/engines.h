/* The objects behind mlx5dv's handles. These functions precede those of the real libmlx5, which
 * answers the others: it takes the device for another vendor's, and refuses. */
#pragma once

#include "../objects.h"

#pragma GCC visibility push(hidden)

#define KV_NO_ENGINES(call) LACKS(call, "mlx5dv interface; use --like bluefield-3, or plain verbs")
#define KV_UNKNOWN_MASK(call) REFUSE(call, EINVAL, "comp_mask has unknown bits; leave them out")
/* Return an errno unless a context's device has the engines. */
#define KV_REQUIRE_ENGINES(context, call)                                                          \
    (kv_context_of(context)->has_engines ? 0 : KV_NO_ENGINES(call))

struct kv_mkey {
    struct dv_mkey public;
    struct ibv_context *context;
    uint32_t flags, max_entries;
    struct kv_mkey_plan {
        int64_t layout_bytes;
        int domains; /* those with a signature */
        bool has_cipher, has_cipher_between_domains;
    } plan; /* of the configurations so far, for the checks of the next */
};

struct kv_dek {
    struct ibv_context *context;
    int64_t number;
    char opaque[8];
};

struct kv_login {
    struct ibv_context *context;
};

/* settings.c. Each checks a setter's values as libmlx5 does, and returns an errno or 0. */
int kv_put_signature(struct kv_mkey_settings *settings, const struct dv_sig_block_attr *attr);
int kv_put_crypto(struct kv_mkey_settings *settings, const struct dv_crypto_attr *attr);

#pragma GCC visibility pop
