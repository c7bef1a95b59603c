"""Keeps persistent and held blocks out of a policy, in lists of their own.

A block stays in the policy until that chooses it as a victim, unless it comes as a persistent one.
A held block goes back when it is read. So one whose hold ends in its list is overdue, and leaves
first. Persistent blocks leave last, by LRU. An unprotected block is in no list: it goes back when
it is used, or leaves with its segment.
"""

from __future__ import annotations

from typing import Any

from dpu_agent.cache._held_kernels import HeldTable, identity_in, is_held, protects, table_at
from dpu_agent.cache._slot_kernels import Slot
from dpu_agent.cache.policy._list_kernels import append, oldest, oldest_unpinned, unlink
from dpu_agent.cache.policy._protection_kernels import (
    PERSISTENT_CLASS,
    ProtectionState,
    count_unprotected,
    protection_at,
)
from dpu_agent.cache.policy.base import (
    FOLLOWS,
    LEAVING,
    NO_VICTIM,
    NOT_INTERESTED,
    NOT_WORTH_A_SLOT,
    STAYING,
)
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import accessor, bytes_at
from kvlane.kernels.native.records import Address, Function, dtype_of


class State:
    """The ``FORWARDED_CALLS`` of the policy inside, and the blocks that are kept out of it."""

    context: Address[Any]
    inserted: Address[Function]
    touched: Address[Function]
    removed: Address[Function]
    missed: Address[Function]
    victim: Address[Function]
    asked: Address[Function]
    moving: Address[Function]
    planned: Address[Function]
    links: Address[Any]  # of ``_list_kernels``
    slots: int
    protection: Address[ProtectionState]
    classes: Address[bytes]
    places: Address[bytes]
    held: Address[HeldTable]
    parked: int  # the blocks in HELD
    unseen: int  # those of them that are to be checked since release number ``seen``
    seen: int


STATE = dtype_of(State)
IN_POLICY, OVERDUE, PERSISTENT, HELD, UNPROTECTED = range(5)
"""The places of a block. The list of a place has its head at ``slots`` plus the place."""
_CHECKED_FOR_ONE = 8
_state_at = accessor(State)


@kernel
def _byte(address: Address[bytes], slot: int) -> int:
    return int(bytes_at(address + slot, 1)[0])


@kernel
def _is_persistent(state: State, slot: int) -> bool:
    return bool(_byte(state.classes, slot) == PERSISTENT_CLASS)


@kernel
def _count_unprotected(state: State, slot: int, sign: int) -> None:
    protection = protection_at(state.protection, 0)
    count_unprotected(protection, slot, sign)
    if protection.shares_moving != NOT_INTERESTED:
        event = LEAVING if sign > 0 else STAYING
        call(protection.shares_moving, protection.shares_context, slot, event, 0)


@kernel
def _move(state: State, slot: int, place: int) -> None:
    check(0 <= slot < state.slots)
    former = _byte(state.places, slot)
    if former == UNPROTECTED:
        _count_unprotected(state, slot, -1)
    elif former != IN_POLICY:
        unlink(state.links, slot)
    bytes_at(state.places + slot, 1)[0] = place
    if place == UNPROTECTED:
        _count_unprotected(state, slot, 1)
    elif place != IN_POLICY:
        append(state.links, state.slots + place, slot)
    state.parked += int(place == HELD) - int(former == HELD)
    check(state.parked >= 0)


@kernel
def _find_overdue(state: State, slot_table: Address[Slot], most: int) -> None:
    """Check some of the blocks in HELD, if a hold has ended since their last check."""
    held = table_at(state.held, 0)
    if state.seen != held.releases:
        state.seen, state.unseen = held.releases, state.parked
    state.unseen = min(state.unseen, state.parked)
    for _ in range(min(most, state.unseen)):
        slot = oldest(state.links, state.slots + HELD)
        _move(state, slot, HELD if is_held(held, slot_table, slot) else OVERDUE)
        state.unseen -= 1


