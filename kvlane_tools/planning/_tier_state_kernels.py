"""The records of simulated tiers.

Kernels take the address of one HIERARCHY record; passing a dozen arrays would dominate each call.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import array_accessor, record_accessor
from kvlane.kernels.native.records import Address

MAX_TIERS = 4
NONE = -1

COUNTS = np.dtype(
    [
        ("hits", "i8"),  # prefix hits
        ("stored", "i8"),  # written here by the host
        ("promoted", "i8"),  # promoted or prefetched from here
        ("demoted", "i8"),  # demoted to here
        ("passed_by", "i8"),  # refused by the policy
        ("skipped", "i8"),  # kept from here by the write budget
        ("copied", "i8"),  # written again by reclaiming
    ]
)
"""Block counts of one tier."""

TOTALS = np.dtype(
    [
        ("asked", "i8"),  # requested
        ("stranded", "i8"),  # found, but after a miss in the same request
        ("refused", "i8"),  # admitted by no tier
        ("dropped", "i8"),  # last copy evicted
        ("unread", "i8"),  # dropped without ever being a prefix hit
        ("orphaning", "i8"),  # dropped while a successor stayed
        ("prefetched", "i8"),
        ("prefetch_useful", "i8"),  # prefetched, then hit in the top tier
        ("prefetch_wasted", "i8"),  # prefetched, then evicted without a hit
        ("prefetch_skipped", "i8"),  # guessed, but not prefetched
        ("present", "i8"),  # stored now; set only when orphans are counted
        ("orphaned", "i8"),  # present, but a predecessor is missing
    ]
)
"""Block counts of all tiers together."""

TIER = np.dtype(
    [
        ("context", "i8"),
        ("inserted", "i8"),
        ("touched", "i8"),
        ("removed", "i8"),
        ("missed", "i8"),
        ("victim", "i8"),
        ("asked", "i8"),
        ("serving", "i8"),
        ("moving", "i8"),
        ("planned", "i8"),
        ("slot_table", "i8"),  # address of the table that the policy reads
        ("block_in", "i8"),  # address of the block number in each slot
        ("free_slots", "i8"),  # address of a stack of ``free`` slots
        ("capacity", "i8"),
        ("free", "i8"),
        ("keeps_copies", "i8"),
        ("budget", "i8"),  # address of a write budget in blocks, or 0
        ("log", "i8"),  # address of a ``VirtualLog``, or 0
    ]
)

BLOCK = np.dtype(
    [
        ("parent", "i4"),  # predecessor in the last request that had this block
        ("children", "i4"),  # number of stored successors
        ("asked_in", "i4"),  # number of that request
        ("copies", "i1"),  # number of tiers that have the block
        ("is_read", "i1"),  # was a prefix hit since it was stored
        ("is_guess", "i2"),  # prefetched and not hit yet
        ("slots", "i4", (MAX_TIERS,)),  # slot in each tier, or NONE
    ]
)

HIERARCHY = np.dtype(
    [
        ("tiers", "i8"),
        ("tier_count", "i8"),
        ("counts", "i8"),
        ("totals", "i8"),
        ("blocks", "i8"),
        ("block_count", "i8"),
        ("keys", "i8"),
    ]
)
"""The addresses and lengths of all tables. Tier 0 is the top tier."""

hierarchy_at = record_accessor(HIERARCHY)
tier_at = record_accessor(TIER)
counts_at = record_accessor(COUNTS)
totals_at = record_accessor(TOTALS)
block_at = record_accessor(BLOCK)
small_at = array_accessor(np.dtype(np.int32))

_SLOTS_OFFSET = BLOCK.fields["slots"][1] if BLOCK.fields else 0
_BLOCK_BYTES = BLOCK.itemsize


@kernel
def slots_of(blocks: Address[Any], block: int) -> NDArray[np.int32]:
    """Return a block's slot in each tier."""
    slots: NDArray[np.int32] = small_at(blocks + block * _BLOCK_BYTES + _SLOTS_OFFSET, MAX_TIERS)
    return slots
