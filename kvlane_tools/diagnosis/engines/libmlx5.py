"""The objects of libmlx5 that the test needs, by ctypes. A failed call raises ``OSError``."""

from __future__ import annotations

import ctypes
import errno
import functools
from ctypes import Structure, addressof, byref, c_bool, c_int, c_int64, sizeof
from typing import Any

from kvlane.transport.hardware import libibverbs
from kvlane.transport.hardware.c_functions import CFunctions, CResource, error_of
from kvlane.transport.verbs.enums import AccessFlags, SendFlags
from kvlane.transport.verbs.structs import IbvContext, IbvCq, IbvQpInitAttr, IbvSge, IbvWc
from kvlane_tools.diagnosis.engines import abi
from kvlane_tools.diagnosis.engines.software import (
    APP_TAG,
    BLOCK_BYTES,
    FIRST_REF_TAG,
    Cipher,
    Settings,
    Signature,
)

_SONAME = "libmlx5.so.1"
_SIZES = {
    512: abi.MLX5DV_BLOCK_SIZE_512,
    520: abi.MLX5DV_BLOCK_SIZE_520,
    4096: abi.MLX5DV_BLOCK_SIZE_4096,
}
_KEY_TAG, _OTHER_TAG = b"this key", b"that key"


@functools.cache
def _function(name: str) -> Any:
    """Find a function as the loader does for a C program: a preloaded one comes first."""
    try:
        return ctypes.CDLL(None, use_errno=True)[name]
    except AttributeError:
        return ctypes.CDLL(_SONAME, use_errno=True)[name]


_MLX5 = CFunctions(_SONAME, _function)


def _call_member(function: int, *arguments: int | Structure) -> int:
    """Call a function that a struct points to, as the headers' inline functions do."""
    words = [addressof(each) if isinstance(each, Structure) else each for each in arguments]
    return int(ctypes.CFUNCTYPE(c_int, *[c_int64] * len(words))(function)(*words))


def is_supported(context: libibverbs.Context) -> bool:
    """Return whether libmlx5 drives an open device."""
    device = IbvContext.from_address(context.c_address).device
    try:
        return bool(_MLX5.call("mlx5dv_is_supported", c_bool, device))
    except OSError:  # the library is the provider of its devices, so without it none is open
        return False


class DevxContext(libibverbs.Context):
    """A device that is open for DEVX, which memory keys and their engines need."""

    def _opened(self, device: int) -> int:
        attributes = abi.Mlx5dvContextAttr(flags=abi.MLX5DV_CONTEXT_FLAGS_DEVX)
        return _MLX5.create("mlx5dv_open_device", device, byref(attributes))

    def capabilities(self) -> abi.Mlx5dvContext:
        """Return what the engines offer. Members that the library does not know stay 0."""
        mask = abi.MLX5DV_CONTEXT_MASK_SIGNATURE_OFFLOAD | abi.MLX5DV_CONTEXT_MASK_CRYPTO_OFFLOAD
        found = abi.Mlx5dvContext(comp_mask=mask)
        _MLX5.do("mlx5dv_query_device", self.c_address, byref(found))
        return found

    def poll(self, cq: libibverbs.CQ) -> int | None:
        """Return the status of a queue's next completion, if there is one."""
        poll_cq, completion = IbvContext.from_address(self.c_address).poll_cq, IbvWc()
        if (count := _call_member(poll_cq, cq.c_address, 1, completion)) < 0:
            raise error_of("ibv_poll_cq", errno.EIO)
        return int(completion.status) if count else None


class Dek(CResource):
    """A data encryption key that is loaded in plaintext."""

    _functions, _destroy = _MLX5, "mlx5dv_dek_destroy"

    def __init__(self, context: DevxContext, pd: libibverbs.PD, cipher: Cipher) -> None:
        attributes = abi.Mlx5dvDekInitAttr(
            key_size=abi.MLX5DV_CRYPTO_KEY_SIZE_256,
            has_keytag=cipher.has_wrong_tag,
            key_purpose=abi.MLX5DV_CRYPTO_KEY_PURPOSE_AES_XTS,
            pd=pd.c_address,
            key=tuple(cipher.key + _KEY_TAG * cipher.has_wrong_tag),
            comp_mask=abi.MLX5DV_DEK_INIT_ATTR_CRYPTO_LOGIN,  # with a null login
        )
        self.c_address = _MLX5.create("mlx5dv_dek_create", context.c_address, byref(attributes))
        self._cipher = cipher

    def attributes(self) -> abi.Mlx5dvCryptoAttr:
        """Return the settings of a memory key that uses this key."""
        cipher = self._cipher
        order = abi.MLX5DV_SIGNATURE_CRYPTO_ORDER_SIGNATURE_BEFORE_CRYPTO_ON_TX
        if cipher.covers_fields:
            order = abi.MLX5DV_SIGNATURE_CRYPTO_ORDER_SIGNATURE_AFTER_CRYPTO_ON_TX
        return abi.Mlx5dvCryptoAttr(
            crypto_standard=abi.MLX5DV_CRYPTO_STANDARD_AES_XTS,
            encrypt_on_tx=False,
            signature_crypto_order=order,
            data_unit_size=_SIZES[cipher.unit_bytes],
            initial_tweak=tuple(cipher.tweak_of(0)),
            dek=self.c_address,
            keytag=tuple(_OTHER_TAG * cipher.has_wrong_tag),
        )


