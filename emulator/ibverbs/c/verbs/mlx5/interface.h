/* The part of libmlx5's interface that is emulated.
 *
 * mlx5dv.h may be absent or old, so this file has its own types: `dv_` stands for `mlx5dv_`.
 * A test compares each member and each constant with that header. */
#pragma once

#include <infiniband/verbs.h>
#include <stdbool.h>

enum {
    DV_CONTEXT_FLAGS_DEVX = 1 << 0,
    DV_CONTEXT_MASK_SIGNATURE_OFFLOAD = 1 << 10,
    DV_CONTEXT_MASK_CRYPTO_OFFLOAD = 1 << 13,
    DV_CRYPTO_ENGINES_CAP_AES_XTS_SINGLE_BLOCK = 1 << 1,
    DV_CRYPTO_ENGINES_CAP_AES_XTS_MULTI_BLOCK = 1 << 2,
    DV_CRYPTO_WRAPPED_IMPORT_METHOD_CAP_AES_XTS = 1 << 0,
    DV_CRYPTO_CAPS_CRYPTO = 1 << 0,
    DV_CRYPTO_CAPS_WRAPPED_CRYPTO_OPERATIONAL = 1 << 1,

    DV_QP_INIT_ATTR_MASK_QP_CREATE_FLAGS = 1 << 0,
    DV_QP_INIT_ATTR_MASK_SEND_OPS_FLAGS = 1 << 2,
    DV_QP_CREATE_DISABLE_SCATTER_TO_CQE = 1 << 3,
    DV_QP_CREATE_ALLOW_SCATTER_TO_CQE = 1 << 4,
    DV_QP_CREATE_SIG_PIPELINING = 1 << 6,
    DV_QP_EX_WITH_MR_INTERLEAVED = 1 << 0,
    DV_QP_EX_WITH_MR_LIST = 1 << 1,
    DV_QP_EX_WITH_MKEY_CONFIGURE = 1 << 2,

    DV_MKEY_INIT_ATTR_FLAGS_BLOCK_SIGNATURE = 1 << 1,
    DV_MKEY_INIT_ATTR_FLAGS_CRYPTO = 1 << 2,
    DV_MKEY_CONF_FLAG_RESET_SIG_ATTR = 1 << 0,

    DV_SIG_TYPE_T10DIF = 0,
    DV_SIG_TYPE_CRC = 1,
    DV_SIG_T10DIF_CRC = 0,
    DV_SIG_T10DIF_CSUM = 1,
    DV_SIG_CRC_TYPE_CRC32 = 0,
    DV_SIG_CRC_TYPE_CRC32C = 1,
    DV_SIG_CRC_TYPE_CRC64_XP10 = 2,
    DV_SIG_BLOCK_ATTR_FLAG_COPY_MASK = 1 << 0,

    DV_CRYPTO_STANDARD_AES_XTS = 0,
    DV_SIGNATURE_CRYPTO_ORDER_SIGNATURE_BEFORE_CRYPTO_ON_TX = 1,
    DV_CRYPTO_LOGIN_STATE_VALID = 0,
    DV_CRYPTO_LOGIN_STATE_NO_LOGIN = 1,
    DV_CRYPTO_KEY_SIZE_256 = 1,
    DV_CRYPTO_KEY_PURPOSE_AES_XTS = 0,
    DV_DEK_STATE_READY = 0,
    DV_DEK_INIT_ATTR_CRYPTO_LOGIN = 1 << 0,
};

struct dv_context_attr {
    uint32_t flags;
    uint64_t comp_mask;
};

struct dv_sig_caps {
    uint64_t block_size;
    uint32_t block_prot;
    uint16_t t10dif_bg, crc_type;
};

struct dv_crypto_caps {
    uint16_t failed_selftests;
    uint8_t crypto_engines, wrapped_import_method, log_max_num_deks;
    uint32_t flags;
};

/* A program's header may end before any member that it does not ask for. */
struct dv_context {
    uint8_t version;
    uint64_t flags, comp_mask;
    uint64_t _other_caps[10];
    struct dv_sig_caps sig_caps;
    uint64_t _more_caps[2];
    struct dv_crypto_caps crypto_caps;
};

struct dv_qp_init_attr {
    uint64_t comp_mask;
    uint32_t create_flags;
    uint64_t _dc_init_attr[2];
    uint64_t send_ops_flags;
};

struct dv_mkey_init_attr {
    struct ibv_pd *pd;
    uint32_t create_flags;
    uint16_t max_entries;
};

struct dv_mkey {
    uint32_t lkey, rkey;
};

struct dv_sig_err {
    uint64_t actual_value, expected_value, offset;
};

struct dv_mkey_err {
    uint32_t err_type;
    struct dv_sig_err err;
};

struct dv_mkey_conf_attr {
    uint32_t conf_flags;
    uint64_t comp_mask;
};

struct dv_mr_interleaved {
    uint64_t addr;
    uint32_t bytes_count, bytes_skip, lkey;
};

struct dv_sig_t10dif {
    uint32_t bg_type;
    uint16_t bg, app_tag;
    uint32_t ref_tag;
    uint16_t flags;
};

struct dv_sig_crc {
    uint32_t type;
    uint64_t seed;
};

struct dv_sig_block_domain {
    uint32_t sig_type;
    const void *sig; /* one of the two above */
    uint32_t block_size;
    uint64_t comp_mask;
};

struct dv_sig_block_attr {
    const struct dv_sig_block_domain *mem, *wire;
    uint32_t flags;
    uint8_t check_mask, copy_mask;
    uint64_t comp_mask;
};

struct dv_crypto_attr {
    uint32_t crypto_standard;
    bool encrypt_on_tx;
    uint32_t signature_crypto_order, data_unit_size;
    char initial_tweak[16];
    struct kv_dek *dek;
    char keytag[8];
    uint64_t comp_mask;
};

/* The functions that a program's mlx5dv_wr_* call. */
struct dv_qp_ex {
    uint64_t comp_mask;
    void *wr_set_dc_addr, *wr_mr_interleaved, *wr_mr_list, *wr_mkey_configure;
    void *wr_set_mkey_access_flags, *wr_set_mkey_layout_list, *wr_set_mkey_layout_interleaved;
    void *wr_set_mkey_sig_block, *wr_raw_wqe, *wr_set_dc_addr_stream, *wr_memcpy;
    void *wr_set_mkey_crypto;
};

struct dv_crypto_login_attr {
    uint32_t credential_id, import_kek_id;
    char credential[48];
    uint64_t comp_mask;
};

struct dv_crypto_login_attr_ex {
    uint32_t credential_id, import_kek_id;
    const void *credential;
    size_t credential_len;
    uint64_t comp_mask;
};

struct dv_crypto_login_query_attr {
    uint32_t state;
    uint64_t comp_mask;
};

struct dv_dek_init_attr {
    uint32_t key_size;
    bool has_keytag;
    uint32_t key_purpose;
    struct ibv_pd *pd;
    char opaque[8], key[128];
    uint64_t comp_mask;
    struct kv_login *crypto_login; /* older headers end before it */
};

struct dv_dek_attr {
    uint32_t state;
    char opaque[8];
    uint64_t comp_mask;
};
