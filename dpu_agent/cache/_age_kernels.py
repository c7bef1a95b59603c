"""The ages of a store's blocks, for tenants with ``max_age_s``; ``stamps`` has the layout."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cache._room_kernels import StoreArrays, withdraw
from dpu_agent.cache._slot_kernels import SlotState, state_of
from dpu_agent.cache._store_kernels import find_published
from dpu_agent.cache.stamps import NO_BLOCK, UNDATED, StampsRecord
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor, array_accessor
from kvlane.kernels.native.records import Address

stamps_at = accessor(StampsRecord)
_seconds_at = array_accessor(np.dtype(np.uint32))


@kernel
def clock_s(top: StampsRecord, now: int) -> int:
    """Return the second that the ``AgeClock`` shows at a monotonic time."""
    return int((now + top.clock_offset_ns) // 1_000_000_000)


@kernel
def stored_s_of(stamps: StampsRecord, slot: int) -> int:
    """Return the second at which a slot's block was first stored, or ``UNDATED``."""
    check(slot >= 0)
    if stamps.latest_stored_s == UNDATED:
        return UNDATED
    return int(as_int(_seconds_at(stamps.stored_s, slot + 1)[slot]))


@kernel
def wall_stored_s_of(top: StampsRecord, slot: int) -> int:
    """Return the same by the wall clock, as ``AgeClock.to_wall`` does."""
    stored_s = stored_s_of(top, slot)
    return UNDATED if stored_s == UNDATED else int(max(stored_s - top.clock_lead_s, 1))


@kernel
def date(stamps: StampsRecord, slot: int, stored_s: int) -> None:
    """Do as ``SlotStamps.date`` for one reserved slot."""
    check(slot >= 0 and 0 <= stored_s < 1 << 32)
    if stored_s > stamps.latest_stored_s:
        stamps.latest_stored_s = stored_s
    if stamps.latest_stored_s != UNDATED:
        _seconds_at(stamps.stored_s, slot + 1)[slot] = stored_s


@kernel
def look_up_stored_s(
    arrays: StoreArrays, stamps: Address[StampsRecord], keys: KeyWords, found: NDArray[np.int64]
) -> None:
    """Replace ``NO_BLOCK`` in ``found`` by the second of each block that this store has."""
    check(len(found) == len(keys))
    enter(arrays.gate)
    slots = find_published(arrays, keys)
    for i in range(len(keys)):
        if slots[i] >= 0 and found[i] == NO_BLOCK:
            found[i] = stored_s_of(stamps_at(stamps, 0), slots[i])
    leave(arrays.gate)


@kernel
def expire(arrays: StoreArrays, stamps: Address[StampsRecord], keys: KeyWords, last_s: int) -> None:
    """Delete the blocks that were stored in ``last_s`` or earlier, from an agent's only tier."""
    record = stamps_at(stamps, 0)
    enter(arrays.gate)
    for slot in find_published(arrays, keys):
        is_there = slot >= 0 and state_of(arrays.table, slot) == SlotState.PUBLISHED.value
        if is_there and UNDATED < stored_s_of(record, slot) <= last_s:
            withdraw(arrays, slot, 0)
            arrays.ledger[0].deleted += 1
            record.expired_blocks += 1
    leave(arrays.gate)
