"""2Q (Johnson and Shasha, VLDB 1994), the full version: a queue on trial, and an LRU list.

New blocks enter IN (the paper's A1in), which reads do not reorder, and leave a ghost there
(A1out); a key with a ghost enters MAIN (Am).
"""

from __future__ import annotations

from dpu_agent.cache._slot_kernels import Slot
from dpu_agent.cache.policy._ghost_kernels import ABSENT, claim, keep_ghosts, remember_bounded, take
from dpu_agent.cache.policy._list_kernels import append, move_before, oldest_unpinned, unlink
from dpu_agent.cache.policy.base import FOLLOWS, LEAVING, NO_VICTIM, STAYING
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address

IN, MAIN = 0, 1
QUEUES = 2
STATE = record_type(i8="links slots ghosts head in_capacity in_blocks")
SLOT = record_type(i8="key", i4="queue is_leaving")
"""A leaving block does not count in ``in_blocks``."""
_state_at = record_accessor(STATE)
_slot_at = record_accessor(SLOT)


def inserted(context: int, slot: int, key: int, _now: int) -> int:
    state = _state_at(context, 0)
    queue = IN if take(state.ghosts, key) == ABSENT else MAIN
    record = _slot_at(state.slots, slot)
    record.key = key
    record.queue = queue
    record.is_leaving = 0
    append(state.links, state.head + queue, slot)
    if queue == IN:
        state.in_blocks += 1
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    state = _state_at(context, 0)
    if _slot_at(state.slots, slot).queue == MAIN:
        unlink(state.links, slot)
        append(state.links, state.head + MAIN, slot)
    return 0


def removed(context: int, slot: int, evicted: int, _unused: int) -> int:
    state = _state_at(context, 0)
    unlink(state.links, slot)
    record = _slot_at(state.slots, slot)
    if record.queue == MAIN:
        return 0
    state.in_blocks -= 1 - record.is_leaving
    if evicted:
        remember_bounded(state.ghosts, as_int(record.key), 0)
    return 0


def missed(context: int, key: int, _second: int, _third: int) -> int:
    claim(_state_at(context, 0).ghosts, key)
    return 0


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    """Evict from IN while it is above its size, else from MAIN; if all is pinned, try the other."""
    state = _state_at(context, 0)
    preferred = IN if state.in_blocks > state.in_capacity else MAIN
    slot = oldest_unpinned(state.links, state.head + preferred, slot_table)
    if slot == NO_VICTIM:
        slot = oldest_unpinned(state.links, state.head + 1 - preferred, slot_table)
    return slot


def planned(context: int, blocks: int, _units: int, _third: int) -> int:
    state = _state_at(context, 0)
    state.in_capacity = blocks // 4
    keep_ghosts(state.ghosts, blocks // 2)
    return 0


def moving(context: int, slot: int, what: int, parent: int) -> int:
    state = _state_at(context, 0)
    record = _slot_at(state.slots, slot)
    if what in (LEAVING, STAYING) and record.queue == IN:
        state.in_blocks += record.is_leaving - int(what == LEAVING)
        record.is_leaving = what == LEAVING
    elif what == FOLLOWS and record.queue == _slot_at(state.slots, parent).queue == MAIN:
        move_before(state.links, slot, parent)
    return 0
