"""Byte shuffle: all first bytes of a block's elements, then all second bytes, and so on.

The high bytes (sign and exponent) of KV values are similar, so they compress well side by side.
Bytes after the last whole element are copied unchanged. Source and target must not overlap.
"""

from __future__ import annotations

from functools import partial

from kvlane.kernels.jit import JIT_ENABLED, check, kernel
from kvlane.kernels.native.rawmem import bytes_at, copy
from kvlane.kernels.native.records import Address


@kernel
def shuffle(
    target: Address[bytes], source: Address[bytes], nbytes: int, element_bytes: int
) -> None:
    """Shuffle elements of 2 or 4 bytes; any other ``element_bytes`` makes a plain copy."""
    check(target + nbytes <= source or source + nbytes <= target)
    rows = nbytes // element_bytes
    if element_bytes == 2:
        _part_two(target, source, rows)
    elif element_bytes == 4:
        _part_four(target, source, rows)
    else:
        rows = 0
    done = rows * element_bytes
    copy(target + done, source + done, nbytes - done)


@kernel
def unshuffle(
    target: Address[bytes], source: Address[bytes], nbytes: int, element_bytes: int
) -> None:
    """Undo ``shuffle``."""
    check(target + nbytes <= source or source + nbytes <= target)
    rows = nbytes // element_bytes
    if element_bytes == 2:
        _join_two(target, source, rows)
    elif element_bytes == 4:
        _join_four(target, source, rows)
    else:
        rows = 0
    done = rows * element_bytes
    copy(target + done, source + done, nbytes - done)


if JIT_ENABLED:
    # Each size has a loop of its own, which becomes vector instructions.

    @kernel
    def _part_two(target: Address[bytes], source: Address[bytes], rows: int) -> None:
        taken, put = bytes_at(source, 2 * rows), bytes_at(target, 2 * rows)
        for i in range(rows):
            put[i] = taken[2 * i]
            put[rows + i] = taken[2 * i + 1]

    @kernel
    def _join_two(target: Address[bytes], source: Address[bytes], rows: int) -> None:
        taken, put = bytes_at(source, 2 * rows), bytes_at(target, 2 * rows)
        for i in range(rows):
            put[2 * i] = taken[i]
            put[2 * i + 1] = taken[rows + i]

    @kernel
    def _part_four(target: Address[bytes], source: Address[bytes], rows: int) -> None:
        taken, put = bytes_at(source, 4 * rows), bytes_at(target, 4 * rows)
        for i in range(rows):
            put[i] = taken[4 * i]
            put[rows + i] = taken[4 * i + 1]
            put[2 * rows + i] = taken[4 * i + 2]
            put[3 * rows + i] = taken[4 * i + 3]

    @kernel
    def _join_four(target: Address[bytes], source: Address[bytes], rows: int) -> None:
        taken, put = bytes_at(source, 4 * rows), bytes_at(target, 4 * rows)
        for i in range(rows):
            put[4 * i] = taken[i]
            put[4 * i + 1] = taken[rows + i]
            put[4 * i + 2] = taken[2 * rows + i]
            put[4 * i + 3] = taken[3 * rows + i]

else:
    # An interpreted loop over bytes would take a second per block.

    def _part(
        target: Address[bytes], source: Address[bytes], rows: int, element_bytes: int
    ) -> None:
        taken = bytes_at(source, element_bytes * rows).reshape(rows, element_bytes)
        bytes_at(target, element_bytes * rows).reshape(element_bytes, rows)[:] = taken.T

    def _join(
        target: Address[bytes], source: Address[bytes], rows: int, element_bytes: int
    ) -> None:
        taken = bytes_at(source, element_bytes * rows).reshape(element_bytes, rows)
        bytes_at(target, element_bytes * rows).reshape(rows, element_bytes)[:] = taken.T

    _part_two, _part_four = partial(_part, element_bytes=2), partial(_part, element_bytes=4)
    _join_two, _join_four = partial(_join, element_bytes=2), partial(_join, element_bytes=4)
