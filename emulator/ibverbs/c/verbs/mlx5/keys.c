/* Data encryption keys (DEKs), and both kinds of login that wrapped ones need. */
#include "engines.h"

enum { CREDENTIAL_BYTES = sizeof((struct dv_crypto_login_attr *)0)->credential };

static int log_in(struct ibv_context *context, int kind, const struct dv_crypto_login_attr_ex *attr)
{
    const char *call = "mlx5dv_crypto_login";
    int64_t words[3 + CREDENTIAL_BYTES / 8] = {kind, attr->credential_id, attr->import_kek_id};
    int error = KV_REQUIRE_ENGINES(context, call);

    if (error || attr->comp_mask)
        return error ?: KV_UNKNOWN_MASK(call);
    if (attr->credential_len != CREDENTIAL_BYTES || !attr->credential)
        return REFUSE(call, EINVAL, "the credential has %zu bytes; pass the %d of a wrapped one",
                      attr->credential ? attr->credential_len : 0, CREDENTIAL_BYTES);
    memcpy(words + 3, attr->credential, CREDENTIAL_BYTES);
    return kv_request(&kv_context_of(context)->channel, NULL, "create_login", words, COUNT(words));
}

static int query_login(struct ibv_context *context, int kind, uint32_t *state)
{
    struct kv_reply reply;
    int error = KV_REQUIRE_ENGINES(context, "mlx5dv_crypto_login_query_state")
                    ?: ASK(context, &reply, "query_login", kind);

    if (!error)
        *state = reply.words[0] ? DV_CRYPTO_LOGIN_STATE_VALID : DV_CRYPTO_LOGIN_STATE_NO_LOGIN;
    return error;
}

int mlx5dv_crypto_login(struct ibv_context *context, struct dv_crypto_login_attr *attr)
{
    return log_in(context, KV_LOGIN_SESSION,
                  &(struct dv_crypto_login_attr_ex){attr->credential_id, attr->import_kek_id,
                                                    attr->credential, CREDENTIAL_BYTES,
                                                    attr->comp_mask});
}

int mlx5dv_crypto_login_query_state(struct ibv_context *context, uint32_t *state)
{
    return query_login(context, KV_LOGIN_SESSION, state);
}

int mlx5dv_crypto_logout(struct ibv_context *context)
{
    return KV_REQUIRE_ENGINES(context, "mlx5dv_crypto_logout")
               ?: DESTROY(context, "destroy_login", KV_LOGIN_SESSION);
}

struct kv_login *mlx5dv_crypto_login_create(struct ibv_context *context,
                                            struct dv_crypto_login_attr_ex *attr)
{
    struct kv_login *login = malloc(sizeof *login);
    int error = login ? log_in(context, KV_LOGIN_OBJECT, attr) : ENOMEM;

    if (error)
        return kv_discard(login, error);
    login->context = context;
    return login;
}

int mlx5dv_crypto_login_query(struct kv_login *login, struct dv_crypto_login_query_attr *attr)
{
    return attr->comp_mask ? KV_UNKNOWN_MASK("mlx5dv_crypto_login_query")
                           : query_login(login->context, KV_LOGIN_OBJECT, &attr->state);
}

int mlx5dv_crypto_login_destroy(struct kv_login *login)
{
    return kv_free_unless(DESTROY(login->context, "destroy_login", KV_LOGIN_OBJECT), login);
}

static int check_dek(struct ibv_context *context, const struct dv_dek_init_attr *init)
{
    const char *call = "mlx5dv_dek_create";
    int error = KV_REQUIRE_ENGINES(context, call);

    if (error || init->comp_mask & ~DV_DEK_INIT_ATTR_CRYPTO_LOGIN)
        return error ?: KV_UNKNOWN_MASK(call);
    if (init->key_purpose != DV_CRYPTO_KEY_PURPOSE_AES_XTS)
        return REFUSE(call, EINVAL, "key_purpose is %u; use AES_XTS", init->key_purpose);
    if (init->key_size > DV_CRYPTO_KEY_SIZE_256)
        return REFUSE(call, EINVAL, "key_size is %u; use a mlx5dv_crypto_key_size", init->key_size);
    return init->pd ? 0 : REFUSE(call, EINVAL, "pd is NULL; set it");
}

static int login_of(const struct dv_dek_init_attr *init)
{
    if (!(init->comp_mask & DV_DEK_INIT_ATTR_CRYPTO_LOGIN))
        return KV_LOGIN_SESSION;
    return init->crypto_login ? KV_LOGIN_OBJECT : KV_LOGIN_NONE;
}

struct kv_dek *mlx5dv_dek_create(struct ibv_context *context, struct dv_dek_init_attr *init)
{
    struct kv_reply reply;
    int error = check_dek(context, init);

    if (error)
        return kv_null(error);
    int64_t words[4 + sizeof init->key / 8] = {init->pd->handle, 128 << init->key_size,
                                               init->has_keytag, login_of(init)};
    struct kv_channel *channel = &kv_context_of(context)->channel;
    struct kv_dek *dek = malloc(sizeof *dek);
    memcpy(words + 4, init->key, sizeof init->key);
    error = dek ? kv_request(channel, &reply, "create_dek", words, COUNT(words)) : ENOMEM;
    if (error)
        return kv_discard(dek, error);
    *dek = (struct kv_dek){.context = context, .number = reply.words[0]};
    memcpy(dek->opaque, init->opaque, sizeof dek->opaque);
    return dek;
}

int mlx5dv_dek_query(struct kv_dek *dek, struct dv_dek_attr *attr)
{
    int error = attr->comp_mask ? KV_UNKNOWN_MASK("mlx5dv_dek_query")
                                : ASK(dek->context, NULL, "query_dek", dek->number);

    if (error)
        return error;
    attr->state = DV_DEK_STATE_READY;
    memcpy(attr->opaque, dek->opaque, sizeof dek->opaque);
    return 0;
}

int mlx5dv_dek_destroy(struct kv_dek *dek)
{
    return kv_free_unless(DESTROY(dek->context, "destroy_dek", dek->number), dek);
}
