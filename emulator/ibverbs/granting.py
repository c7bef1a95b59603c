"""The sizes and attributes that a program is granted.

Linux soft-RoCE rounds sizes up and takes values beyond a field's width, and programs rely on both.
"""

from __future__ import annotations

from collections.abc import Iterator

from emulator.roce.attributes import FIELD_OF_BIT, QpAttributes, QpCaps, QpMask
from emulator.roce.state import MAX_INLINE_BYTES, MAX_RD_ATOMIC, MAX_SGE
from kvlane.errors import VerbsError
from kvlane.verbs.enums import Mtu

MAX_DEPTH = (1 << 20) - 1
"""Entries of a queue; libfabric asks for 262,144 completions. Unused ones take no memory."""
_SGE_BYTES = 16
_MAX_RETRIES = 7
_MAX_ASKED_RD_ATOMIC = 128


class ProbedLimitError(VerbsError):
    """A size exceeds a limit that no query tells, so that libraries find it by trying."""


def _require_size(
    name: str, size: int, least: int, most: int, error: type[VerbsError] = VerbsError
) -> None:
    if not least <= size <= most:
        raise error(f"{name} is {size}; use {least} to {most}")


def depth_of(name: str, wanted: int, least: int) -> int:
    """Return a queue's depth, the next power of two less one, or raise ``VerbsError``."""
    _require_size(name, wanted, least, MAX_DEPTH)
    return (1 << wanted.bit_length()) - 1


def elements_of(name: str, wanted: int) -> int:
    """Return the elements that a request may have, or raise ``VerbsError``."""
    _require_size(name, wanted, 0, MAX_SGE)
    return max(wanted, 1)


def caps_of(wanted: QpCaps, *, has_srq: bool) -> QpCaps:
    """Return a queue pair's sizes. A send's elements and its inline data share one room."""
    _require_size("max_inline_data", wanted.max_inline_data, 0, MAX_INLINE_BYTES, ProbedLimitError)
    elements = elements_of("max_send_sge", wanted.max_send_sge)
    room_bytes = max(elements * _SGE_BYTES, wanted.max_inline_data)
    return QpCaps(
        max_send_wr=depth_of("max_send_wr", wanted.max_send_wr, 0),
        max_recv_wr=0 if has_srq else depth_of("max_recv_wr", wanted.max_recv_wr, 0),
        max_send_sge=room_bytes // _SGE_BYTES,
        max_recv_sge=0 if has_srq else elements_of("max_recv_sge", wanted.max_recv_sge),
        max_inline_data=room_bytes,
    )


def fit(new: QpAttributes, mask: QpMask, port_mtu: Mtu) -> Iterator[str]:
    """Bring the attributes into their ranges, and yield a warning for each that lay outside."""
    if mask & QpMask.MAX_QP_RD_ATOMIC:
        _require_size("max_rd_atomic", new.max_rd_atomic, 0, _MAX_ASKED_RD_ATOMIC)
    fitting = {
        QpMask.PKEY_INDEX: 0,
        QpMask.PATH_MTU: int(port_mtu) if port_mtu < new.path_mtu <= max(Mtu) else new.path_mtu,
        QpMask.RETRY_CNT: min(new.retry_cnt, _MAX_RETRIES),
        QpMask.RNR_RETRY: min(new.rnr_retry, _MAX_RETRIES),
        QpMask.MAX_QP_RD_ATOMIC: min(new.max_rd_atomic, MAX_RD_ATOMIC),
        QpMask.MAX_DEST_RD_ATOMIC: min(new.max_dest_rd_atomic, MAX_RD_ATOMIC),
        QpMask.MIN_RNR_TIMER: new.min_rnr_timer & 0x1F,
        QpMask.DEST_QPN: new.dest_qp_num & 0xFF_FFFF,
    }
    for bit, value in fitting.items():
        name = FIELD_OF_BIT[bit]
        if mask & bit and (asked := getattr(new, name)) != value:
            setattr(new, name, value)
            yield f"{name} {asked} is out of range and counts as {value}; hardware may refuse it"
    # A peer may have as many READs under way as the next power of two.
    if new.max_dest_rd_atomic:
        new.max_dest_rd_atomic = 1 << (new.max_dest_rd_atomic - 1).bit_length()
