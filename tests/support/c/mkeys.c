/* Uses mlx5's memory keys through the system's header and library. The argument names a check.
 * Some checks print the bytes that have crossed the wire, for a comparison with software. */
#include <dlfcn.h>
#include <infiniband/mlx5dv.h>
#include <sys/wait.h>

#include "connected.h"

#define ACCESS (IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_READ | IBV_ACCESS_REMOTE_WRITE)
#define INDIRECT MLX5DV_MKEY_INIT_ATTR_FLAGS_INDIRECT
#define CRYPTO (INDIRECT | MLX5DV_MKEY_INIT_ATTR_FLAGS_CRYPTO)
#define SIGNED (INDIRECT | MLX5DV_MKEY_INIT_ATTR_FLAGS_BLOCK_SIGNATURE)
#define AFTER MLX5DV_SIGNATURE_CRYPTO_ORDER_SIGNATURE_AFTER_CRYPTO_ON_TX
#define BEFORE MLX5DV_SIGNATURE_CRYPTO_ORDER_SIGNATURE_BEFORE_CRYPTO_ON_TX

enum { SENDS = 8, PLAIN_BYTES = 40 * 4096, SPARE = BYTES / 2, TAG_AT = 64 };

static struct end a, b;
static struct ibv_qp_ex *qp;
static struct mlx5dv_qp_ex *dv;

/* Replace the first end's queue pair by one that configures mkeys. */
static void reconnect(uint32_t flags, uint32_t inline_bytes)
{
    struct ibv_qp_init_attr_ex init = {
        .send_cq = a.cq,
        .recv_cq = a.cq,
        .cap = {SENDS, SENDS, 2, 2, inline_bytes},
        .qp_type = IBV_QPT_RC,
        .comp_mask = IBV_QP_INIT_ATTR_PD | IBV_QP_INIT_ATTR_SEND_OPS_FLAGS,
        .pd = a.pd,
        .send_ops_flags = IBV_QP_EX_WITH_RDMA_WRITE};
    struct mlx5dv_qp_init_attr more = {
        MLX5DV_QP_INIT_ATTR_MASK_QP_CREATE_FLAGS | MLX5DV_QP_INIT_ATTR_MASK_SEND_OPS_FLAGS,
        flags | MLX5DV_QP_CREATE_DISABLE_SCATTER_TO_CQE,
        .send_ops_flags = MLX5DV_QP_EX_WITH_MKEY_CONFIGURE};

    CHECK(!ibv_destroy_qp(a.qp) && !ibv_destroy_qp(b.qp));
    CHECK(a.qp = mlx5dv_create_qp(a.context, &init, &more));
    b.qp = new_qp(&b, IBV_QPT_RC);
    connect_end(&a, &b);
    connect_end(&b, &a);
    dv = mlx5dv_qp_ex_from_ibv_qp_ex(qp = ibv_qp_to_qp_ex(a.qp));
}

static struct mlx5dv_mkey *new_mkey(uint32_t flags)
{
    struct mlx5dv_mkey_init_attr init = {a.pd, flags, 7};
    struct mlx5dv_mkey *mkey = mlx5dv_create_mkey(&init);

    CHECK(mkey && init.max_entries == 8);
    return mkey;
}

/* Its bytes count from 0, up to the end of its tag. */
static struct mlx5dv_dek_init_attr plaintext_key(void)
{
    struct mlx5dv_dek_init_attr init = {MLX5DV_CRYPTO_KEY_SIZE_256, true, .pd = a.pd,
                                        .opaque = "mine",
                                        .comp_mask = MLX5DV_DEK_INIT_ATTR_CRYPTO_LOGIN};

    for (int i = 0; i < TAG_AT + 8; i++)
        init.key[i] = i;
    return init;
}

static struct mlx5dv_dek *new_dek(struct mlx5dv_dek_init_attr init)
{
    return mlx5dv_dek_create(a.context, &init);
}

/* The first tweak is 2^64 - 2 plus 2^127, so that it carries into its upper half. */
static struct mlx5dv_crypto_attr cipher(struct mlx5dv_dek *dek, int order)
{
    struct mlx5dv_crypto_attr attr = {.encrypt_on_tx = true,
                                      .signature_crypto_order = order,
                                      .data_unit_size = MLX5DV_BLOCK_SIZE_4096,
                                      .initial_tweak = {-2, [1 ... 7] = -1, [15] = -128},
                                      .dek = dek};

