"""Arithmetic on packet sequence numbers, which wrap at 24 bits (IBTA 1.7 section 9.7.1)."""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel

PSN_MASK = 0xFFFFFF
_HALF = 0x800000


@kernel
def psn_add(psn: int, count: int) -> int:
    """The PSN ``count`` packets later."""
    return (psn + count) & PSN_MASK


@kernel
def psn_diff(a: int, b: int) -> int:
    """How many packets ``a`` is after ``b``: -2^23 to 2^23 - 1, negative when before."""
    return ((a - b + _HALF) & PSN_MASK) - _HALF


@kernel
def psn_span(end: int, start: int) -> int:
    """Count the packets from ``start`` up to, but not including, ``end``."""
    return (end - start) & PSN_MASK


@kernel
def packets_of(length: int, mtu: int) -> int:
    """Count the packets of a message; an empty message takes one (IBTA 1.7 section 9.7.2)."""
    check(length >= 0 and mtu & (mtu - 1) == 0)
    if length == 0:
        return 1
    return (length + mtu - 1) // mtu
