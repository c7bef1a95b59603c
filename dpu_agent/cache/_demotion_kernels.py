"""The store's part of a demotion: choose and pin blocks, and evict them once they are copied.

Hosts can find and read a block while it is being copied to the lower tier.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._index_kernels import KeyWords, find_all
from dpu_agent.cache._room_kernels import (
    StoreArrays,
    drop_pin,
    next_victim,
    room_in,
    serve,
    tell_move,
    withdraw,
)
from dpu_agent.cache._slot_kernels import (
    SlotState,
    add_pin,
    is_spared,
    mark_spared,
    pins_of,
    state_of,
)
from dpu_agent.cache._store_kernels import find_published
from dpu_agent.cache.policy.base import LEAVING, NOBODY, STAYING, SlotArray
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import copy_elements
from kvlane.limits import KEY_BYTES

ALL_BYTES = 1 << 62
"""The ``enough_bytes`` of a choice that only a count limits."""
_KEY_WORDS = KEY_BYTES // 8
_PUBLISHED = int(SlotState.PUBLISHED)


class Victims(NamedTuple):
    """Pinned blocks that are about to be copied, one row for each block."""

    slots: SlotArray
    keys: KeyWords
    generations: NDArray[np.int64]
    lengths: NDArray[np.int64]
    checksums: NDArray[np.int64]


@kernel
def hold(arrays: StoreArrays, keys: KeyWords) -> SlotArray:
    """Pin published blocks without counting a use. Return their slots, -1 for other keys."""
    enter(arrays.gate)
    slots = find_published(arrays, keys)
    for i in range(len(slots)):
        if slots[i] >= 0:
            add_pin(arrays.table, arrays.ledger, slots[i])
    leave(arrays.gate)
    return slots


@kernel
def describe(arrays: StoreArrays, slots: SlotArray) -> Victims:
    """Return the keys and metadata of blocks that the caller has pinned."""
    keys = np.empty((len(slots), _KEY_WORDS), np.int64)
    generations = np.empty(len(slots), np.int64)
    lengths = np.empty(len(slots), np.int64)
    checksums = np.empty(len(slots), np.int64)
    for i in range(len(slots)):
        check(state_of(arrays.table, slots[i]) != SlotState.FREE.value)
        row = arrays.table[slots[i]]
        copy_elements(keys[i], arrays.by_key.keys[slots[i]])
        generations[i] = as_int(row.generation)
        lengths[i] = as_int(row.length)
        checksums[i] = as_int(row.checksum)
    return Victims(slots, keys, generations, lengths, checksums)


@kernel
def peek(arrays: StoreArrays, keys: KeyWords) -> NDArray[np.int64]:
    """Return a row of slot, length and checksum for each key; -1 for a key without a block."""
    found = np.full((len(keys), 3), -1, np.int64)
    enter(arrays.gate)
    slots = find_published(arrays, keys)
    for i in range(len(slots)):
        if slots[i] >= 0:
            found[i, 0] = slots[i]
            found[i, 1] = as_int(arrays.table[slots[i]].length)
            found[i, 2] = as_int(arrays.table[slots[i]].checksum)
    leave(arrays.gate)
    return found


@kernel
def choose_victims(arrays: StoreArrays, most: int, enough_bytes: int) -> Victims:
    """Pin and return the policy's next victims: ``most`` of them, or fewer with enough room."""
    enter(arrays.gate)
    serve(arrays, NOBODY)
    slots = np.empty(most, np.int64)
    count, nbytes = 0, 0
    while count < most and nbytes < enough_bytes:
        slot = next_victim(arrays, 0, slots[count - 1] if count > 0 else -1)
        if slot < 0:
            break
        add_pin(arrays.table, arrays.ledger, slot)
        tell_move(arrays, slot, LEAVING)
        slots[count] = slot
        nbytes += room_in(arrays, slot)
        count += 1
    leaving = describe(arrays, slots[:count])
    leave(arrays.gate)
    return leaving


@kernel
def unpin_held(
    arrays: StoreArrays, slots: SlotArray, generations: NDArray[np.int64], evict: bool
) -> int:
    """Unpin blocks; with ``evict``, evict the ones without other pins. Return the evictions."""
    enter(arrays.gate)
    evicted = 0
    for i in range(len(slots)):
        evicted += _unpin(arrays, slots[i], generations[i], evict)
    leave(arrays.gate)
    return evicted


@kernel
def _unpin(arrays: StoreArrays, slot: int, generation: int, evict: bool) -> int:
    table = arrays.table
    if as_int(table[slot].generation) != generation or pins_of(table, slot) == 0:
        return 0
    drop_pin(arrays, slot)
    state = state_of(table, slot)
    if state == _PUBLISHED and evict and pins_of(table, slot) == 0:
        withdraw(arrays, slot, 1)
        arrays.ledger[0].demoted += 1
        return 1
    if state == _PUBLISHED:
        tell_move(arrays, slot, STAYING)
    return 0


@kernel
def spare_blocks(arrays: StoreArrays, keys: KeyWords) -> None:
    """Mark blocks that are about to become persistent, also those that are being written."""
    enter(arrays.gate)
    for slot in find_all(arrays.by_key, keys):
        if slot >= 0:
            mark_spared(arrays.table, slot)
    leave(arrays.gate)


@kernel
def evict_unspared(arrays: StoreArrays, slots: SlotArray) -> NDArray[np.bool_]:
    """Evict pinned victims without a mark or another pin, and return which. Others stay pinned."""
    enter(arrays.gate)
    has_gone = np.zeros(len(slots), np.bool_)
    for i in range(len(slots)):
        check(pins_of(arrays.table, slots[i]) > 0)
        if not is_spared(arrays.table, slots[i]) and pins_of(arrays.table, slots[i]) == 1:
            _unpin(arrays, slots[i], as_int(arrays.table[slots[i]].generation), True)
            has_gone[i] = True
    leave(arrays.gate)
    return has_gone


@kernel
def are_there(
    arrays: StoreArrays, slots: SlotArray, generations: NDArray[np.int64]
) -> NDArray[np.bool_]:
    """Return, for each block that the caller has pinned, whether it is still published."""
    enter(arrays.gate)
    found = np.zeros(len(slots), np.bool_)
    for i in range(len(slots)):
        same = as_int(arrays.table[slots[i]].generation) == generations[i]
        found[i] = same and state_of(arrays.table, slots[i]) == _PUBLISHED
    leave(arrays.gate)
    return found
