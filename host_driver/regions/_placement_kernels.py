"""Kernels that find each block's address, region and staging space.

With numpy, a call of a few blocks would spend more time here than in moving them.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address
from kvlane.limits import MAX_BLOCK_BYTES

Words = NDArray[np.int64]

NOWHERE = -1
"""No region holds all of a block."""
SEVERAL = -2
"""Not all blocks lie in one region."""

CONTIGUOUS, WRITEABLE = 0x1, 0x400
"""NPY_ARRAY_C_CONTIGUOUS and NPY_ARRAY_WRITEABLE."""
_OBJECT_BYTES = object.__basicsize__
_array_at = record_accessor(
    np.dtype({"names": ["address", "bits"], "formats": ["i8", "i4"], "offsets": [0, 48]})
)
"""``data`` and ``flags`` of PyArrayObject. numpy's ABI fixes them, as C extensions inline them."""


@kernel
def region_of(starts: Words, ends: Words, addr: int, length: int) -> int:
    """The region that holds all of a range, by bisection; or ``NOWHERE``."""
    low, high = 0, len(starts)
    while low < high:
        middle = (low + high) // 2
        if starts[middle] <= addr:
            low = middle + 1
        else:
            high = middle
    if low == 0 or addr + length > ends[low - 1]:
        return NOWHERE
    return low - 1


@kernel
def locate_blocks(starts: Words, ends: Words, addrs: Words, lengths: Words, found: Words) -> int:
    """Write each block's region, or ``NOWHERE``, into ``found``; return the common value or
    ``SEVERAL``."""
    common = NOWHERE
    for i in range(len(addrs)):
        found[i] = region_of(starts, ends, addrs[i], lengths[i])
        if i == 0:
            common = found[i]
        elif found[i] != common:
            common = SEVERAL
    return int(common)


@kernel
def sum_room(rkeys: Words, lengths: Words, alignment: int, room_before: Words) -> int:
    """Write the running sum of staging bytes that blocks without a remote key need; return the
    total."""
    total = 0
    for i in range(len(rkeys)):
        room_before[i] = total
        if rkeys[i] < 0:
            total += (lengths[i] + alignment - 1) // alignment * alignment
    room_before[len(rkeys)] = total
    return total


@kernel
def list_rows(first: int, step: int, nbytes: int, addrs: Words, lengths: Words) -> None:
    """Write addresses and lengths of equal blocks that lie ``step`` bytes apart."""
    for i in range(len(addrs)):
        addrs[i] = first + i * step
        lengths[i] = nbytes


@kernel
def list_arrays(ids: Words, lengths: Words, least_bytes: int, flags: int) -> int:
    """Replace each living array's ``id`` by its address. Return the first array that lacks one of
    the flags or has a wrong length, or else -1."""
    for i in range(len(ids)):
        array = _array_at(ids[i] + _OBJECT_BYTES, 0)
        if array.bits & flags != flags or not least_bytes <= lengths[i] <= MAX_BLOCK_BYTES:
            return i
        ids[i] = array.address
    return -1


@kernel
def address_of(array: NDArray[Any]) -> Address[Any]:
    """Return the first element's address, ten times faster than numpy. Keep the array alive."""
    return Address(array.ctypes.data)
