"""The sizes and attributes that a program is granted.

Linux soft-RoCE rounds sizes up and takes values beyond a field's width, and programs rely on both.
A strict profile grants the depths and the elements that a program has asked for.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from emulator.devices.attributes import DeviceAttributes
from emulator.devices.send_slots import BLOCK_BYTES, ELEMENT_BYTES, SendSlot
from emulator.nic.profiles import SOFT_ROCE, DeviceProfile
from emulator.roce.attributes import FIELD_OF_BIT, QpAttributes, QpCaps, QpMask
from emulator.roce.engine import EngineLimits
from emulator.roce.state import MAX_INLINE_BYTES, MAX_RD_ATOMIC
from kvlane.errors import VerbsError
from kvlane.transport.verbs.enums import Mtu

_MAX_RETRIES = 7
_MAX_ASKED_RD_ATOMIC = 128
_SAME_FOR_ALL_PROFILES = (
    *("max_mr_size", "page_size_cap", "hw_ver", "device_cap_flags", "max_pd", "max_ah"),
    *("max_pkeys", "local_ca_ack_delay", "phys_port_cnt"),
)


class ProbedLimitError(VerbsError):
    """A value exceeds a limit that libraries find by trying, since it is untold or may change."""


def _require_size(
    name: str, size: int, least: int, most: int, error: type[VerbsError] = VerbsError
) -> None:
    if not least <= size <= most:
        raise error(f"{name} is {size}; use {least} to {most}")


def device_attributes(limits: EngineLimits, profile: DeviceProfile = SOFT_ROCE) -> dict[str, int]:
    """Return the fields of ``ibv_device_attr`` that are numbers."""
    max_qp = limits.max_qps - 2
    return {
        **{name: getattr(DeviceAttributes, name) for name in _SAME_FOR_ALL_PROFILES},
        **dict.fromkeys(("max_qp_wr", "max_srq_wr"), profile.max_wr),
        **dict.fromkeys(("max_sge", "max_sge_rd", "max_srq_sge"), profile.max_sge),
        **dict.fromkeys(("max_qp_rd_atom", "max_qp_init_rd_atom"), profile.max_rd_atomic),
        **dict.fromkeys(("max_mr", "max_mw"), limits.max_mrs - 1),
        "vendor_id": profile.vendor_id,
        "vendor_part_id": profile.vendor_part_id,
        "max_qp": max_qp,
        "max_res_rd_atom": max_qp * profile.max_rd_atomic,
        "max_cq": limits.max_cqs,
        "max_cqe": profile.max_cqe,
        "max_srq": limits.max_srqs,
    }


def depth_of(name: str, wanted: int, least: int, profile: DeviceProfile = SOFT_ROCE) -> int:
    """Return a queue's depth, or raise ``VerbsError``. Soft-RoCE's is a power of two less one."""
    _require_size(name, wanted, least, profile.max_cqe if name == "cqe" else profile.max_wr)
    return wanted if profile.is_strict else (1 << wanted.bit_length()) - 1


def elements_of(name: str, wanted: int, profile: DeviceProfile = SOFT_ROCE) -> int:
    """Return the elements that a request may have, or raise ``VerbsError``."""
    _require_size(name, wanted, 0, profile.max_sge)
    return max(wanted, 1)


def caps_of(wanted: QpCaps, *, has_srq: bool, profile: DeviceProfile = SOFT_ROCE) -> QpCaps:
    """Return a queue pair's sizes. A send's elements and its inline data share one room."""
    _require_size("max_inline_data", wanted.max_inline_data, 0, MAX_INLINE_BYTES, ProbedLimitError)
    elements = elements_of("max_send_sge", wanted.max_send_sge, profile)
    room_bytes = max(elements * ELEMENT_BYTES, wanted.max_inline_data)
    return QpCaps(
        max_send_wr=depth_of("max_send_wr", wanted.max_send_wr, 0, profile),
        max_recv_wr=0 if has_srq else depth_of("max_recv_wr", wanted.max_recv_wr, 0, profile),
        max_send_sge=wanted.max_send_sge if profile.is_strict else room_bytes // ELEMENT_BYTES,
        max_recv_sge=0 if has_srq else elements_of("max_recv_sge", wanted.max_recv_sge, profile),
        max_inline_data=room_bytes,
    )


def within_slots(caps: QpCaps, slot: SendSlot, profile: DeviceProfile) -> QpCaps:
    """Return the sizes that a profile grants with such slots, or raise ``VerbsError``."""
    if not profile.is_strict:
        return caps
    most = profile.max_wr * BLOCK_BYTES // slot.nbytes
    if caps.max_send_wr > most:
        raise ProbedLimitError(
            f"max_send_wr is {caps.max_send_wr}, but each send takes {slot.nbytes} bytes, and "
            f"max_qp_wr counts {BLOCK_BYTES} for each; use at most {most}, or ask for fewer "
            "elements, inline bytes or send_ops_flags"
        )
    return replace(caps, max_inline_data=min(caps.max_inline_data, slot.inline_bytes))


def fit(
    new: QpAttributes,
    mask: QpMask,
    port_mtu: Mtu,
    profile: DeviceProfile = SOFT_ROCE,
    *,
    has_partitions: bool = False,
) -> Iterator[str]:
    """Bring the attributes into their ranges, and yield a warning for each that lay outside."""
    if mask & QpMask.MAX_QP_RD_ATOMIC:
        most = profile.max_rd_atomic if profile.is_strict else _MAX_ASKED_RD_ATOMIC
        _require_size("max_rd_atomic", new.max_rd_atomic, 0, most)
    if mask & QpMask.MAX_DEST_RD_ATOMIC and profile.is_strict:
        _require_size("max_dest_rd_atomic", new.max_dest_rd_atomic, 0, profile.max_rd_atomic)
    fitting = {
        QpMask.PKEY_INDEX: new.pkey_index if has_partitions else 0,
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
