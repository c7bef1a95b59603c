"""The unprotected blocks of a lowest tier: its policy has given them up, but they are readable.

Their bytes are summed by segment, in rows that are sorted by segment and have no zeros.
All functions need the store's lock.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from dpu_agent.cache._slot_kernels import SLOT
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import record_accessor, words_at

PROTECTION = record_type(
    i8="slots classes places held slot_table locations segment_shift rows row_count "
    "unprotected_bytes chooser shares_context shares_moving"
)
"""``chooser`` is the ``PersistentLast`` that was last asked for a victim. The last two fields call
``TenantShares``, for which an unprotected block is one that is leaving."""
ROW = record_type(i8="segment unprotected_bytes")

CACHE_CLASS, PERSISTENT_CLASS, UNSURE_CLASS = range(3)
"""A slot's retention class. An unsure block stems from files of version 1."""

protection_at = record_accessor(PROTECTION)
_row_at = record_accessor(ROW)
_slot_at = record_accessor(SLOT)


@kernel
def segment_of(protection: Any, slot: int) -> int:
    """Return the incarnation of the segment that has a slot's block."""
    return int(words_at(protection.locations, protection.slots)[slot] >> protection.segment_shift)


@kernel
def _position_of(protection: Any, segment: int) -> int:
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
def _copy_row(rows: int, target: int, source: int) -> None:
    _row_at(rows, target).segment = _row_at(rows, source).segment
    _row_at(rows, target).unprotected_bytes = _row_at(rows, source).unprotected_bytes


@kernel
def count_unprotected(protection: Any, slot: int, sign: int) -> None:
    """Add a block to the sum of its segment, or with ``sign`` -1 subtract it."""
    segment = segment_of(protection, slot)
    position = _position_of(protection, segment)
    row = _row_at(protection.rows, position)
    if position == protection.row_count or row.segment != segment:
        for later in range(protection.row_count, position, -1):
            _copy_row(protection.rows, later, later - 1)
        protection.row_count += 1
        row.segment = segment
        row.unprotected_bytes = 0
    nbytes = sign * np.int64(_slot_at(protection.slot_table, slot).length)
    row.unprotected_bytes += nbytes
    protection.unprotected_bytes += nbytes
    if row.unprotected_bytes == 0:
        protection.row_count -= 1
        for later in range(position, protection.row_count):
            _copy_row(protection.rows, later, later + 1)
