"""The engines' entry, which carries out each ``MkeyUse`` of the transport engine."""

from __future__ import annotations

from emulator.engines import _stage_kernels as stages
from emulator.engines._layout_kernels import piece_at
from emulator.engines._setting_kernels import apply_settings
from emulator.engines._xts_kernels import ANY_START, dek_of
from emulator.engines.state import (
    AHEAD_BYTES,
    CONFIGURED_BYTES,
    MKEY,
    NEXT_BLOCK,
    Engines,
    Mkey,
    MkeyFlags,
    Refusal,
    Setter,
    engines_at,
    inflow_at,
    mkey_at,
    settings_at,
)
from emulator.roce.state import (
    MAX_INLINE_BYTES,
    MKEY_DONE,
    MKEY_REFUSED,
    MKEY_WAITS,
    MkeyOp,
    MkeyUse,
    Qp,
    mkey_use_at,
    nic_at,
    qp_at,
    wqe_at,
)
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.calls import exported
from kvlane.kernels.native.rawmem import copy, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.enums import AccessFlags

_MKEY_BYTES = MKEY.itemsize
_QP_NUMBERS = 1 << 24
_CONFIGURED_WORDS = CONFIGURED_BYTES // 8


@kernel
def _crypto_refusal(engines: Engines, mkey: Mkey) -> int:
    if mkey.setters & Setter.CRYPTO.value == 0:
        return Refusal.NO_CRYPTO.value if mkey.options & MkeyFlags.CRYPTO.value else 0
    dek = dek_of(engines, mkey)
    if dek.number == 0 or dek.number != mkey.dek or dek.pd != mkey.pd:
        return Refusal.LOST_DEK.value
    return Refusal.KEY_TAG.value if dek.has_tag and dek.tag != mkey.key_tag else 0


@kernel
def _refusal(engines: Engines, mkey: Mkey, use: MkeyUse) -> int:
    """Check the mkey for a range. Each packet does, since it may change in mid-message."""
    if mkey.setters & Setter.LAYOUT.value == 0:
        return Refusal.UNCONFIGURED.value
    if mkey.access & use.access != use.access:
        return Refusal.ACCESS.value
    if not 0 <= use.position <= mkey.wire_length - use.length - use.left:
        return Refusal.RANGE.value
    return _crypto_refusal(engines, mkey)


@kernel
def _message_of(use: MkeyUse, op: int) -> int:
    """Return a number, not 0, that the packets of one message share and no others under way."""
    number = (
        -1 - use.is_response
        if op == MkeyOp.RECEIVE.value
        else 2 * use.serial + int(use.access != 0)
    )
    return int(number * _QP_NUMBERS + qp_at(use.qp, 0).qpn)


@kernel
def _begin_message(engines: Engines, mkey: Mkey) -> None:
    """Choose whether a fault spoils the message's first signed block."""
    if engines.spoils > 0:
        mkey.spoiled_message, mkey.spoiled_block = engines.message, NEXT_BLOCK
    elif mkey.spoiled_message == engines.message:  # an earlier one with the same number
        mkey.spoiled_message = 0


@kernel
def _is_ready(engines: Engines, use: MkeyUse) -> bool:
    follows = engines.ready_message == engines.message and engines.ready_position == use.position
    return bool(follows and not use.begins and use.length <= engines.ready_bytes)


@kernel
def _make_ready(engines: Engines, mkey: Mkey, use: MkeyUse) -> bool:
    """Pass a packet's bytes through the stages, and some after them."""
    left, is_repeated = use.length + use.left, use.is_repeated != 0
    end = use.position + left
    goes_on = not use.ends and end < stages.even_length(mkey)
    if use.begins:
        start = int(use.position) if use.access == 0 else ANY_START
        if start != ANY_START and not stages.may_begin_at(mkey, start):
            return False
        if not goes_on and not stages.may_end_at(mkey, start, end):
            return False
        if not is_repeated:
            _begin_message(engines, mkey)
    # A repeated packet checks no fields, so it must not make the bytes of a new one.
    nbytes = use.length if is_repeated else min(left, AHEAD_BYTES)
    stop, end = use.position + nbytes, stages.even_length(mkey) if goes_on else end
    engines.ready_at = stages.make_outgoing(engines, mkey, use.position, stop, end, is_repeated)
    engines.ready_message, engines.ready_bytes = engines.message, nbytes
    return bool(engines.ready_at != NULL)