@kernel
def unprotect(context: Address[State], slot: int) -> int:
    """Take a victim out of the policy, as if it were evicted; return the policy's answer."""
    state = _state_at(context, 0)
    was_in_policy = _byte(state.places, slot) == IN_POLICY
    _move(state, slot, UNPROTECTED)
    return int(call(state.removed, state.context, slot, 1, 0)) if was_in_policy else 0


def inserted(context: Address[State], slot: int, key: int, now: int) -> int:
    state = _state_at(context, 0)
    check(_byte(state.places, slot) == IN_POLICY)  # the slot's last block was removed
    if not _is_persistent(state, slot):
        return int(call(state.inserted, state.context, slot, key, now))
    _move(state, slot, PERSISTENT)
    return 0


def touched(context: Address[State], slot: int, now: int, _third: int) -> int:
    state = _state_at(context, 0)
    if _byte(state.places, slot) == IN_POLICY:
        return int(call(state.touched, state.context, slot, now, 0))
    if _is_persistent(state, slot):
        _move(state, slot, PERSISTENT)
        return 0
    _move(state, slot, IN_POLICY)
    key = identity_in(table_at(state.held, 0), slot)
    answer = int(call(state.missed, state.context, key, 0, 0))
    return answer if answer < 0 else int(call(state.inserted, state.context, slot, key, now))


def removed(context: Address[State], slot: int, evicted: int, _third: int) -> int:
    state = _state_at(context, 0)
    if _byte(state.places, slot) == IN_POLICY:
        return int(call(state.removed, state.context, slot, evicted, 0))
    _move(state, slot, IN_POLICY)
    return 0


def missed(context: Address[State], key: int, units: int, _third: int) -> int:
    state = _state_at(context, 0)
    answer = int(call(state.missed, state.context, key, units, 0))
    return 0 if answer == NOT_WORTH_A_SLOT and protects(table_at(state.held, 0), key, 0) else answer


def victim(context: Address[State], slot_table: Address[Slot], units: int, _third: int) -> int:
    state = _state_at(context, 0)
    protection_at(state.protection, 0).chooser = context
    _find_overdue(state, slot_table, _CHECKED_FOR_ONE)
    while True:
        slot = as_int(oldest_unpinned(state.links, state.slots + OVERDUE, slot_table))
        if slot == NO_VICTIM:
            slot = as_int(call(state.victim, state.context, slot_table, units, 0))
        if slot == NO_VICTIM and state.unseen > 0:
            _find_overdue(state, slot_table, state.unseen)
            continue
        if slot == NO_VICTIM:
            slot = as_int(oldest_unpinned(state.links, state.slots + PERSISTENT, slot_table))
        if slot < 0 or slot >= state.slots:
            return int(slot)
        former = _byte(state.places, slot)
        place = PERSISTENT if _is_persistent(state, slot) else former
        if is_held(table_at(state.held, 0), slot_table, slot):
            place = HELD
        if place == former:
            return int(slot)
        answer = int(call(state.removed, state.context, slot, 0, 0)) if former == IN_POLICY else 0
        if answer < 0:
            return answer
        _move(state, slot, place)


def asked(context: Address[State], keys: Address[int], count: int, now: int) -> int:
    state = _state_at(context, 0)
    return int(call(state.asked, state.context, keys, count, now))


def planned(context: Address[State], blocks: int, units: int, _third: int) -> int:
    state = _state_at(context, 0)
    return int(call(state.planned, state.context, blocks, units, 0))


def moving(context: Address[State], slot: int, what: int, third: int) -> int:
    state = _state_at(context, 0)
    if state.moving == NOT_INTERESTED or _byte(state.places, slot) != IN_POLICY:
        return 0
    if what == FOLLOWS and _byte(state.places, third) != IN_POLICY:
        return 0
    return int(call(state.moving, state.context, slot, what, third))
