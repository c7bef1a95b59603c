"""When a packet may leave: by the rate from ``emulator.roce.congestion``, and by pauses."""

from __future__ import annotations

from emulator.roce.congestion import _dcqcn_kernels as dcqcn
from emulator.roce.congestion.state import CongestionAlgorithm
from emulator.roce.state import MAX_FRAME_BYTES, Nic, Qp
from emulator.wire.frames import DSCP_SHIFT
from kvlane.kernels.jit import check, kernel

_BURST_NS = 10_000
"""The most delay that a sender may catch up at once; more would defeat pacing."""
_BITS_NS = 8 * 1_000_000_000
_IPV4_FRAMING_BYTES, IPV6_FRAMING_BYTES = 66, 86
"""Ethernet with preamble and gap, IP and UDP."""


@kernel
def wire_bytes(nbytes: int, gid_hi: int) -> int:
    """Return the room that a frame to this GID takes on a link."""
    return nbytes + (_IPV4_FRAMING_BYTES if gid_hi == 0 else IPV6_FRAMING_BYTES)


@kernel
def is_paused(nic: Nic, traffic_class: int) -> bool:
    """Return whether the port holds back the priority of this traffic class."""
    return bool(nic.paused >> (traffic_class >> DSCP_SHIFT) & 1)


@kernel
def is_before(qp: Qp, now: int, until: int) -> bool:
    """Return whether a sanitizer's delay still lasts. The queue pair gets a turn at its end."""
    if now >= until:
        return False
    qp.pace_wait = until if qp.pace_wait == 0 else min(qp.pace_wait, until)
    return True


@kernel
def start_pacing(qp: Qp, algorithm: int, line_rate: int) -> None:
    """Start congestion control on a new path, at ``line_rate`` bit/s."""
    qp.cc_kind = algorithm
    qp.pace_time = 0
    if algorithm == CongestionAlgorithm.DCQCN.value:
        dcqcn.start(dcqcn.dcqcn_at(qp.cc, 0), line_rate)


@kernel
def slow_down(qp: Qp, now: int) -> bool:
    """Pass a congestion notification to the algorithm; return False if there is no algorithm."""
    if qp.cc_kind == CongestionAlgorithm.DCQCN.value:
        dcqcn.on_notification(dcqcn.dcqcn_at(qp.cc, 0), now)
        return True
    return False


@kernel
def spend_pace(qp: Qp, nbytes: int, now: int) -> None:
    """Delay the next packet by the time that ``nbytes`` take at the allowed rate."""
    check(0 <= nbytes <= MAX_FRAME_BYTES)
    if qp.cc_kind != CongestionAlgorithm.NONE.value:
        qp.pace_from, qp.pace_bytes = (
            max(qp.pace_time, now - _BURST_NS),
            wire_bytes(nbytes, qp.remote_hi),
        )
        rate = dcqcn.allowed_rate(dcqcn.dcqcn_at(qp.cc, 0), qp.pace_bytes, now)
        qp.pace_time = qp.pace_from + qp.pace_bytes * _BITS_NS // rate


@kernel
def is_early(qp: Qp, now: int) -> bool:
    """Return whether pacing holds the next packet back. A rate that has risen shortens the wait."""
    if now >= qp.pace_time:
        return False
    check(qp.cc_kind != CongestionAlgorithm.NONE.value)
    cc = dcqcn.dcqcn_at(qp.cc, 0)
    sooner = qp.pace_from + qp.pace_bytes * _BITS_NS // dcqcn.allowed_rate(cc, 0, now)
    qp.pace_time = min(qp.pace_time, max(sooner, now))
    if now >= qp.pace_time:
        return False
    qp.pace_wait = min(qp.pace_time, cc.increase_time) if cc.limited != 0 else qp.pace_time
    return True
