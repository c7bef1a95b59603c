"""The calls into a NIC's engines, for a key that has opened no plain memory."""

from __future__ import annotations

from emulator.roce.state import (
    MKEY_REFUSED,
    MR_MKEY,
    QP,
    MkeyOp,
    MkeyUse,
    Nic,
    Qp,
    mkey_use_at,
    mr_at,
)
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.records import NULL, Address

_QP_BYTES = QP.itemsize


@kernel
def is_mkey(nic: Nic, key: int) -> bool:
    """Whether a key is that of an mkey."""
    index = (key >> 8) & nic.key_index_mask
    if index <= 0 or index >= nic.mr_capacity:
        return False
    return bool(mr_at(nic.mrs, index).key == key and mr_at(nic.mrs, index).kind == MR_MKEY)


@kernel
def begin_use(nic: Nic, pd: int, key: int, position: int, length: int, access: int) -> MkeyUse:
    """Describe a range of an mkey. The caller may set more, and then calls ``use_mkey``."""
    use = mkey_use_at(nic.mkey_use, 0)
    use.pd, use.key, use.position, use.length, use.access = pd, key, position, length, access
    use.left = use.begins = use.ends = use.is_repeated = use.is_response = 0
    use.qp = NULL
    return use


@kernel
def _run(nic: Nic, op: int) -> int:
    key = mkey_use_at(nic.mkey_use, 0).key
    if not is_mkey(nic, key):
        return MKEY_REFUSED
    mkey = mr_at(nic.mrs, (key >> 8) & nic.key_index_mask).mkey
    return int(call(nic.on_mkey, nic.engines, op, nic.mkey_use, mkey))


@kernel
def use_mkey(nic: Nic, qp: Qp, op: int) -> int:
    """Carry out the described use; return what ``MkeyOp`` says, or ``MKEY_REFUSED``."""
    index = qp.qpn & (nic.qp_capacity - 1)
    mkey_use_at(nic.mkey_use, 0).qp = Address(nic.qps + index * _QP_BYTES)
    return _run(nic, op)


@kernel
def mkey_admits(nic: Nic, pd: int, key: int, position: int, length: int, access: int) -> bool:
    """Whether a key is an mkey that allows a range and an access."""
    begin_use(nic, pd, key, position, length, access)
    return _run(nic, MkeyOp.ADMIT.value) != MKEY_REFUSED
