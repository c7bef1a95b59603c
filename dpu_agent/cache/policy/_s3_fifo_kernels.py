"""S3-FIFO (Yang et al., SOSP 2023): a small queue filters what the main queue keeps.

New blocks enter SMALL. Its oldest goes on to MAIN if it was read twice, else it is evicted and
leaves a ghost; a key with a ghost enters MAIN at once. MAIN gives what was read another round.
Until the cache is full for the first time, what SMALL has no room for enters MAIN too.
"""

from __future__ import annotations

from dpu_agent.cache._slot_kernels import Slot, is_pinned_at
from dpu_agent.cache.policy._ghost_kernels import ABSENT, claim, keep_ghosts, remember_bounded, take
from dpu_agent.cache.policy._list_kernels import append, oldest, oldest_unpinned, unlink
from dpu_agent.cache.policy.base import LEAVING, NO_VICTIM, STAYING
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address

SMALL, MAIN = 0, 1
QUEUES = 2
_READS_TO_MOVE = 2
_MAX_READS = 3
"""The most extra rounds that reads can earn a block in MAIN."""
STATE = record_type(
    i8="links slots ghosts head small_capacity main_capacity small main leaving was_full"
)
"""``small`` and ``main`` are sizes. ``leaving`` counts the blocks of MAIN with ``is_leaving``."""
SLOT = record_type(i8="key", i4="reads", i2="queue is_leaving")
_state_at = record_accessor(STATE)
_slot_at = record_accessor(SLOT)


@kernel
def _add(context: int, slot: int, queue: int) -> None:
    state = _state_at(context, 0)
    _slot_at(state.slots, slot).queue = queue
    append(state.links, state.head + queue, slot)
    if queue == SMALL:
        state.small += 1
    else:
        state.main += 1


@kernel
def _drop(context: int, slot: int) -> int:
    """Unlink a slot, and return the queue that it was in."""
    state = _state_at(context, 0)
    unlink(state.links, slot)
    queue = int(_slot_at(state.slots, slot).queue)
    if queue == SMALL:
        state.small -= 1
    else:
        state.main -= 1
    return queue


def inserted(context: int, slot: int, key: int, _now: int) -> int:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    record.key = key
    record.reads = 0
    record.is_leaving = 0
    is_filling = not state.was_full and state.small >= state.small_capacity
    is_known = take(state.ghosts, key) != ABSENT
    _add(context, slot, MAIN if is_known or is_filling else SMALL)
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    record = _slot_at(_state_at(context, 0).slots, slot)
    if record.reads < _MAX_READS:
        record.reads += 1
    return 0


def removed(context: int, slot: int, evicted: int, _unused: int) -> int:
    state = _state_at(context, 0)
    queue = _drop(context, slot)
    state.leaving -= _slot_at(state.slots, slot).is_leaving
    if evicted and queue == SMALL:
        remember_bounded(state.ghosts, as_int(_slot_at(state.slots, slot).key), 0)
    return 0


def missed(context: int, key: int, _second: int, _third: int) -> int:
    claim(_state_at(context, 0).ghosts, key)
    return 0


@kernel
def _from_small(context: int, slot_table: Address[Slot]) -> int:
    """Return SMALL's oldest unpinned slot with under two reads. Slots with more move to MAIN."""
    state = _state_at(context, 0)
    for _ in range(state.small):
        slot = oldest(state.links, state.head + SMALL)
        is_moving = _slot_at(state.slots, slot).reads >= _READS_TO_MOVE
        if not is_moving and not is_pinned_at(slot_table, slot):
            return slot
        _drop(context, slot)
        if is_moving:
            _slot_at(state.slots, slot).reads = 0
        _add(context, slot, MAIN if is_moving else SMALL)
    return NO_VICTIM


@kernel
def _from_main(context: int, slot_table: Address[Slot]) -> int:
    """Rotate MAIN, lowering the read counts, and return the first unpinned slot at 0."""
    state = _state_at(context, 0)
    for _ in range((_MAX_READS + 1) * state.main):
        slot = oldest(state.links, state.head + MAIN)
        record = _slot_at(state.slots, slot)
        if is_pinned_at(slot_table, slot):
            pass
        elif record.reads == 0:
            return slot
        else:
            record.reads -= 1
        _drop(context, slot)
        _add(context, slot, MAIN)
    return NO_VICTIM


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    state.was_full = 1
    slot = NO_VICTIM
    if state.main - state.leaving <= state.main_capacity:
        slot = _from_small(context, slot_table)
    if slot == NO_VICTIM:
        slot = _from_main(context, slot_table)
    if slot == NO_VICTIM:
        slot = oldest_unpinned(state.links, state.head + SMALL, slot_table)
    return slot


def planned(context: int, blocks: int, _units: int, _third: int) -> int:
    state = _state_at(context, 0)
    state.small_capacity = int(0.1 * blocks)
    state.main_capacity = blocks - state.small_capacity
    keep_ghosts(state.ghosts, int(0.9 * blocks))
    return 0


def moving(context: int, slot: int, what: int, _third: int) -> int:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    if what in (LEAVING, STAYING) and record.queue == MAIN:
        state.leaving += int(what == LEAVING) - record.is_leaving
        record.is_leaving = what == LEAVING
    return 0
