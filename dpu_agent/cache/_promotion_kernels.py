"""The stores' part of a lane's promotion: reserve a slot for a copy, and publish it or give it up.

The slot is pinned from its reservation on. A DELETE removes the lower block first, and then cancels
a reserved slot that has a pin. So the lower block is checked under the upper store's lock, and
needs neither a pin nor its own store's lock for that.
"""

from __future__ import annotations

from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache import _slot_kernels as slot_table
from dpu_agent.cache import _store_kernels as batches
from dpu_agent.cache._age_kernels import date, stamps_at, stored_s_of
from dpu_agent.cache._demotion_kernels import choose_victims, unpin_held
from dpu_agent.cache._index_kernels import KeyWords, find, find_all
from dpu_agent.cache._room_kernels import StoreArrays, drop_pin
from dpu_agent.cache._slot_kernels import SlotState
from dpu_agent.cache._use_kernels import renew_copies
from dpu_agent.cache.stamps import StampRow, StampsRecord
from dpu_agent.cluster.protocol.stamps import ABSENT
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor, bytes_at, stack_words
from kvlane.kernels.native.records import Address

NO_ROOM, NOT_NEEDED = -1, -2
"""Results of ``reserve_copy`` other than a slot."""
_PUBLISHED, _WRITING = int(SlotState.PUBLISHED), int(SlotState.WRITING)
_EVICTED_AT_ONCE = 64
_stamp_row_at = accessor(StampRow)


class Copy(Protocol):
    """The fields of a lane's ``Reading`` that the stores need."""

    source: int
    source_generation: int
    owner: int
    length: int
    checksum: int
    slot: int
    is_guess: int


@kernel
def states_of(arrays: StoreArrays, keys: KeyWords) -> NDArray[np.int64]:
    """Return the ``SlotState`` of each key's slot; FREE for a key without one."""
    enter(arrays.gate)
    states = find_all(arrays.by_key, keys)
    for i in range(len(keys)):
        states[i] = slot_table.state_of(arrays.table, states[i]) if states[i] >= 0 else 0
    leave(arrays.gate)
    return states


@kernel
def _is_unchanged(lower: StoreArrays, copy: Copy) -> bool:
    is_same = as_int(lower.table[copy.source].generation) == copy.source_generation
    return bool(is_same and slot_table.state_of(lower.table, copy.source) == _PUBLISHED)


@kernel
def reserve_copy(
    upper: StoreArrays, lower: StoreArrays, keys: KeyWords, row: int, copy: Copy
) -> int:
    """Reserve and pin free room for one lower block. The caller holds the upper store's lock."""
    if find(upper.by_key, keys, row) >= 0:
        return NOT_NEEDED
    slot = batches.reserve_free(upper, keys, row, copy.length, copy.owner)
    if slot < 0:
        return int(slot)
    slot_table.add_pin(upper.table, upper.ledger, slot)
    if not _is_unchanged(lower, copy):
        batches.cancel(upper, slot)
        drop_pin(upper, slot)
        return NOT_NEEDED
    return int(slot)


@kernel
def count_uses(arrays: StoreArrays, keys: KeyWords, now: int) -> None:
    """Tell a store and its policy that blocks are read."""
    enter(arrays.gate)
    for slot in batches.pin(arrays, keys, now):
        if slot >= 0:
            drop_pin(arrays, slot)
    leave(arrays.gate)


@kernel
def stamp_of(arrays: StoreArrays, stamps: Address[StampsRecord], key: KeyWords) -> int:
    """Return the stamp of one key's block, or ``ABSENT``."""
    enter(arrays.gate)
    slot, stamp = batches.find_published(arrays, key)[0], as_int(ABSENT)
    if slot >= 0:
        row = _stamp_row_at(stamps_at(stamps, 0).rows, slot)
        stamp = row.stamp if row.generation == arrays.table[slot].generation else 0
    leave(arrays.gate)
    return int(stamp)


@kernel
def copy_stamp(
    upper: StoreArrays,
    upper_stamps: Address[StampsRecord],
    lower_stamps: Address[StampsRecord],
    copy: Copy,
) -> None:
    """Give a reserved slot the stamp and the second of its lower block."""
    check(0 <= copy.slot < len(upper.table) and copy.source >= 0)
    below, above = stamps_at(lower_stamps, 0), stamps_at(upper_stamps, 0)
    date(above, copy.slot, stored_s_of(below, copy.source))  # ``end_copy`` checks the source
    if below.highest == 0:
        return
    source, target = _stamp_row_at(below.rows, copy.source), _stamp_row_at(above.rows, copy.slot)
    if as_int(source.generation) == copy.source_generation:
        target.stamp, target.is_unsynced = source.stamp, 0
        target.generation = upper.table[copy.slot].generation
        if source.stamp > above.highest:
            above.highest = source.stamp


@kernel
def end_copy(upper: StoreArrays, lower: StoreArrays, copy: Copy, is_sound: bool, now: int) -> bool:
    """Publish a copy if it is sound and its block is unchanged, or else cancel it. Return whether
    it was published. The pin stays."""
    slots, checksums = stack_words(1), stack_words(1)
    slots[0], checksums[0] = copy.slot, copy.checksum
    enter(upper.gate)
    check(slot_table.pins_of(upper.table, copy.slot) > 0)
    check(slot_table.state_of(upper.table, copy.slot) != _PUBLISHED)  # a copy ends once
    check(upper.table[copy.slot].length == copy.length)
    is_reserved = slot_table.state_of(upper.table, copy.slot) == _WRITING
    is_published = is_reserved and is_sound and _is_unchanged(lower, copy)
    if is_published:
        batches.publish(upper, slots, checksums, now)
        if copy.is_guess:
            slot_table.mark_guessed(upper.table, upper.ledger, copy.slot)
    elif is_reserved:
        batches.cancel(upper, copy.slot)
    leave(upper.gate)
    return bool(is_published)


@kernel
def _have_copies(
    lower: StoreArrays, unreadable: Address[bytes], keys: KeyWords
) -> NDArray[np.bool_]:
    have = np.zeros(len(keys), np.bool_)
    enter(lower.gate)
    slots = batches.find_published(lower, keys)
    for i in range(len(keys)):
        have[i] = slots[i] >= 0 and bytes_at(unreadable + slots[i], 1)[0] == 0
    leave(lower.gate)
    return have


@kernel
def evict_copied(
    upper: StoreArrays, lower: StoreArrays, unreadable: Address[bytes], free_bytes: int
) -> None:
    """Evict the policy's victims that have a readable lower copy, until ``free_bytes`` are free.

    It ends at a batch with other victims, which a demotion has to write first.
    """
    book = upper.ledger[0]
    while book.free_bytes < free_bytes:
        victims = choose_victims(upper, _EVICTED_AT_ONCE, free_bytes - book.free_bytes)
        have, evicted = _have_copies(lower, unreadable, victims.keys), 0
        renew_copies(lower, victims.keys)
        first = 0
        for end in range(1, len(have) + 1):
            if end == len(have) or have[end] != have[first]:
                slots, generations = victims.slots[first:end], victims.generations[first:end]
                evicted += unpin_held(upper, slots, generations, have[first])
                first = end
        if evicted == 0 or evicted < len(have):
            return
