"""SIEVE (Zhang et al., NSDI 2024): a FIFO with a moving hand that skips visited blocks."""

from __future__ import annotations

import numpy as np

from dpu_agent.cache._slot_kernels import Slot, is_pinned_at
from dpu_agent.cache.policy._list_kernels import append, newer_than, oldest, unlink
from dpu_agent.cache.policy.base import NO_VICTIM
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int
from kvlane.kernels.native.rawmem import array_accessor, record_accessor
from kvlane.kernels.native.records import Address

SLOT = np.dtype(np.uint8)  # 1 if visited
STATE = record_type(i8="links slots head blocks hand")
"""``hand`` is the slot at which the next search begins; the list's head means the oldest slot."""
_state_at = record_accessor(STATE)
_visited_at = array_accessor(SLOT)


def inserted(context: int, slot: int, _key: int, _now: int) -> int:
    state = _state_at(context, 0)
    _visited_at(state.slots, state.head)[slot] = 0
    append(state.links, state.head, slot)
    state.blocks += 1
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    state = _state_at(context, 0)
    _visited_at(state.slots, state.head)[slot] = 1
    return 0


def removed(context: int, slot: int, _evicted: int, _unused: int) -> int:
    state = _state_at(context, 0)
    if state.hand == slot:
        state.hand = newer_than(state.links, slot)
    unlink(state.links, slot)
    state.blocks -= 1
    return 0


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    visited = _visited_at(state.slots, state.head)
    slot = as_int(state.hand)
    # The first round clears all visited bits, so the second finds any unpinned slot.
    for _ in range(2 * state.blocks + 2):
        if slot == state.head:
            slot = oldest(state.links, slot)
            if slot == state.head:
                break
        if not visited[slot] and not is_pinned_at(slot_table, slot):
            state.hand = slot
            return int(slot)
        visited[slot] = 0
        slot = newer_than(state.links, slot)
    return NO_VICTIM
