"""W-TinyLFU (Einziger, Friedman and Manes, ACM TOS 2017): a window and an admission filter.

New blocks enter WINDOW, an LRU list. When it is full, its oldest block competes with the main
cache's victim, and the one with the higher count in the sketch stays. The main cache is a segmented
LRU: blocks enter TRIAL (the paper's probation), a read moves them to KEPT (protected), and KEPT
overflows back into TRIAL.
"""

from __future__ import annotations

from dpu_agent.cache._slot_kernels import Slot
from dpu_agent.cache.policy._frequency_sketch_kernels import add, estimate, set_sample
from dpu_agent.cache.policy._list_kernels import append, oldest, oldest_unpinned, unlink
from dpu_agent.cache.policy.base import LEAVING, NO_VICTIM, STAYING
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address

WINDOW, TRIAL, KEPT = 0, 1, 2
SEGMENTS = 3
STATE = record_type(i8="links slots sketch head window_capacity kept_capacity window kept leaving")
"""``window`` and ``kept`` are sizes. ``leaving`` counts WINDOW's blocks with ``is_leaving``."""
SLOT = record_type(i8="key", i4="segment is_leaving")
_state_at = record_accessor(STATE)
_slot_at = record_accessor(SLOT)


@kernel
def _add_to(context: int, slot: int, segment: int) -> None:
    state = _state_at(context, 0)
    _slot_at(state.slots, slot).segment = segment
    _slot_at(state.slots, slot).is_leaving = 0
    append(state.links, state.head + segment, slot)
    if segment == WINDOW:
        state.window += 1
    elif segment == KEPT:
        state.kept += 1


@kernel
def _drop(context: int, slot: int) -> int:
    """Unlink a slot, and return the segment that it was in."""
    state = _state_at(context, 0)
    unlink(state.links, slot)
    segment = int(_slot_at(state.slots, slot).segment)
    if segment == WINDOW:
        state.window -= 1
        state.leaving -= _slot_at(state.slots, slot).is_leaving
    elif segment == KEPT:
        state.kept -= 1
    return segment


@kernel
def _move_oldest(context: int, source: int, target: int) -> None:
    state = _state_at(context, 0)
    slot = oldest(state.links, state.head + source)
    _drop(context, slot)
    _add_to(context, slot, target)


def inserted(context: int, slot: int, key: int, _now: int) -> int:
    state = _state_at(context, 0)
    _slot_at(state.slots, slot).key = key
    _add_to(context, slot, WINDOW)
    # The main cache has room: a block was evicted from it, or it was not full yet.
    if state.window > state.window_capacity:
        _move_oldest(context, WINDOW, TRIAL)
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    state = _state_at(context, 0)
    add(state.sketch, as_int(_slot_at(state.slots, slot).key))
    segment = _drop(context, slot)
    _add_to(context, slot, WINDOW if segment == WINDOW else KEPT)
    if state.kept > state.kept_capacity:
        _move_oldest(context, KEPT, TRIAL)
    return 0


def removed(context: int, slot: int, _evicted: int, _unused: int) -> int:
    _drop(context, slot)
    return 0


def missed(context: int, key: int, _second: int, _third: int) -> int:
    add(_state_at(context, 0).sketch, key)
    return 0


@kernel
def _main_victim(context: int, slot_table: Address[Slot]) -> int:
    state = _state_at(context, 0)
    slot = oldest_unpinned(state.links, state.head + TRIAL, slot_table)
    if slot == NO_VICTIM:
        slot = oldest_unpinned(state.links, state.head + KEPT, slot_table)
    return slot


@kernel
def _seen(context: int, slot: int) -> int:
    state = _state_at(context, 0)
    return estimate(state.sketch, as_int(_slot_at(state.slots, slot).key))


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    incumbent = _main_victim(context, slot_table)
    if incumbent != NO_VICTIM and state.window - state.leaving < state.window_capacity:
        return incumbent
    candidate = oldest_unpinned(state.links, state.head + WINDOW, slot_table)
    if candidate == NO_VICTIM or incumbent == NO_VICTIM:
        return max(candidate, incumbent)
    if _seen(context, candidate) <= _seen(context, incumbent):
        return candidate
    _drop(context, candidate)
    _add_to(context, candidate, TRIAL)
    return incumbent


def planned(context: int, blocks: int, _units: int, _third: int) -> int:
    state = _state_at(context, 0)
    state.window_capacity = max(int(0.01 * blocks), 1)
    state.kept_capacity = int(0.8 * (blocks - state.window_capacity))
    set_sample(state.sketch, blocks)
    return 0


def moving(context: int, slot: int, what: int, _third: int) -> int:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    if what in (LEAVING, STAYING) and record.segment == WINDOW:
        state.leaving += int(what == LEAVING) - record.is_leaving
        record.is_leaving = what == LEAVING
    return 0
