"""Eviction from the SSD tier's index, in two steps: unprotect a block, and later remove it.

``evictable`` has a bit for each retention class.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._held_kernels import is_held, table_at
from dpu_agent.cache._room_kernels import (
    StoreArrays,
    ask_policy,
    next_victim,
    room_in,
    serve,
    withdraw,
)
from dpu_agent.cache._slot_kernels import SlotState, pins_of, state_of
from dpu_agent.cache.policy._persistent_last_kernels import UNPROTECTED, unprotect
from dpu_agent.cache.policy._protection_kernels import (
    PERSISTENT_CLASS,
    ProtectionState,
    count_unprotected,
    protection_at,
    segment_of,
)
from dpu_agent.cache.policy.base import NOBODY, SlotArray
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import bytes_at, words_at
from kvlane.kernels.native.records import NULL, Address

_AT_ONCE = 256
"""The most blocks for one hold of the store's lock."""
_PUBLISHED = int(SlotState.PUBLISHED)


@kernel
def _is_unprotected(protection: ProtectionState, slot: int) -> bool:
    check(0 <= slot < protection.slots)
    return bool(bytes_at(protection.places + slot, 1)[0] == UNPROTECTED)


@kernel
def _class_of(protection: ProtectionState, slot: int) -> int:
    check(0 <= slot < protection.slots)
    return int(as_int(bytes_at(protection.classes + slot, 1)[0]))


@kernel
def _let_others_in(arrays: StoreArrays, turn: int) -> None:
    if turn % _AT_ONCE == _AT_ONCE - 1:
        leave(arrays.gate)
        enter(arrays.gate)


@kernel
def _evict(arrays: StoreArrays, slot: int) -> None:
    check(pins_of(arrays.table, slot) == 0)
    withdraw(arrays, slot, 1)
    arrays.ledger[0].demoted += 1


@kernel
def take_victims(
    arrays: StoreArrays,
    address: Address[ProtectionState],
    most: int,
    enough_bytes: int,
    evictable: int,
    is_late: bool,
) -> tuple[SlotArray, int, int]:
    """Evict the policy's victims; if ``is_late``, only unprotect those that are not persistent.

    Each leaves the policy before the next is chosen, which may be offered only then. Return the
    evicted slots, the room of all victims, and the victim that had to stay or else -1.
    """
    protection = protection_at(address, 0)
    book = arrays.ledger[0]
    evicted = np.empty(most, np.int64)
    count = 0
    taken_bytes = 0
    spared = -1
    enter(arrays.gate)
    for turn in range(most):
        _let_others_in(arrays, turn)
        serve(arrays, NOBODY)
        slot = next_victim(arrays, 0) if taken_bytes < enough_bytes else -1
        if slot < 0:
            break
        if evictable >> _class_of(protection, slot) & 1 == 0:
            spared = slot
            break
        taken_bytes += room_in(arrays, slot)
        has_policy = protection.chooser != NULL and book.policy_faults == 0
        if is_late and has_policy and _class_of(protection, slot) != PERSISTENT_CLASS:
            book.policy_faults += unprotect(protection.chooser, slot) < 0
        else:
            _evict(arrays, slot)
            evicted[count] = slot
            count += 1
    leave(arrays.gate)
    return evicted[:count], taken_bytes, spared


@kernel
def evict_listed(
    arrays: StoreArrays,
    address: Address[ProtectionState],
    slots: SlotArray,
    are_forced: NDArray[np.bool_],
    evictable: int,
    now: int,
) -> SlotArray:
    """Evict the listed blocks that are unprotected or forced, and return their slots.

    One that is pinned, held or of another class stays, and is protected again.
    """
    protection = protection_at(address, 0)
    held = table_at(protection.held, 0)
    evicted = np.empty(len(slots), np.int64)
    count = 0
    enter(arrays.gate)
    for i in range(len(slots)):
        _let_others_in(arrays, i)
        slot = slots[i]
        is_unprotected = _is_unprotected(protection, slot)
        if state_of(arrays.table, slot) != _PUBLISHED or not (is_unprotected or are_forced[i]):
            continue
        is_needed = pins_of(arrays.table, slot) > 0 or is_held(held, protection.slot_table, slot)
        if not is_needed and evictable >> _class_of(protection, slot) & 1 == 1:
            _evict(arrays, slot)
            evicted[count] = slot
            count += 1
        elif is_unprotected:
            ask_policy(arrays, arrays.policy.touched, slot, now)
    leave(arrays.gate)
    return evicted[:count]


@kernel
def relocate(
    arrays: StoreArrays,
    address: Address[ProtectionState],
    slots: SlotArray,
    moves: NDArray[np.int64],
) -> None:
    """Follow rows of old and new location in their order. A slot of -1 is skipped."""
    protection = protection_at(address, 0)
    locations = words_at(protection.locations, protection.slots)
    enter(arrays.gate)
    for i in range(len(slots)):
        slot = slots[i]
        if slot < 0 or locations[slot] != moves[i, 0]:
            continue
        is_counted = _is_unprotected(protection, slot) and arrays.ledger[0].policy_faults == 0
        if is_counted:
            count_unprotected(protection, slot, -1)
        locations[slot] = moves[i, 1]
        if is_counted:
            count_unprotected(protection, slot, 1)
    leave(arrays.gate)


@kernel
def slots_in(
    address: Address[ProtectionState], used_slots: int, segment: int, most: int
) -> SlotArray:
    """Return the slots whose blocks lie in a segment. It takes no lock, so check them again."""
    protection = protection_at(address, 0)
    found = np.empty(most, np.int64)
    count = 0
    for slot in range(used_slots):
        if segment_of(protection, slot) == segment and count < most:
            found[count] = slot
            count += 1
    return found[:count]


@kernel
def next_unprotected(
    address: Address[ProtectionState], used_slots: int, first: int, most: int
) -> SlotArray:
    """Return some unprotected slots, from ``first`` on in a circle. It takes no lock."""
    protection = protection_at(address, 0)
    found = np.empty(most, np.int64)
    count = 0
    for step in range(first, first + used_slots):
        slot = step if step < used_slots else step - used_slots
        if _is_unprotected(protection, slot):
            found[count] = slot
            count += 1
            if count == most:
                break
    return found[:count]
