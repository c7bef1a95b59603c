"""The unprotected blocks of a lowest tier: its policy has given them up, but they are readable.

Their bytes are summed by segment, in rows that are sorted by segment and have no zeros.
All functions need the store's lock.
"""

from __future__ import annotations

from typing import Any

from dpu_agent.cache._held_kernels import HeldTable
from dpu_agent.cache._slot_kernels import Slot, slot_at
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor, words_at
from kvlane.kernels.native.records import Address, Function, dtype_of


class SegmentRow:
    """The sum of one segment."""

    segment: int
    unprotected_bytes: int


class ProtectionState:
    """The state of ``Protection``.

    The last two fields call ``TenantShares``, for which an unprotected block is leaving.
    """

    slots: int
    classes: Address[bytes]
    places: Address[bytes]
    held: Address[HeldTable]
    slot_table: Address[Slot]
    locations: Address[int]
    segment_shift: int
    rows: Address[SegmentRow]
    row_count: int
    unprotected_bytes: int
    chooser: Address[Any]  # the ``PersistentLast`` that was last asked for a victim
    shares_context: Address[Any]
    shares_moving: Address[Function]


PROTECTION, ROW = dtype_of(ProtectionState), dtype_of(SegmentRow)

CACHE_CLASS, PERSISTENT_CLASS, UNSURE_CLASS = range(3)
"""A slot's retention class. An unsure block stems from files of version 1."""

protection_at = accessor(ProtectionState)
_row_at = accessor(SegmentRow)


@kernel
def segment_of(protection: ProtectionState, slot: int) -> int:
    """Return the incarnation of the segment that has a slot's block."""
    check(0 <= slot < protection.slots)
    return int(words_at(protection.locations, protection.slots)[slot] >> protection.segment_shift)


@kernel
def _position_of(protection: ProtectionState, segment: int) -> int:
    low = 0
    high = protection.row_count
    while low < high:
        middle = (low + high) // 2
        if _row_at(protection.rows, middle).segment < segment:
            low = middle + 1
        else:
            high = middle
    return low


@kernel
def _copy_row(rows: Address[SegmentRow], target: int, source: int) -> None:
    _row_at(rows, target).segment = _row_at(rows, source).segment
    _row_at(rows, target).unprotected_bytes = _row_at(rows, source).unprotected_bytes


@kernel
def count_unprotected(protection: ProtectionState, slot: int, sign: int) -> None:
    """Add a block to the sum of its segment, or with ``sign`` -1 subtract it."""
    segment = segment_of(protection, slot)
    position = _position_of(protection, segment)
    row = _row_at(protection.rows, position)
    if position == protection.row_count or row.segment != segment:
        check(sign > 0 and protection.row_count < protection.slots)
        for later in range(protection.row_count, position, -1):
            _copy_row(protection.rows, later, later - 1)
        protection.row_count += 1
        row.segment = segment
        row.unprotected_bytes = 0
    nbytes = sign * as_int(slot_at(protection.slot_table, slot).length)
    row.unprotected_bytes += nbytes
    protection.unprotected_bytes += nbytes
    check(0 <= row.unprotected_bytes <= protection.unprotected_bytes)
    if row.unprotected_bytes == 0:
        protection.row_count -= 1
        for later in range(position, protection.row_count):
            _copy_row(protection.rows, later, later + 1)
