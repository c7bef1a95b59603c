"""Attributes of a queue pair: their valid values, and which ones each transition takes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntFlag

from emulator.roce.state import MAX_RD_ATOMIC
from emulator.roce.transitions import require_transition
from emulator.wire.gid import GID_BYTES
from kvlane.errors import VerbsError
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.verbs.enums import Mtu, QpState, QpType


class QpMask(IntFlag):
    """The attributes that a modify sets (``ibv_qp_attr_mask``)."""

    STATE = 1 << 0
    CUR_STATE = 1 << 1
    EN_SQD_ASYNC_NOTIFY = 1 << 2
    ACCESS_FLAGS = 1 << 3
    PKEY_INDEX = 1 << 4
    PORT = 1 << 5
    QKEY = 1 << 6
    AV = 1 << 7
    PATH_MTU = 1 << 8
    TIMEOUT = 1 << 9
    RETRY_CNT = 1 << 10
    RNR_RETRY = 1 << 11
    RQ_PSN = 1 << 12
    MAX_QP_RD_ATOMIC = 1 << 13
    ALT_PATH = 1 << 14
    MIN_RNR_TIMER = 1 << 15
    SQ_PSN = 1 << 16
    MAX_DEST_RD_ATOMIC = 1 << 17
    PATH_MIG_STATE = 1 << 18
    CAP = 1 << 19
    DEST_QPN = 1 << 20


@dataclass(frozen=True, slots=True)
class AddressHandle:
    """A path to a port: the fields of ``ibv_ah_attr`` that the emulator uses."""

    dgid: bytes = bytes(16)
    udp_port: int = ROCE_V2_UDP_PORT
    """The peer's UDP port; it differs from 4791 only between emulated NICs."""
    sgid_index: int = 0
    flow_label: int = 0
    hop_limit: int = 64
    traffic_class: int = 0
    sl: int = 0
    port_num: int = 1
    static_rate: int = 0
    dlid: int = 0
    has_grh: bool = True
    """This and ``dlid`` are for InfiniBand ports, which turn them into ``dgid``."""


@dataclass(frozen=True, slots=True)
class QpCaps:
    """Sizes of a queue pair (``ibv_qp_cap``)."""

    max_send_wr: int = 1
    max_recv_wr: int = 1
    max_send_sge: int = 1
    max_recv_sge: int = 1
    max_inline_data: int = 0


@dataclass(slots=True)
class QpAttributes:
    """The attributes that can be modified and queried (``ibv_qp_attr``)."""

    qp_state: QpState = QpState.RESET
    path_mtu: int = 0
    """Encoded, 1 for 256 bytes to 5 for 4096."""
    qkey: int = 0
    rq_psn: int = 0
    sq_psn: int = 0
    dest_qp_num: int = 0
    qp_access_flags: int = 0
    ah: AddressHandle = field(default_factory=AddressHandle)
    pkey_index: int = 0
    en_sqd_async_notify: int = 0
    max_rd_atomic: int = 0
    max_dest_rd_atomic: int = 0
    min_rnr_timer: int = 0
    port_num: int = 1
    timeout: int = 0
    retry_cnt: int = 0
    rnr_retry: int = 0


_M = QpMask
_NONE = QpMask(0)


def _by_type(*, uc: QpMask, ud: QpMask, rc_also: QpMask = _NONE) -> dict[QpType, QpMask]:
    return {QpType.RC: uc | rc_also, QpType.UC: uc, QpType.UD: ud}


_PORT = _M.PKEY_INDEX | _M.PORT
_REQUESTER = _M.TIMEOUT | _M.RETRY_CNT | _M.RNR_RETRY | _M.MAX_QP_RD_ATOMIC
_RESPONDER = _M.MAX_DEST_RD_ATOMIC | _M.MIN_RNR_TIMER
_CONNECTED = _M.ALT_PATH | _M.ACCESS_FLAGS | _M.PATH_MIG_STATE
_TO_INIT = _by_type(uc=_PORT | _M.ACCESS_FLAGS, ud=_PORT | _M.QKEY)
_TO_RTS = _by_type(uc=_CONNECTED, rc_also=_M.MIN_RNR_TIMER, ud=_M.QKEY)

REQUIRED: dict[tuple[QpState, QpState], dict[QpType, QpMask]] = {
    (QpState.RESET, QpState.INIT): _TO_INIT,
    (QpState.INIT, QpState.RTR): _by_type(
        uc=_M.AV | _M.PATH_MTU | _M.DEST_QPN | _M.RQ_PSN, rc_also=_RESPONDER, ud=_NONE
    ),
    (QpState.RTR, QpState.RTS): _by_type(uc=_M.SQ_PSN, rc_also=_REQUESTER, ud=_M.SQ_PSN),
}
"""Attributes without which a transition is refused (IBTA 1.7 section 11.2.5.2, table 91)."""

