"""CLOCK: a FIFO whose hand skips a block once for each counted read, and always while pinned."""

from __future__ import annotations

import numpy as np

from dpu_agent.cache._slot_kernels import Slot, is_pinned_at
from dpu_agent.cache.policy._list_kernels import append, oldest, unlink
from dpu_agent.cache.policy.base import NO_VICTIM
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int
from kvlane.kernels.native.rawmem import array_accessor, record_accessor
from kvlane.kernels.native.records import Address

SLOT = np.dtype(np.uint8)
STATE = record_type(i8="links slots head blocks max_reads")
"""``slots`` is the address of a read count for each slot, up to ``max_reads``."""
_state_at = record_accessor(STATE)
_reads_at = array_accessor(SLOT)


def inserted(context: int, slot: int, _key: int, _now: int) -> int:
    state = _state_at(context, 0)
    _reads_at(state.slots, state.head)[slot] = 0
    append(state.links, state.head, slot)
    state.blocks += 1
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    state = _state_at(context, 0)
    reads = _reads_at(state.slots, state.head)
    count = as_int(reads[slot])
    if count < state.max_reads:
        reads[slot] = count + 1
    return 0


def removed(context: int, slot: int, _evicted: int, _unused: int) -> int:
    state = _state_at(context, 0)
    unlink(state.links, slot)
    state.blocks -= 1
    return 0


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    reads = _reads_at(state.slots, state.head)
    # After max_reads rounds all counters are used up, so one more round finds any unpinned slot.
    for _ in range((state.max_reads + 1) * state.blocks):
        slot = oldest(state.links, state.head)
        if is_pinned_at(slot_table, slot):
            pass
        elif reads[slot] == 0:
            return slot
        else:
            reads[slot] = as_int(reads[slot]) - 1
        unlink(state.links, slot)
        append(state.links, state.head, slot)
    return NO_VICTIM