class Mkey(CResource):
    """An indirect memory key for one range, with the engines that some settings need."""

    _functions, _destroy = _MLX5, "mlx5dv_destroy_mkey"

    def __init__(self, pd: libibverbs.PD, settings: Settings) -> None:
        flags = abi.MLX5DV_MKEY_INIT_ATTR_FLAGS_INDIRECT
        flags |= abi.MLX5DV_MKEY_INIT_ATTR_FLAGS_CRYPTO if settings.cipher else 0
        flags |= abi.MLX5DV_MKEY_INIT_ATTR_FLAGS_BLOCK_SIGNATURE if settings.signature else 0
        attributes = abi.Mlx5dvMkeyInitAttr(pd.c_address, flags, max_entries=1)
        self.c_address = _MLX5.create("mlx5dv_create_mkey", byref(attributes))
        self.lkey = int(abi.Mlx5dvMkey.from_address(self.c_address).lkey)

    def check(self) -> abi.Mlx5dvMkeyErr:
        """Return the first wrong field. libmlx5 refuses this for a key without signatures."""
        error = abi.Mlx5dvMkeyErr()
        _MLX5.do("_mlx5dv_mkey_check", self.c_address, byref(error), sizeof(error))
        return error


def _signature_structs(signature: Signature) -> tuple[Structure, ...]:
    """Return a ``mlx5dv_sig_block_attr``, and then the structs that it points to."""
    kind = signature.kind
    details: Structure = abi.Mlx5dvSigCrc(kind.code, signature.seed)
    if kind.is_dif:
        flags = abi.MLX5DV_SIG_T10DIF_FLAG_REF_REMAP
        details = abi.Mlx5dvSigT10dif(kind.code, signature.seed, APP_TAG, FIRST_REF_TAG, flags)
    sig_type = abi.MLX5DV_SIG_TYPE_T10DIF if kind.is_dif else abi.MLX5DV_SIG_TYPE_CRC
    domain = abi.Mlx5dvSigBlockDomain(sig_type, addressof(details), _SIZES[BLOCK_BYTES])
    place = {"wire" if signature.is_on_wire else "mem": addressof(domain)}
    whole_field = 0xFF00 >> kind.field_bytes & 0xFF
    return abi.Mlx5dvSigBlockAttr(check_mask=whole_field, **place), domain, details


class MkeyQp(libibverbs.QP):
    """An RC queue pair that configures memory keys. Each of its requests gives a completion."""

    def _created(self, pd: libibverbs.PD, init: IbvQpInitAttr) -> int:
        common = abi.IbvQpInitAttrEx(
            send_cq=init.send_cq,
            recv_cq=init.recv_cq,
            cap=init.cap,
            qp_type=init.qp_type,
            comp_mask=abi.IBV_QP_INIT_ATTR_PD | abi.IBV_QP_INIT_ATTR_SEND_OPS_FLAGS,
            pd=pd.c_address,
            send_ops_flags=abi.IBV_QP_EX_WITH_RDMA_WRITE | abi.IBV_QP_EX_WITH_RDMA_READ,
        )
        own = abi.Mlx5dvQpInitAttr(
            comp_mask=abi.MLX5DV_QP_INIT_ATTR_MASK_QP_CREATE_FLAGS
            | abi.MLX5DV_QP_INIT_ATTR_MASK_SEND_OPS_FLAGS,
            # Short arrivals would land in the completion, and miss the memory key.
            create_flags=abi.MLX5DV_QP_CREATE_DISABLE_SCATTER_TO_CQE,
            send_ops_flags=abi.MLX5DV_QP_EX_WITH_MKEY_CONFIGURE,
        )
        context = IbvCq.from_address(init.send_cq).context
        return _MLX5.create("mlx5dv_create_qp", context, byref(common), byref(own))

    @functools.cached_property
    def _builder(self) -> abi.IbvQpEx:
        return abi.IbvQpEx.from_address(libibverbs.VERBS.create("ibv_qp_to_qp_ex", self.c_address))

    def _post(self, flags: SendFlags, *calls: tuple[Any, ...]) -> None:
        """Post one request, which some members of the queue pair's structs build."""
        builder = self._builder
        _call_member(builder.wr_start, builder)
        builder.wr_id, builder.wr_flags = 0, flags
        for call in calls:
            _call_member(*call)
        if code := _call_member(builder.wr_complete, builder):
            raise error_of("ibv_wr_complete", abs(code))

    def configure(
        self, mkey: Mkey, memory: IbvSge, dek: Dek | None, signature: Signature | None
    ) -> None:
        """Post the request that lays a memory key over a range, and sets its engines."""
        address = _MLX5.create("mlx5dv_qp_ex_from_ibv_qp_ex", byref(self._builder))
        own = abi.Mlx5dvQpEx.from_address(address)
        setters: list[tuple[Any, ...]] = [
            (own.wr_set_mkey_access_flags, own, AccessFlags.LOCAL_WRITE),
            (own.wr_set_mkey_layout_list, own, 1, memory),
        ]
        if signature:
            structs = _signature_structs(signature)
            setters.append((own.wr_set_mkey_sig_block, own, structs[0]))
        if dek:
            setters.append((own.wr_set_mkey_crypto, own, dek.attributes()))
        first = own.wr_mkey_configure, own, mkey.c_address, len(setters), abi.Mlx5dvMkeyConfAttr()
        self._post(SendFlags.SIGNALED | SendFlags.INLINE, first, *setters)

    def transfer(self, local: IbvSge, remote_addr: int, rkey: int, *, is_outward: bool) -> None:
        """Post a WRITE from a local range, or else a READ into it."""
        builder = self._builder
        begin = builder.wr_rdma_write if is_outward else builder.wr_rdma_read
        self._post(
            SendFlags.SIGNALED,
            (begin, builder, rkey, remote_addr),
            (builder.wr_set_sge, builder, local.lkey, local.addr, local.length),
        )
