"""The structs and constants of ``mlx5dv.h`` that the test uses, and two structs of ``verbs.h``.

They follow the rules of ``kvlane.transport.verbs.structs``. A union is its one used member.
"""

from __future__ import annotations

import platform
from ctypes import Structure, c_bool, c_int32, c_int64, c_uint8, c_uint16, c_uint32, c_uint64

from kvlane.transport.verbs.structs import IbvQpCap

_Pointer = c_int64
QP_WORDS = {"x86_64": 20, "aarch64": 21}
"""The length of ``struct ibv_qp``, whose ``pthread_mutex_t`` differs by processor. The engines
are not tested on others."""

IBV_QP_INIT_ATTR_PD = 1 << 0
IBV_QP_INIT_ATTR_SEND_OPS_FLAGS = 1 << 6
IBV_QP_EX_WITH_RDMA_WRITE = 1 << 0
IBV_QP_EX_WITH_RDMA_READ = 1 << 4

MLX5DV_CONTEXT_FLAGS_DEVX = 1 << 0
MLX5DV_CONTEXT_MASK_SIGNATURE_OFFLOAD = 1 << 10
MLX5DV_CONTEXT_MASK_CRYPTO_OFFLOAD = 1 << 13
MLX5DV_CRYPTO_ENGINES_CAP_AES_XTS_MULTI_BLOCK = 1 << 2
MLX5DV_CRYPTO_WRAPPED_IMPORT_METHOD_CAP_AES_XTS = 1 << 0

MLX5DV_QP_INIT_ATTR_MASK_QP_CREATE_FLAGS = 1 << 0
MLX5DV_QP_INIT_ATTR_MASK_SEND_OPS_FLAGS = 1 << 2
MLX5DV_QP_CREATE_DISABLE_SCATTER_TO_CQE = 1 << 3
MLX5DV_QP_EX_WITH_MKEY_CONFIGURE = 1 << 2

MLX5DV_MKEY_INIT_ATTR_FLAGS_INDIRECT = 1 << 0
MLX5DV_MKEY_INIT_ATTR_FLAGS_BLOCK_SIGNATURE = 1 << 1
MLX5DV_MKEY_INIT_ATTR_FLAGS_CRYPTO = 1 << 2
MLX5DV_MKEY_NO_ERR = 0
MLX5DV_MKEY_SIG_BLOCK_BAD_GUARD = 1

MLX5DV_BLOCK_SIZE_512 = 0
MLX5DV_BLOCK_SIZE_520 = 1
MLX5DV_BLOCK_SIZE_4096 = 3

# The bit of a type among the capabilities is 1 << type.
MLX5DV_SIG_TYPE_T10DIF = 0
MLX5DV_SIG_TYPE_CRC = 1
MLX5DV_SIG_T10DIF_CRC = 0
MLX5DV_SIG_T10DIF_CSUM = 1
MLX5DV_SIG_CRC_TYPE_CRC32 = 0
MLX5DV_SIG_CRC_TYPE_CRC32C = 1
MLX5DV_SIG_CRC_TYPE_CRC64_XP10 = 2
MLX5DV_SIG_T10DIF_FLAG_REF_REMAP = 1 << 0

MLX5DV_CRYPTO_STANDARD_AES_XTS = 0
MLX5DV_CRYPTO_KEY_SIZE_256 = 1
MLX5DV_CRYPTO_KEY_PURPOSE_AES_XTS = 0
MLX5DV_DEK_INIT_ATTR_CRYPTO_LOGIN = 1 << 0
MLX5DV_SIGNATURE_CRYPTO_ORDER_SIGNATURE_AFTER_CRYPTO_ON_TX = 0
MLX5DV_SIGNATURE_CRYPTO_ORDER_SIGNATURE_BEFORE_CRYPTO_ON_TX = 1


class IbvQpInitAttrEx(Structure):
    """``struct ibv_qp_init_attr_ex``."""

    _fields_ = (
        ("qp_context", _Pointer),
        ("send_cq", _Pointer),
        ("recv_cq", _Pointer),
        ("srq", _Pointer),
        ("cap", IbvQpCap),
        ("qp_type", c_int32),
        ("sq_sig_all", c_int32),
        ("comp_mask", c_uint32),
        ("pd", _Pointer),
        ("_xrcd_to_source_qpn", c_int64 * 7),
        ("send_ops_flags", c_uint64),
    )


class IbvQpEx(Structure):
    """The start of ``struct ibv_qp_ex``, whose members the inline functions ``ibv_wr_*`` call."""

    _fields_ = (
        ("_qp_base", c_int64 * QP_WORDS.get(platform.machine(), 0)),
        ("comp_mask", c_uint64),
        ("wr_id", c_uint64),
        ("wr_flags", c_uint32),
        ("_atomics_to_local_inv", _Pointer * 4),
        ("wr_rdma_read", _Pointer),
        ("wr_rdma_write", _Pointer),
        ("_write_imm_to_inline_data", _Pointer * 9),
        ("wr_set_sge", _Pointer),
        ("wr_set_sge_list", _Pointer),
        ("wr_start", _Pointer),
        ("wr_complete", _Pointer),
    )


