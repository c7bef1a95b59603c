"""LRU over one list of slots."""

from __future__ import annotations

from dpu_agent.cache._slot_kernels import Slot
from dpu_agent.cache.policy._list_kernels import append, move_before, unlink, unpinned_after
from dpu_agent.cache.policy.base import FOLLOWS, RENEWED
from dpu_agent.cache.records import record_type
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address

STATE = record_type(i8="links head")
"""Address of the links, and the list's row."""
_state_at = record_accessor(STATE)


def inserted(context: int, slot: int, _key: int, _now: int) -> int:
    state = _state_at(context, 0)
    append(state.links, state.head, slot)
    return 0


def touched(context: int, slot: int, _now: int, _unused: int) -> int:
    state = _state_at(context, 0)
    unlink(state.links, slot)
    append(state.links, state.head, slot)
    return 0


def removed(context: int, slot: int, _evicted: int, _unused: int) -> int:
    unlink(_state_at(context, 0).links, slot)
    return 0


def victim(context: int, slot_table: Address[Slot], _units: int, after: int) -> int:
    state = _state_at(context, 0)
    return unpinned_after(state.links, state.head, after - 1 if after else state.head, slot_table)


def moving(context: int, slot: int, what: int, parent: int) -> int:
    state = _state_at(context, 0)
    if what == FOLLOWS:
        move_before(state.links, slot, parent)
    elif what == RENEWED:
        move_before(state.links, slot, state.head)
    return 0