    memcpy(attr.keytag, plaintext_key().key + TAG_AT, 8);
    return attr;
}

static void begin_with(struct mlx5dv_mkey *mkey, int setters, uint32_t flags)
{
    ibv_wr_start(qp);
    qp->wr_id = 0;
    qp->wr_flags = IBV_SEND_INLINE | IBV_SEND_SIGNALED;
    mlx5dv_wr_mkey_configure(dv, mkey, setters, &(struct mlx5dv_mkey_conf_attr){flags});
}

/* Begin a configuration over the start of the memory. So many setters must follow. */
static void begin(struct mlx5dv_mkey *mkey, size_t nbytes, int setters)
{
    begin_with(mkey, 2 + setters, 0);
    mlx5dv_wr_set_mkey_access_flags(dv, ACCESS);
    mlx5dv_wr_set_mkey_layout_list(dv, 1, (struct ibv_sge[]){part(&a, 0, nbytes)});
}

static void finish(void)
{
    CHECK(!ibv_wr_complete(qp));
    CHECK(completion(&a, IBV_WC_SUCCESS).opcode == (int)MLX5DV_WC_UMR);
}

static struct ibv_sge through(struct mlx5dv_mkey *mkey, size_t nbytes)
{
    return (struct ibv_sge){0, nbytes, mkey->lkey};
}

static void move(struct end *end, struct ibv_send_wr wr, struct ibv_sge payload)
{
    CHECK(!post(end, wr, payload));
    completion(end, IBV_WC_SUCCESS);
}

static void print_wire(size_t nbytes)
{
    CHECK(fwrite(b.memory, 1, nbytes, stdout) == nbytes && !fflush(stdout));
}

/* Forget the first end's bytes, and require that the statement brings them back. */
#define RESTORES(...)                                                                              \
    memset(a.memory, 0, PLAIN_BYTES);                                                              \
    __VA_ARGS__;                                                                                   \
    CHECK(!memcmp(a.memory, a.memory + SPARE, PLAIN_BYTES))

static void encrypt_with(struct mlx5dv_dek *dek)
{
    struct mlx5dv_mkey *mkey = new_mkey(CRYPTO);
    struct mlx5dv_crypto_attr attr = cipher(dek, AFTER);
    struct ibv_sge all = through(mkey, PLAIN_BYTES), wire = part(&b, 0, PLAIN_BYTES);

    begin(mkey, PLAIN_BYTES, 1);
    mlx5dv_wr_set_mkey_crypto(dv, &attr);
    finish();
    move(&a, WR(RDMA_WRITE, AT(b, 0)), all);
    print_wire(PLAIN_BYTES);
    move(&b, WR(RDMA_READ, .wr.rdma = {0, mkey->rkey}), part(&b, SPARE, PLAIN_BYTES));
    CHECK(!memcmp(b.memory, b.memory + SPARE, PLAIN_BYTES));
    RESTORES(move(&a, WR(RDMA_READ, AT(b, 0)), all));
    RESTORES(CHECK(!expect(&a, 0, all)), move(&b, WR(SEND), wire), completion(&a, IBV_WC_SUCCESS));
    RESTORES(CHECK(!expect(&a, 0, part(&a, 0, 0))),
             move(&b, WR(RDMA_WRITE_WITH_IMM, .wr.rdma = {0, mkey->rkey}), wire),
             completion(&a, IBV_WC_SUCCESS));
    CHECK(!mlx5dv_destroy_mkey(mkey));
}

static struct mlx5dv_context capabilities(void)
{
    struct mlx5dv_context attr = {.comp_mask = -1};

    CHECK(!mlx5dv_query_device(a.context, &attr));
    CHECK(attr.comp_mask ==
          (MLX5DV_CONTEXT_MASK_SIGNATURE_OFFLOAD | MLX5DV_CONTEXT_MASK_CRYPTO_OFFLOAD));
    return attr;
}

