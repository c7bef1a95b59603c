"""LRU-K (O'Neil, O'Neil and Weikum, SIGMOD 1993): evicts by the K-th latest access.

Blocks with fewer than K accesses are in a FIFO list and are evicted first. The others are in a heap
by the time of their K-th latest access; time is counted in accesses. A ghost (the paper's history
control block) keeps an evicted block's times for the retained information period.
"""

from __future__ import annotations

from dpu_agent.cache._slot_kernels import Slot
from dpu_agent.cache.policy._ghost_kernels import (
    ABSENT,
    claim,
    keep_ghosts,
    remember_bounded,
    row_of,
    take,
)
from dpu_agent.cache.policy._heap_kernels import change, discard, least_unpinned, push
from dpu_agent.cache.policy._list_kernels import append, move_before, oldest_unpinned, unlink
from dpu_agent.cache.policy.base import FOLLOWS, NO_VICTIM
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import record_accessor, words_at
from kvlane.kernels.native.records import Address

STATE = record_type(i8="links heap slots times ghosts ghost_times head k clock retained")
"""``times`` and ``ghost_times`` are addresses of K words for each slot, and for each ghost: when
the latest accesses were, the latest first."""
SLOT = record_type(i8="key accesses")
"""``accesses`` are counted up to K + 1."""
_state_at = record_accessor(STATE)
_slot_at = record_accessor(SLOT)
_TOO_FEW = -1


@kernel
def _note(context: int, slot: int) -> int:
    """Count an access. Return the time of the K-th latest access, or ``_TOO_FEW``."""
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    k = as_int(state.k)
    state.clock += 1
    times = words_at(state.times + 8 * k * slot, k)
    for i in range(k - 1, 0, -1):
        times[i] = times[i - 1]
    times[0] = state.clock
    if record.accesses <= k:
        record.accesses += 1
    return _TOO_FEW if record.accesses < k else int(times[k - 1])


@kernel
def _copy_times(target: Address[int], source: Address[int], k: int) -> None:
    theirs, ours = words_at(target, k), words_at(source, k)
    for i in range(k):
        theirs[i] = ours[i]


@kernel
def _recall(context: int, slot: int, key: int) -> None:
    """Restore a slot's access times from its key's ghost, if there is one."""
    state = _state_at(context, 0)
    row = row_of(state.ghosts, key)
    accesses = 0
    if row != ABSENT:
        k = as_int(state.k)
        _copy_times(state.times + 8 * k * slot, state.ghost_times + 8 * k * row, k)
        accesses = take(state.ghosts, key)
    record = _slot_at(state.slots, slot)
    record.key = key
    record.accesses = accesses


@kernel
def _retain(context: int, slot: int) -> None:
    """Leave a ghost with the times of a slot."""
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    row = remember_bounded(state.ghosts, as_int(record.key), as_int(record.accesses))
    if row != ABSENT:
        k = as_int(state.k)
        _copy_times(state.ghost_times + 8 * k * row, state.times + 8 * k * slot, k)


def inserted(context: int, slot: int, key: int, _now: int) -> int:
    state = _state_at(context, 0)
    _recall(context, slot, key)
    rank = _note(context, slot)
    if rank == _TOO_FEW:
        append(state.links, state.head, slot)
    else:
        push(state.heap, slot, rank, state.clock)
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    state = _state_at(context, 0)
    rank = _note(context, slot)
    if rank == _TOO_FEW:
        return 0
    if _slot_at(state.slots, slot).accesses == state.k:
        unlink(state.links, slot)
        push(state.heap, slot, rank, state.clock)
    else:
        change(state.heap, slot, rank, state.clock)
    return 0


def removed(context: int, slot: int, evicted: int, _unused: int) -> int:
    state = _state_at(context, 0)
    if _slot_at(state.slots, slot).accesses < state.k:
        unlink(state.links, slot)
    else:
        discard(state.heap, slot)
    if evicted:
        _retain(context, slot)
    return 0


def missed(context: int, key: int, _second: int, _third: int) -> int:
    claim(_state_at(context, 0).ghosts, key)
    return 0


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    slot = oldest_unpinned(state.links, state.head, slot_table)
    if slot == NO_VICTIM:
        slot = least_unpinned(state.heap, slot_table)
    return slot


def planned(context: int, blocks: int, _units: int, _third: int) -> int:
    state = _state_at(context, 0)
    keep_ghosts(state.ghosts, state.retained * blocks)
    return 0


def moving(context: int, slot: int, what: int, parent: int) -> int:
    state = _state_at(context, 0)
    if what != FOLLOWS or state.k == 1:
        return 0
    if _slot_at(state.slots, slot).accesses == _slot_at(state.slots, parent).accesses == 1:
        move_before(state.links, slot, parent)
        # With equal first accesses, the order of their second ones decides in the heap.
        _copy_times(state.times + 8 * state.k * slot, state.times + 8 * state.k * parent, 1)
    return 0