OPTIONAL: dict[tuple[QpState, QpState], dict[QpType, QpMask]] = {
    (QpState.INIT, QpState.INIT): _TO_INIT,
    (QpState.INIT, QpState.RTR): _by_type(
        uc=_M.ALT_PATH | _M.ACCESS_FLAGS | _M.PKEY_INDEX, ud=_M.PKEY_INDEX | _M.QKEY
    ),
    (QpState.RTR, QpState.RTS): _TO_RTS,
    (QpState.RTS, QpState.RTS): _TO_RTS,
    (QpState.RTS, QpState.SQD): dict.fromkeys(QpType, _M.EN_SQD_ASYNC_NOTIFY),
    (QpState.SQD, QpState.SQD): _by_type(
        uc=_CONNECTED | _M.PKEY_INDEX | _M.AV,
        rc_also=_M.PORT | _REQUESTER | _RESPONDER,
        ud=_M.PKEY_INDEX | _M.QKEY,
    ),
    (QpState.SQD, QpState.RTS): _TO_RTS,
    (QpState.SQE, QpState.RTS): {QpType.RC: _NONE, QpType.UC: _M.ACCESS_FLAGS, QpType.UD: _M.QKEY},
}
"""Attributes that a transition may set in addition."""


def require_modify(
    kind: QpType, current: QpState, wanted: QpState, mask: QpMask, *, forgives: bool = False
) -> None:
    """Raise ``VerbsError`` unless the transition is legal and ``mask`` fits it."""
    required = REQUIRED.get((current, wanted), {}).get(kind, _NONE)
    optional = OPTIONAL.get((current, wanted), {}).get(kind, _NONE)
    if forgives and not mask & _M.STATE and current != QpState.RESET:
        optional |= OPTIONAL[QpState.SQD, QpState.SQD][kind]  # these are safe under traffic
    else:
        require_transition(current, wanted)
    transition = f"{kind.name} from {current.name} to {wanted.name}"
    if missing := required & ~mask:
        raise VerbsError(f"{transition} also needs {_names(missing)}")
    if surplus := mask & ~(required | optional | _M.STATE | _M.CUR_STATE):
        raise VerbsError(f"{transition} cannot set {_names(surplus)}")


def _names(mask: QpMask) -> str:
    return ", ".join(bit.name or "" for bit in QpMask if bit & mask)


_Range = tuple[int, int]

_RANGES: dict[QpMask, tuple[str, _Range]] = {
    QpMask.EN_SQD_ASYNC_NOTIFY: ("en_sqd_async_notify", (0, 0xFF)),
    QpMask.ACCESS_FLAGS: ("qp_access_flags", (0, 0xFFFF_FFFF)),
    QpMask.PKEY_INDEX: ("pkey_index", (0, 0xFFFF)),  # the port's table is shorter
    QpMask.PORT: ("port_num", (1, 1)),
    QpMask.QKEY: ("qkey", (0, 0xFFFF_FFFF)),
    QpMask.PATH_MTU: ("path_mtu", (int(min(Mtu)), int(max(Mtu)))),
    QpMask.TIMEOUT: ("timeout", (0, 31)),
    QpMask.RETRY_CNT: ("retry_cnt", (0, 7)),
    QpMask.RNR_RETRY: ("rnr_retry", (0, 7)),
    QpMask.RQ_PSN: ("rq_psn", (0, 0xFFFF_FFFF)),  # only 24 bits count, as on real NICs
    QpMask.MAX_QP_RD_ATOMIC: ("max_rd_atomic", (0, MAX_RD_ATOMIC)),
    QpMask.MIN_RNR_TIMER: ("min_rnr_timer", (0, 31)),
    QpMask.SQ_PSN: ("sq_psn", (0, 0xFFFF_FFFF)),
    QpMask.MAX_DEST_RD_ATOMIC: ("max_dest_rd_atomic", (0, MAX_RD_ATOMIC)),
    QpMask.DEST_QPN: ("dest_qp_num", (0, 0xFF_FFFF)),
}
FIELD_OF_BIT = {QpMask.AV: "ah"} | {bit: name for bit, (name, _) in _RANGES.items()}
"""The field of ``QpAttributes`` that each mask bit sets."""

_PATH_RANGES: Mapping[str, _Range] = {
    "udp_port": (1, 0xFFFF),
    "sgid_index": (0, 0xFF),
    "flow_label": (0, 0xF_FFFF),
    "hop_limit": (0, 0xFF),
    "traffic_class": (0, 0xFF),
    "sl": (0, 15),
    "port_num": (1, 1),
    "static_rate": (0, 0xFF),
}


def require_values(new: QpAttributes, mask: QpMask, port_mtu: Mtu, pkeys: int = 1) -> None:
    """Raise ``VerbsError`` unless every attribute in ``mask`` has a valid value."""
    if mask & QpMask.PKEY_INDEX:
        _require_within("pkey_index", new.pkey_index, (0, pkeys - 1))
    for bit, (name, allowed) in _RANGES.items():
        if mask & bit:
            _require_within(name, getattr(new, name), allowed)
    if mask & QpMask.AV:
        if len(new.ah.dgid) != GID_BYTES:
            raise VerbsError(f"dgid must have {GID_BYTES} bytes, not {len(new.ah.dgid)}")
        for name, allowed in _PATH_RANGES.items():
            _require_within(f"ah.{name}", getattr(new.ah, name), allowed)
    if mask & QpMask.PATH_MTU and new.path_mtu > port_mtu:
        raise VerbsError(
            f"path_mtu {int(new.path_mtu)} ({Mtu(new.path_mtu).nbytes} bytes) is more than the "
            f"port's MTU of {port_mtu.nbytes} bytes; use {int(port_mtu)} or less, or give the "
            f"port a larger mtu_bytes"
        )


def _require_within(name: str, value: int, allowed: _Range) -> None:
    low, high = allowed
    if not low <= value <= high:
        wanted = str(low) if low == high else f"{low} to {high}"
        raise VerbsError(f"{name} must be {wanted}, not {value}")