@kernel
def _send(engines: Engines, mkey: Mkey, use: MkeyUse) -> Address[bytes]:
    if not _is_ready(engines, use) and not _make_ready(engines, mkey, use):
        engines.ready_bytes = 0
        return NULL
    engines.ready_position = use.position + use.length
    engines.ready_at += use.length
    engines.ready_bytes -= use.length
    return Address(engines.ready_at - use.length)


@kernel
def _receive(engines: Engines, mkey: Mkey, use: MkeyUse) -> bool:
    qp = qp_at(use.qp, 0)
    inflow = inflow_at(qp.inflows, use.is_response)
    if use.begins:
        if not stages.may_begin_at(mkey, use.position):
            return False
        stages.begin_inflow(mkey, inflow, use.position)
        _begin_message(engines, mkey)
    if use.ends and not stages.may_end_at(mkey, inflow.start, use.position + use.length):
        return False
    return stages.take_incoming(engines, mkey, inflow, use.payload, use.length, use.ends != 0)


@kernel
def _word(engines: Engines, mkey: Mkey, use: MkeyUse) -> Address[bytes]:
    nic, access = nic_at(engines.nic, 0), AccessFlags.LOCAL_WRITE.value
    if mkey.stage_count == 0:
        address, length = piece_at(nic, mkey, use.position, use.length, access)
        if address == NULL or length == use.length:
            return address
    mkey.refusal = Refusal.ATOMIC.value
    return NULL


@kernel
def _is_in_use(qp: Qp, key: int) -> bool:
    """Whether an unfinished send uses an mkey, and so may need its settings again."""
    for position in range(qp.sq_head, qp.sq_next):
        wqe = wqe_at(qp.sq, position % qp.sq_size)
        for index in range(wqe.num_sge):
            if wqe.sge_lkey[index] == key:
                return True
    return False


@kernel
def _change(engines: Engines, address: Address[Mkey], use: MkeyUse, op: int) -> int:
    """Configure or invalidate an mkey. A change waits for the queue's earlier sends through it."""
    qp, mkey = qp_at(use.qp, 0), mkey_at(address, 0)
    old = words_at(Address(address), _CONFIGURED_WORDS)
    new = words_at(Address(engines.trial), _CONFIGURED_WORDS)
    copy(engines.trial, address, _MKEY_BYTES)
    if op == MkeyOp.CONFIGURE.value:
        entry = qp.sq_next % qp.sq_size
        settings = settings_at(Address(qp.inline_data + entry * MAX_INLINE_BYTES), 0)
        mkey.refusal = apply_settings(mkey_at(engines.trial, 0), settings, wqe_at(qp.sq, entry))
    else:
        for index in range(_CONFIGURED_WORDS):
            new[index] = 0
        if use.access != 0 and mkey.options & MkeyFlags.REMOTE_INVALIDATE.value == 0:
            mkey.refusal = Refusal.NOT_INVALIDATED.value
    if mkey.refusal != Refusal.NONE.value:
        return MKEY_REFUSED
    differs = False
    for index in range(_CONFIGURED_WORDS):
        differs |= old[index] != new[index]
    if differs and use.access == 0 and _is_in_use(qp, use.key):
        return MKEY_WAITS
    copy(address, engines.trial, CONFIGURED_BYTES)
    return MKEY_DONE


def _use(
    address: Address[Engines], op: int, at: Address[MkeyUse], mkey_address: Address[Mkey]
) -> int:
    engines, use, mkey = engines_at(address, 0), mkey_use_at(at, 0), mkey_at(mkey_address, 0)
    mkey.refusal = Refusal.NONE.value if use.pd == mkey.pd else Refusal.DOMAIN.value
    if mkey.refusal == Refusal.NONE.value:
        if op in (MkeyOp.CONFIGURE.value, MkeyOp.INVALIDATE.value):
            return _change(engines, mkey_address, use, op)
        mkey.refusal = _refusal(engines, mkey, use)
    if mkey.refusal != Refusal.NONE.value:
        return MKEY_REFUSED
    if op == MkeyOp.ADMIT.value:
        return MKEY_DONE
    if op == MkeyOp.WORD.value:
        return int(_word(engines, mkey, use))
    engines.message, engines.has_bad_field = _message_of(use, op), 0
    if op == MkeyOp.SEND.value:
        result = int(_send(engines, mkey, use))
    else:
        result = MKEY_DONE if _receive(engines, mkey, use) else MKEY_REFUSED
    if use.access & ~AccessFlags.LOCAL_WRITE.value == 0:  # else the request is a peer's
        qp_at(use.qp, 0).has_bad_field |= engines.has_bad_field
    return result


USE = exported(_use)
