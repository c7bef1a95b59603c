"""LFU: evicts the block with the fewest uses, and the least recently used among equals.

Blocks that were never read are in a FIFO list and are evicted first. The others are in a heap.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache._slot_kernels import Slot
from dpu_agent.cache.policy._heap_kernels import change, discard, least_unpinned, push
from dpu_agent.cache.policy._list_kernels import append, move_before, oldest_unpinned, unlink
from dpu_agent.cache.policy.base import FOLLOWS, NO_VICTIM
from dpu_agent.cache.records import record_type
from kvlane.kernels.native.rawmem import record_accessor, words_at
from kvlane.kernels.native.records import Address

STATE = record_type(i8="links heap slots head clock")
"""``slots`` is the address of a use counter for each slot. ``clock`` counts all reads."""
SLOT = np.dtype(np.int64)
_state_at = record_accessor(STATE)


def inserted(context: int, slot: int, _key: int, _now: int) -> int:
    state = _state_at(context, 0)
    words_at(state.slots, state.head)[slot] = 1
    append(state.links, state.head, slot)
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    state = _state_at(context, 0)
    uses = words_at(state.slots, state.head)
    uses[slot] += 1
    state.clock += 1
    if uses[slot] == 2:
        unlink(state.links, slot)
        push(state.heap, slot, 2, state.clock)
    else:
        change(state.heap, slot, uses[slot], state.clock)
    return 0


def removed(context: int, slot: int, _evicted: int, _unused: int) -> int:
    state = _state_at(context, 0)
    if words_at(state.slots, state.head)[slot] == 1:
        unlink(state.links, slot)
    else:
        discard(state.heap, slot)
    return 0


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    slot = oldest_unpinned(state.links, state.head, slot_table)
    if slot == NO_VICTIM:
        slot = least_unpinned(state.heap, slot_table)
    return slot


def moving(context: int, slot: int, what: int, parent: int) -> int:
    state = _state_at(context, 0)
    if what == FOLLOWS and words_at(state.slots, state.head)[parent] == 1:
        move_before(state.links, slot, parent)
    return 0