void check_cipher(void)
{
    struct mlx5dv_context_attr devx = {MLX5DV_CONTEXT_FLAGS_DEVX};
    struct ibv_context *context = mlx5dv_open_device(a.context->device, &devx);
    struct mlx5dv_crypto_caps caps = capabilities().crypto_caps;
    struct mlx5dv_dek *dek = new_dek(plaintext_key());
    struct mlx5dv_dek_attr found = {MLX5DV_DEK_STATE_ERROR};

    CHECK(mlx5dv_is_supported(a.context->device) && context && !ibv_close_device(context));
    CHECK(caps.crypto_engines & MLX5DV_CRYPTO_ENGINES_CAP_AES_XTS_MULTI_BLOCK);
    CHECK(!caps.wrapped_import_method && caps.flags == MLX5DV_CRYPTO_CAPS_CRYPTO);
    CHECK(dek && !mlx5dv_dek_query(dek, &found));
    CHECK(found.state == MLX5DV_DEK_STATE_READY && !strcmp(found.opaque, "mine"));
    encrypt_with(dek);
    CHECK(!mlx5dv_dek_destroy(dek));
}

/* The input has the wrapped credential, and the wrapped key with its tag. */
void check_wrapped(void)
{
    struct mlx5dv_crypto_login_attr old = {0};
    struct mlx5dv_crypto_login_attr_ex new = {0, 0, old.credential, sizeof old.credential};
    struct mlx5dv_crypto_login_query_attr query = {MLX5DV_CRYPTO_LOGIN_STATE_INVALID};
    struct mlx5dv_dek_init_attr init = plaintext_key();
    struct mlx5dv_dek *deks[2];

    CHECK(capabilities().crypto_caps.wrapped_import_method);
    CHECK(!new_dek(init) && errno == EINVAL);
    CHECK(mlx5dv_crypto_login(a.context, &old) == EINVAL);
    CHECK(fread(old.credential, sizeof old.credential, 1, stdin) && fread(init.key, 80, 1, stdin));

    CHECK(init.crypto_login = mlx5dv_crypto_login_create(a.context, &new));
    CHECK(!mlx5dv_crypto_login_create(a.context, &new) && errno == EEXIST);
    CHECK(mlx5dv_crypto_logout(a.context) == ENOENT);
    CHECK(!mlx5dv_crypto_login_query(init.crypto_login, &query));
    CHECK(query.state == MLX5DV_CRYPTO_LOGIN_STATE_VALID);
    CHECK((deks[0] = new_dek(init)) && !mlx5dv_crypto_login_destroy(init.crypto_login));

    init.comp_mask = 0;
    CHECK(!new_dek(init) && errno == EINVAL);
    CHECK(!mlx5dv_crypto_login_query_state(a.context, &query.state));
    CHECK(query.state == MLX5DV_CRYPTO_LOGIN_STATE_NO_LOGIN);
    CHECK(!mlx5dv_crypto_login(a.context, &old) && mlx5dv_crypto_login(a.context, &old) == EEXIST);
    CHECK(!mlx5dv_crypto_login_query_state(a.context, &query.state));
    CHECK(query.state == MLX5DV_CRYPTO_LOGIN_STATE_VALID);
    CHECK((deks[1] = new_dek(init)) && !mlx5dv_dek_query(deks[1], &(struct mlx5dv_dek_attr){0}));
    CHECK(!mlx5dv_crypto_logout(a.context));
    CHECK(mlx5dv_dek_query(deks[1], &(struct mlx5dv_dek_attr){0}) == EINVAL);
    for (int i = 0; i < 2; i++) {
        encrypt_with(deks[i]);
        CHECK(!mlx5dv_dek_destroy(deks[i]));
    }
}