class Mlx5dvContextAttr(Structure):
    """``struct mlx5dv_context_attr``, with room for the members of later releases."""

    _fields_ = (("flags", c_uint32), ("comp_mask", c_uint64), ("_rest", c_int64 * 8))


class Mlx5dvSigCaps(Structure):
    """``struct mlx5dv_sig_caps``."""

    _fields_ = (
        ("block_size", c_uint64),
        ("block_prot", c_uint32),
        ("t10dif_bg", c_uint16),
        ("crc_type", c_uint16),
    )


class Mlx5dvCryptoCaps(Structure):
    """``struct mlx5dv_crypto_caps``."""

    _fields_ = (
        ("failed_selftests", c_uint16),
        ("crypto_engines", c_uint8),
        ("wrapped_import_method", c_uint8),
        ("log_max_num_deks", c_uint8),
        ("flags", c_uint32),
    )


class Mlx5dvContext(Structure):
    """``struct mlx5dv_context``, with room for the members of later releases."""

    _fields_ = (
        ("_version_and_flags", c_int64 * 2),
        ("comp_mask", c_uint64),
        ("_cqe_to_lag_ports", c_int64 * 10),
        ("sig_caps", Mlx5dvSigCaps),
        ("_streams_and_memcpy", c_int64 * 2),
        ("crypto_caps", Mlx5dvCryptoCaps),
        ("_rest", c_int64 * 32),
    )


class Mlx5dvQpInitAttr(Structure):
    """``struct mlx5dv_qp_init_attr``."""

    _fields_ = (
        ("comp_mask", c_uint64),
        ("create_flags", c_uint32),
        ("_dc_init_attr", c_int64 * 2),
        ("send_ops_flags", c_uint64),
    )


class Mlx5dvQpEx(Structure):
    """The start of ``struct mlx5dv_qp_ex``, whose members the functions ``mlx5dv_wr_*`` call."""

    _fields_ = (
        ("_mask_to_mr_list", _Pointer * 4),
        ("wr_mkey_configure", _Pointer),
        ("wr_set_mkey_access_flags", _Pointer),
        ("wr_set_mkey_layout_list", _Pointer),
        ("wr_set_mkey_layout_interleaved", _Pointer),
        ("wr_set_mkey_sig_block", _Pointer),
        ("_raw_wqe_to_memcpy", _Pointer * 3),
        ("wr_set_mkey_crypto", _Pointer),
    )


class Mlx5dvMkeyInitAttr(Structure):
    """``struct mlx5dv_mkey_init_attr``."""

    _fields_ = (("pd", _Pointer), ("create_flags", c_uint32), ("max_entries", c_uint16))


class Mlx5dvMkey(Structure):
    """``struct mlx5dv_mkey``."""

    _fields_ = (("lkey", c_uint32), ("rkey", c_uint32))


class Mlx5dvMkeyConfAttr(Structure):
    """``struct mlx5dv_mkey_conf_attr``."""

    _fields_ = (("conf_flags", c_uint32), ("comp_mask", c_uint64))


class Mlx5dvMkeyErr(Structure):
    """``struct mlx5dv_mkey_err``, with the members of a signature's error."""

    _fields_ = (
        ("err_type", c_int32),
        ("actual_value", c_uint64),
        ("expected_value", c_uint64),
        ("offset", c_uint64),
    )


class Mlx5dvSigT10dif(Structure):
    """``struct mlx5dv_sig_t10dif``."""

    _fields_ = (
        ("bg_type", c_int32),
        ("bg", c_uint16),
        ("app_tag", c_uint16),
        ("ref_tag", c_uint32),
        ("flags", c_uint16),
    )


class Mlx5dvSigCrc(Structure):
    """``struct mlx5dv_sig_crc``."""

    _fields_ = (("type", c_int32), ("seed", c_uint64))


class Mlx5dvSigBlockDomain(Structure):
    """``struct mlx5dv_sig_block_domain``."""

    _fields_ = (
        ("sig_type", c_int32),
        ("sig", _Pointer),
        ("block_size", c_int32),
        ("comp_mask", c_uint64),
    )


class Mlx5dvSigBlockAttr(Structure):
    """``struct mlx5dv_sig_block_attr``."""

    _fields_ = (
        ("mem", _Pointer),
        ("wire", _Pointer),
        ("flags", c_uint32),
        ("check_mask", c_uint8),
        ("copy_mask", c_uint8),
        ("comp_mask", c_uint64),
    )


class Mlx5dvCryptoAttr(Structure):
    """``struct mlx5dv_crypto_attr``."""

    _fields_ = (
        ("crypto_standard", c_int32),
        ("encrypt_on_tx", c_bool),
        ("signature_crypto_order", c_int32),
        ("data_unit_size", c_int32),
        ("initial_tweak", c_uint8 * 16),
        ("dek", _Pointer),
        ("keytag", c_uint8 * 8),
        ("comp_mask", c_uint64),
    )


class Mlx5dvDekInitAttr(Structure):
    """``struct mlx5dv_dek_init_attr``."""

    _fields_ = (
        ("key_size", c_int32),
        ("has_keytag", c_bool),
        ("key_purpose", c_int32),
        ("pd", _Pointer),
        ("opaque", c_uint8 * 8),
        ("key", c_uint8 * 128),
        ("comp_mask", c_uint64),
        ("crypto_login", _Pointer),
    )
