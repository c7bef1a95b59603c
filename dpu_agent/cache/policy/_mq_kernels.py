"""Multi-Queue (Zhou, Philbin and Li, USENIX 2001): LRU queues by the logarithm of frequency.

Time is counted in accesses. A block that is not used for ``lifetime`` accesses moves one queue
down. A ghost keeps the frequency of an evicted block (the paper's Qout).
"""

from __future__ import annotations

from dpu_agent.cache._slot_kernels import Slot
from dpu_agent.cache.policy._ghost_kernels import claim, keep_ghosts, remember_bounded, take
from dpu_agent.cache.policy._list_kernels import (
    append,
    move_before,
    oldest,
    oldest_unpinned,
    unlink,
)
from dpu_agent.cache.policy.base import FOLLOWS, NO_VICTIM
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address

QUEUES = 8
GHOSTS_PER_BLOCK = 4
STATE = record_type(i8="links slots ghosts head lifetime clock")
SLOT = record_type(i8="key frequency expires queue")
_state_at = record_accessor(STATE)
_slot_at = record_accessor(SLOT)


@kernel
def _queue_for(frequency: int) -> int:
    """Return log2 of the frequency, capped at the last queue."""
    queue = 0
    while frequency > 1 and queue < QUEUES - 1:
        frequency >>= 1
        queue += 1
    return queue


@kernel
def _enqueue(context: int, slot: int, queue: int) -> None:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    record.queue = queue
    record.expires = state.clock + state.lifetime
    append(state.links, state.head + queue, slot)


@kernel
def _demote_expired(context: int) -> None:
    """Advance the clock; move each queue's oldest block down if expired (the paper's Adjust)."""
    state = _state_at(context, 0)
    state.clock += 1
    for queue in range(1, QUEUES):
        head = as_int(state.head) + queue
        slot = oldest(state.links, head)
        if slot != head and _slot_at(state.slots, slot).expires < state.clock:
            unlink(state.links, slot)
            _enqueue(context, slot, queue - 1)


def inserted(context: int, slot: int, key: int, _now: int) -> int:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    record.key = key
    record.frequency = max(take(state.ghosts, key), 0) + 1
    _enqueue(context, slot, _queue_for(as_int(record.frequency)))
    _demote_expired(context)
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    record.frequency += 1
    unlink(state.links, slot)
    _enqueue(context, slot, _queue_for(as_int(record.frequency)))
    _demote_expired(context)
    return 0


def removed(context: int, slot: int, evicted: int, _unused: int) -> int:
    state = _state_at(context, 0)
    unlink(state.links, slot)
    if evicted:
        record = _slot_at(state.slots, slot)
        remember_bounded(state.ghosts, as_int(record.key), as_int(record.frequency))
    return 0


def missed(context: int, key: int, _second: int, _third: int) -> int:
    claim(_state_at(context, 0).ghosts, key)
    return 0


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    for queue in range(QUEUES):
        slot = oldest_unpinned(state.links, state.head + queue, slot_table)
        if slot != NO_VICTIM:
            return slot
    return NO_VICTIM


def planned(context: int, blocks: int, _units: int, _third: int) -> int:
    keep_ghosts(_state_at(context, 0).ghosts, GHOSTS_PER_BLOCK * blocks)
    return 0


def moving(context: int, slot: int, what: int, parent: int) -> int:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    if what == FOLLOWS and record.queue == _slot_at(state.slots, parent).queue:
        record.expires = _slot_at(state.slots, parent).expires
        move_before(state.links, slot, parent)
    return 0