#define CRC(kind, ...)                                                                             \
    (&(struct mlx5dv_sig_block_domain){                                                            \
        MLX5DV_SIG_TYPE_CRC,                                                                       \
        {.crc = &(struct mlx5dv_sig_crc){MLX5DV_SIG_CRC_TYPE_##kind, __VA_ARGS__}}})
#define DIF(...)                                                                                   \
    (&(struct mlx5dv_sig_block_domain){MLX5DV_SIG_TYPE_T10DIF,                                     \
                                       {&(struct mlx5dv_sig_t10dif){__VA_ARGS__}}})
#define SIGN(...)                                                                                  \
    mlx5dv_wr_set_mkey_sig_block(dv, &(struct mlx5dv_sig_block_attr){__VA_ARGS__, .check_mask = -1})

static struct mlx5dv_mkey_err error_of(struct mlx5dv_mkey *mkey)
{
    struct mlx5dv_mkey_err error;

    CHECK(!mlx5dv_mkey_check(mkey, &error));
    return error;
}

/* Send two blocks of a5, and fetch them with a wrong bit in the second field. */
static struct mlx5dv_sig_err sign_with(struct mlx5dv_sig_block_domain *wire, size_t field_bytes)
{
    struct mlx5dv_mkey *mkey = new_mkey(SIGNED);
    size_t nbytes = 2 * (512 + field_bytes);

    memset(a.memory, 0xa5, 1024);
    begin(mkey, 1024, 1);
    SIGN(.wire = wire);
    finish();
    move(&a, WR(RDMA_WRITE, AT(b, 0)), through(mkey, nbytes));
    print_wire(nbytes);
    move(&a, WR(RDMA_READ, AT(b, 0)), through(mkey, nbytes));
    CHECK(!error_of(mkey).err_type);
    b.memory[nbytes - field_bytes] ^= 0x80;
    move(&a, WR(RDMA_READ, AT(b, 0)), through(mkey, nbytes));
    struct mlx5dv_mkey_err error = error_of(mkey);
    CHECK(error.err_type == MLX5DV_MKEY_SIG_BLOCK_BAD_GUARD && !error_of(mkey).err_type);
    CHECK(error.err.sig.offset == nbytes / 2);

    begin_with(mkey, 0, MLX5DV_MKEY_CONF_FLAG_RESET_SIG_ATTR);
    finish();
    move(&a, WR(RDMA_WRITE, AT(b, 0)), through(mkey, 1024));
    CHECK(!memcmp(a.memory, b.memory, 1024) && !mlx5dv_destroy_mkey(mkey));
    return error.err.sig;
}

void check_signatures(void)
{
    struct mlx5dv_sig_caps caps = capabilities().sig_caps;

    CHECK(caps.block_size == 31 && caps.block_prot == 3);
    CHECK(caps.t10dif_bg == 3 && caps.crc_type == 7);
    sign_with(CRC(CRC32), 4);
    sign_with(CRC(CRC32C), 4);
    sign_with(CRC(CRC64_XP10), 8);
    struct mlx5dv_sig_err error = sign_with(
        DIF(MLX5DV_SIG_T10DIF_CRC, 0, 0x1234, 0xf00000ff, MLX5DV_SIG_T10DIF_FLAG_REF_REMAP), 8);
    CHECK(error.actual_value == 0x9ec6 && error.expected_value == 0x1ec6);
}

/* Fields are encrypted with their blocks, in units of 520 bytes. */
void check_signed_cipher(void)
{
    struct mlx5dv_mkey *mkey = new_mkey(SIGNED | CRYPTO);
    struct mlx5dv_crypto_attr attr = cipher(new_dek(plaintext_key()), BEFORE);

    attr.data_unit_size = MLX5DV_BLOCK_SIZE_520;
    memset(a.memory, 0xa5, 3 * 512);
    begin(mkey, 3 * 512, 2);
    mlx5dv_wr_set_mkey_crypto(dv, &attr);
    SIGN(.wire = CRC(CRC64_XP10));
    finish();
    move(&a, WR(RDMA_WRITE, AT(b, 0)), through(mkey, 3 * 520));
    print_wire(3 * 520);
    CHECK(!mlx5dv_destroy_mkey(mkey) && !mlx5dv_dek_destroy(attr.dek));
}

void check_layouts(void)
{
    struct mlx5dv_mkey *mkey = new_mkey(INDIRECT);
    uintptr_t start = (uintptr_t)a.memory;
    struct mlx5dv_mr_interleaved entries[] = {{start, 5, 2, a.mr->lkey},
                                              {start + 9000, 3, 0, a.mr->lkey}};

    ibv_wr_start(qp);
    qp->wr_flags = IBV_SEND_INLINE | IBV_SEND_SIGNALED;
    mlx5dv_wr_mr_interleaved(dv, mkey, ACCESS, 1000, 2, entries);
    finish();
    move(&a, WR(RDMA_WRITE, AT(b, 0)), through(mkey, 8000));
    for (int i = 0; i < 1000; i++)
        CHECK(!memcmp(b.memory + 8 * i, a.memory + 7 * i, 5) &&
              !memcmp(b.memory + 8 * i + 5, a.memory + 9000 + 3 * i, 3));

    /* The WRITE does not wait for the completion of its configuration. */
    ibv_wr_start(qp);
    qp->wr_flags = IBV_SEND_INLINE;
    mlx5dv_wr_mr_list(dv, mkey, ACCESS, 2,
                      (struct ibv_sge[]){part(&a, 7000, 5000), part(&a, 1, 9)});
    qp->wr_flags = IBV_SEND_SIGNALED;
    ibv_wr_rdma_write(qp, b.mr->rkey, (uintptr_t)b.memory);
    ibv_wr_set_sge(qp, mkey->lkey, 0, 5009);
    CHECK(!ibv_wr_complete(qp) && completion(&a, IBV_WC_SUCCESS).opcode == IBV_WC_RDMA_WRITE);
    CHECK(!memcmp(b.memory, a.memory + 7000, 5000) && !memcmp(b.memory + 5000, a.memory + 1, 9));
    CHECK(!mlx5dv_destroy_mkey(mkey));
}

void check_invalidated(void)
{
    struct mlx5dv_mkey *mkey = new_mkey(INDIRECT);

    begin(mkey, 64, 0);
    finish();
    move(&a, WR(LOCAL_INV, .invalidate_rkey = mkey->lkey), part(&a, 0, 0));
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), through(mkey, 64)));
    completion(&a, IBV_WC_LOC_PROT_ERR);
    CHECK(!mlx5dv_destroy_mkey(mkey));
}

void check_pipelining(void)
{
    struct mlx5dv_mkey *mkey = new_mkey(SIGNED);
    struct ibv_async_event event;

    reconnect(MLX5DV_QP_CREATE_SIG_PIPELINING, 512);
    begin(mkey, 512, 1);
    SIGN(.wire = CRC(CRC32));
    finish();
    CHECK(mlx5dv_qp_cancel_posted_send_wrs(dv, -7) == -EINVAL);
    move(&a, WR(RDMA_READ, AT(b, 0)), through(mkey, 516));
    CHECK(!post(&a, WR(RDMA_WRITE, .wr_id = -7, .send_flags = IBV_SEND_FENCE, AT(b, 0)),
                part(&a, SPARE + 1, 8)));
    CHECK(!ibv_get_async_event(a.context, &event) && event.event_type == IBV_EVENT_SQ_DRAINED);
    ibv_ack_async_event(&event);
    CHECK(error_of(mkey).err_type == MLX5DV_MKEY_SIG_BLOCK_BAD_GUARD);
    CHECK(!mlx5dv_qp_cancel_posted_send_wrs(dv, 7));
    CHECK(mlx5dv_qp_cancel_posted_send_wrs(dv, -7) == 1);
    CHECK(!ibv_modify_qp(a.qp, &(struct ibv_qp_attr){IBV_QPS_RTS}, IBV_QP_STATE));
    CHECK(completion(&a, IBV_WC_SUCCESS).wr_id == (uint64_t)-7);
    move(&a, WR(RDMA_WRITE, AT(b, 8)), part(&a, SPARE + 1, 8));
    CHECK(b.memory[0] == 0xee && b.memory[8] == 1 && !mlx5dv_destroy_mkey(mkey));
}

#define FAILS(error, ...)                                                                          \
    __VA_ARGS__;                                                                                   \
    CHECK(ibv_wr_complete(qp) == error)

void check_refusals(void)
{
    struct mlx5dv_mkey *plain = new_mkey(INDIRECT), *both = new_mkey(SIGNED | CRYPTO);
    struct mlx5dv_crypto_attr attr = cipher(new_dek(plaintext_key()), AFTER);
    struct mlx5dv_mr_interleaved entries[8] = {{.bytes_count = 1 << 16}};
    struct ibv_sge list[9] = {0};

    FAILS(EOPNOTSUPP, ibv_wr_start(qp), qp->wr_flags = 0, mlx5dv_wr_mr_list(dv, plain, 0, 1, list));
    FAILS(EOPNOTSUPP, begin_with(plain, 0, 2));
    FAILS(EOPNOTSUPP, ibv_wr_start(qp), mlx5dv_wr_memcpy(dv, 0, 0, 0, 0, 8));
    FAILS(EINVAL, begin(plain, 8, 1));
    FAILS(EINVAL, begin(plain, 8, 0), ibv_wr_set_sge(qp, 0, 0, 0));
    FAILS(EINVAL, begin(plain, 8, 1), mlx5dv_wr_set_mkey_access_flags(dv, 0));
    FAILS(EINVAL, begin(both, 8, 0), mlx5dv_wr_set_mkey_crypto(dv, &attr));
    FAILS(EINVAL, begin(plain, 8, 1), mlx5dv_wr_set_mkey_crypto(dv, &attr));
    FAILS(EINVAL, begin(plain, 8, 1), SIGN(.wire = CRC(CRC32)));
    FAILS(EINVAL, begin_with(plain, 1, 0), mlx5dv_wr_set_mkey_access_flags(dv, IBV_ACCESS_MW_BIND));
    FAILS(EINVAL, begin(both, 8, 1), SIGN(.wire = CRC(CRC32, UINT64_MAX)));
    FAILS(EINVAL, begin(both, 8, 1), SIGN(.wire = DIF(.bg = 1)));
    FAILS(EINVAL, begin(both, 8, 1), SIGN(CRC(CRC32), CRC(CRC32C), .flags = 1));
    FAILS(EINVAL, begin(both, 8, 2), SIGN(CRC(CRC32), CRC(CRC32)),
          mlx5dv_wr_set_mkey_crypto(dv, &attr));
    FAILS(EINVAL, begin_with(plain, 1, 0),
          mlx5dv_wr_set_mkey_layout_interleaved(dv, 1, 1, entries));
    FAILS(ENOMEM, begin_with(plain, 1, 0),
          mlx5dv_wr_set_mkey_layout_interleaved(dv, 1, 8, entries));
    FAILS(ENOMEM, begin_with(plain, 1, 0), mlx5dv_wr_set_mkey_layout_list(dv, 9, list));
    CHECK(post(&a, WR(DRIVER1), part(&a, 0, 8)) == EINVAL);
    CHECK(mlx5dv_mkey_check(plain, &(struct mlx5dv_mkey_err){0}) == EINVAL);
    CHECK(!mlx5dv_create_mkey(&(struct mlx5dv_mkey_init_attr){a.pd, 8}) && errno == EOPNOTSUPP);

    /* Three configurations with two domains each take nine entries of the queue's eight. */
    for (int i = 0; i < 3; i++) {
        FAILS((i < 2 ? 0 : ENOMEM), begin(both, 8, 1), SIGN(CRC(CRC32), CRC(CRC32)));
    }
    completion(&a, IBV_WC_SUCCESS);
    completion(&a, IBV_WC_SUCCESS);
    CHECK(!ibv_poll_cq(a.cq, 1, &(struct ibv_wc){0}));
    FAILS(EINVAL, begin_with(both, 1, 0), mlx5dv_wr_set_mkey_crypto(dv, &attr));

    reconnect(0, 0);
    FAILS(ENOMEM, begin(both, 8, 1), SIGN(.wire = CRC(CRC32)));
    FAILS(ENOMEM, begin_with(plain, 1, 0), mlx5dv_wr_set_mkey_layout_list(dv, 5, list));
    begin_with(plain, 1, 0);
    mlx5dv_wr_set_mkey_layout_list(dv, 4, list);
    finish();
    CHECK(!mlx5dv_destroy_mkey(plain) && !mlx5dv_destroy_mkey(both));
    CHECK(!mlx5dv_dek_destroy(attr.dek));
}

/* Each object keeps its domain busy. A child cannot destroy it, and the program never does. */
void check_leaks(void)
{
    struct mlx5dv_dek_init_attr init = plaintext_key();
    struct mlx5dv_mkey *mkey =
        mlx5dv_create_mkey(&(struct mlx5dv_mkey_init_attr){ibv_alloc_pd(a.context), INDIRECT, 1});
    int status;

    init.pd = ibv_alloc_pd(a.context);
    struct mlx5dv_dek *dek = new_dek(init);
    CHECK(mkey && dek && ibv_dealloc_pd(init.pd) == EBUSY);
    if (!fork())
        _exit(mlx5dv_destroy_mkey(mkey) != EBADF || mlx5dv_dek_destroy(dek) != EBADF);
    CHECK(wait(&status) > 0 && !status);
}

/* The plan of faults removes the device at the next protection domain. */
void check_removed(void)
{
    struct mlx5dv_mkey *mkey = new_mkey(INDIRECT);
    struct mlx5dv_dek *dek = new_dek(plaintext_key());

    CHECK(!ibv_alloc_pd(a.context) && !new_dek(plaintext_key()) && errno == EIO);
    CHECK(mlx5dv_destroy_mkey(mkey) == EIO && mlx5dv_dek_destroy(dek) == EIO);
    exit(0);
}

/* The system's libmlx5 answers these. */
void check_other_calls(void)
{
    struct mlx5dv_obj objects = {.qp = {a.qp, &(struct mlx5dv_qp){0}}};
    uint32_t words[64] = {0};

    CHECK(mlx5dv_init_obj(&objects, MLX5DV_OBJ_QP) == EOPNOTSUPP);
    CHECK(mlx5dv_devx_general_cmd(a.context, words, 16, words, 16) == EOPNOTSUPP);
    CHECK(mlx5dv_devx_qp_query(a.qp, words, 16, words, 16) == EOPNOTSUPP);
    CHECK(!mlx5dv_devx_obj_create(a.context, words, 16, words, 16) && errno == EOPNOTSUPP);
    CHECK(!mlx5dv_devx_umem_reg(a.context, a.memory, 8, 0) && errno == EOPNOTSUPP);
    CHECK(!mlx5dv_devx_alloc_uar(a.context, 0) && errno == EOPNOTSUPP);
    CHECK(!mlx5dv_create_cq(a.context, &(struct ibv_cq_init_attr_ex){8}, NULL));
    CHECK(mlx5dv_query_port(a.context, 1, &(struct mlx5dv_port){0}) == EOPNOTSUPP);
    CHECK(mlx5dv_get_clock_info(a.context, &(struct mlx5dv_clock_info){0}) == EOPNOTSUPP);
    CHECK(mlx5dv_modify_qp_udp_sport(a.qp, 1) == EOPNOTSUPP);
    CHECK(!mlx5dv_dr_domain_create(a.context, MLX5DV_DR_DOMAIN_TYPE_NIC_RX) && errno == EOPNOTSUPP);
}

void check_no_engines(void)
{
    struct ibv_qp_ex *plain = ibv_qp_to_qp_ex(a.qp);

    CHECK(!mlx5dv_is_supported(a.context->device));
    CHECK(!mlx5dv_open_device(a.context->device, NULL) && errno == EOPNOTSUPP);
    struct mlx5dv_context caps = {.comp_mask = MLX5DV_CONTEXT_MASK_CRYPTO_OFFLOAD};
    int error = mlx5dv_query_device(a.context, &caps);
    CHECK(*a.context->device->name == 'm' ? !error && !caps.comp_mask : error == EOPNOTSUPP);
    CHECK(!mlx5dv_create_qp(a.context, &(struct ibv_qp_init_attr_ex){0}, NULL));
    CHECK(errno == EOPNOTSUPP);
    CHECK(!mlx5dv_create_mkey(&(struct mlx5dv_mkey_init_attr){a.pd, 1}) && errno == EOPNOTSUPP);
    CHECK(!new_dek(plaintext_key()) && errno == EOPNOTSUPP);
    CHECK(mlx5dv_crypto_login(a.context, &(struct mlx5dv_crypto_login_attr){0}) == EOPNOTSUPP);
    CHECK(mlx5dv_crypto_logout(a.context) == EOPNOTSUPP);
    dv = mlx5dv_qp_ex_from_ibv_qp_ex(qp = plain);
    FAILS(EOPNOTSUPP, begin(&(struct mlx5dv_mkey){0}, 8, 0));
    CHECK(mlx5dv_qp_cancel_posted_send_wrs(dv, 0) == -EOPNOTSUPP);
    check_other_calls();
}

/* The buffer changes before its WRITE is complete. */
void check_changed_buffer(void)
{
    struct mlx5dv_mkey *mkey = new_mkey(INDIRECT);

    begin(mkey, 8192, 0);
    finish();
    CHECK(!post(&a, WR(RDMA_WRITE, AT(b, 0)), through(mkey, 8192)));
    a.memory[100]++;
    completion(&a, IBV_WC_SUCCESS);
    CHECK(!mlx5dv_destroy_mkey(mkey));
}

int main(int count, char **words)
{
    char name[64];

    snprintf(name, sizeof name, "check_%s", words[count - 1]);
    void (*check)(void) = dlsym(RTLD_DEFAULT, name);
    CHECK(check);
    gid_index = 1;
    open_pair(&a, &b, IBV_QPT_RC);
    for (int i = 0; i < PLAIN_BYTES; i++)
        a.memory[i] = a.memory[SPARE + i] = i % 251;
    memset(b.memory, 0xee, 1024);
    if (check != check_no_engines)
        reconnect(0, 512);
    check();
    close_end(&a);
    close_end(&b);
    return 0;
}
