"""Kernels that load and store big-endian numbers at an address."""

from __future__ import annotations

from typing import Any

from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import bytes_at
from kvlane.kernels.native.records import Address


@kernel
def put_be(address: Address[Any], value: int, nbytes: int) -> None:
    """Store the low ``nbytes`` bytes of ``value``, at most 8."""
    out = bytes_at(address, nbytes)
    for i in range(nbytes):
        out[i] = (value >> (8 * (nbytes - 1 - i))) & 0xFF


@kernel
def get_be(address: Address[Any], nbytes: int) -> int:
    """Load an unsigned number of at most 7 bytes."""
    data = bytes_at(address, nbytes)
    value = 0
    for i in range(nbytes):
        value = (value << 8) | int(data[i])
    return int(value)


@kernel
def signed(high: int, low: int) -> int:
    """Join two unsigned 32-bit halves into a signed 64-bit number."""
    if high >= 1 << 31:
        high -= 1 << 32
    return (high << 32) | low


@kernel
def get_be64(address: Address[Any]) -> int:
    """Load 8 bytes as a signed number, as all 64-bit fields are kept."""
    return signed(get_be(address, 4), get_be(address + 4, 4))
