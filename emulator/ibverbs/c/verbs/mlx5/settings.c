/* The values of an mkey's signature and cipher: their checks, and their form for the server. */
#include "engines.h"

#define BAD_SIGNATURE(...) REFUSE("wr_set_mkey_sig_block", EINVAL, __VA_ARGS__)
#define BAD_CRYPTO(...) REFUSE("wr_set_mkey_crypto", EINVAL, __VA_ARGS__)

static const int block_sizes[] = {KV_BLOCK_SIZES};

static int put_dif(struct kv_mkey_settings *settings, int domain, const struct dv_sig_t10dif *dif)
{
    if (dif->bg_type > DV_SIG_T10DIF_CSUM)
        return BAD_SIGNATURE("bg_type is %u; use a mlx5dv_sig_t10dif_bg_type", dif->bg_type);
    if (dif->bg && dif->bg != UINT16_MAX)
        return BAD_SIGNATURE("the guard's seed bg is %#x; use 0 or 0xffff", dif->bg);
    if (dif->flags & ~KV_DIF_FLAGS)
        return BAD_SIGNATURE("T10-DIF's flags %#x include an unknown one", dif->flags);
    settings->signature[domain] =
        dif->bg_type == DV_SIG_T10DIF_CRC ? KV_SIGNATURE_T10DIF_CRC : KV_SIGNATURE_T10DIF_CSUM;
    settings->has_seed[domain] = dif->bg != 0;
    settings->app_tag[domain] = dif->app_tag;
    settings->ref_tag[domain] = dif->ref_tag;
    settings->dif_flags[domain] = dif->flags;
    return 0;
}

static int put_crc(struct kv_mkey_settings *settings, int domain, const struct dv_sig_crc *crc)
{
    static const int kinds[] = {[DV_SIG_CRC_TYPE_CRC32] = KV_SIGNATURE_CRC32,
                                [DV_SIG_CRC_TYPE_CRC32C] = KV_SIGNATURE_CRC32C,
                                [DV_SIG_CRC_TYPE_CRC64_XP10] = KV_SIGNATURE_CRC64};
    unsigned long long ones = crc->type == DV_SIG_CRC_TYPE_CRC64_XP10 ? UINT64_MAX : UINT32_MAX;

    if (crc->type >= COUNT(kinds))
        return BAD_SIGNATURE("the CRC's type is %u; use a mlx5dv_sig_crc_type", crc->type);
    if (crc->seed && crc->seed != ones)
        return BAD_SIGNATURE("the CRC's seed is %#llx; use 0 or %#llx",
                             (unsigned long long)crc->seed, ones);
    settings->signature[domain] = kinds[crc->type];
    settings->has_seed[domain] = crc->seed != 0;
    return 0;
}

static int put_domain(struct kv_mkey_settings *settings, int domain,
                      const struct dv_sig_block_domain *attr)
{
    if (!attr)
        return 0;
    if (attr->comp_mask)
        return KV_UNKNOWN_MASK("wr_set_mkey_sig_block");
    if (attr->block_size >= COUNT(block_sizes))
        return BAD_SIGNATURE("block_size is %u; use a mlx5dv_block_size", attr->block_size);
    if (attr->sig_type > DV_SIG_TYPE_CRC || !attr->sig)
        return BAD_SIGNATURE("a domain is neither T10-DIF nor a CRC; set its sig_type and sig");
    settings->block_bytes[domain] = block_sizes[attr->block_size];
    return attr->sig_type == DV_SIG_TYPE_CRC ? put_crc(settings, domain, attr->sig)
                                             : put_dif(settings, domain, attr->sig);
}

static bool are_alike(const struct kv_mkey_settings *settings, const struct dv_sig_block_attr *attr)
{
    return attr->mem && attr->mem->sig_type == attr->wire->sig_type &&
           attr->mem->block_size == attr->wire->block_size &&
           (attr->mem->sig_type == DV_SIG_TYPE_T10DIF ||
            settings->signature[KV_MEMORY] == settings->signature[KV_WIRE]);
}

int kv_put_signature(struct kv_mkey_settings *settings, const struct dv_sig_block_attr *attr)
{
    bool has_copy_mask = attr->wire && attr->flags & DV_SIG_BLOCK_ATTR_FLAG_COPY_MASK;

    if (!attr->mem && !attr->wire)
        return BAD_SIGNATURE("mem and wire are NULL; set one, or configure with RESET_SIG_ATTR");
    if (attr->comp_mask || attr->flags & ~DV_SIG_BLOCK_ATTR_FLAG_COPY_MASK)
        return BAD_SIGNATURE("flags or comp_mask has unknown bits; leave them out");
    int error =
        put_domain(settings, KV_MEMORY, attr->mem) ?: put_domain(settings, KV_WIRE, attr->wire);
    if (error)
        return error;
    if (has_copy_mask && !are_alike(settings, attr))
        return BAD_SIGNATURE("the domains differ in type or block size; leave out COPY_MASK");
    settings->check_mask = attr->check_mask;
    settings->copy_mask = has_copy_mask ? attr->copy_mask : KV_AUTOMATIC_COPY;
    return 0;
}

int kv_put_crypto(struct kv_mkey_settings *settings, const struct dv_crypto_attr *attr)
{
    uint64_t tweak[2];

    if (attr->comp_mask)
        return KV_UNKNOWN_MASK("wr_set_mkey_crypto");
    if (attr->crypto_standard != DV_CRYPTO_STANDARD_AES_XTS)
        return BAD_CRYPTO("crypto_standard is %u; use AES_XTS", attr->crypto_standard);
    if (attr->signature_crypto_order > DV_SIGNATURE_CRYPTO_ORDER_SIGNATURE_BEFORE_CRYPTO_ON_TX)
        return BAD_CRYPTO("signature_crypto_order is %u; use a mlx5dv_signature_crypto_order",
                          attr->signature_crypto_order);
    if (attr->data_unit_size >= COUNT(block_sizes))
        return BAD_CRYPTO("data_unit_size is %u; use a mlx5dv_block_size", attr->data_unit_size);
    if (!attr->dek)
        return BAD_CRYPTO("dek is NULL; create one with mlx5dv_dek_create");
    memcpy(tweak, attr->initial_tweak, sizeof tweak);
    memcpy(&settings->key_tag, attr->keytag, sizeof attr->keytag);
    settings->dek = attr->dek->number;
    settings->unit_bytes = block_sizes[attr->data_unit_size];
    settings->tweak_low = le64toh(tweak[0]);
    settings->tweak_high = le64toh(tweak[1]);
    settings->encrypts_on_tx = attr->encrypt_on_tx;
    settings->signs_first = attr->signature_crypto_order;
    return 0;
}
