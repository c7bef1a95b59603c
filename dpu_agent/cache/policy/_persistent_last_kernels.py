"""Keeps persistent blocks out of a policy, in an LRU list that is evicted from last.

A block that becomes persistent later stays in the policy until that chooses it as a victim.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache.policy._list_kernels import append, oldest_unpinned, unlink
from dpu_agent.cache.policy.base import NO_VICTIM
from dpu_agent.cache.records import record_type
from kvlane.jit import kernel
from kvlane.native.calls import call
from kvlane.native.rawmem import bytes_at, record_accessor

CALLS = ("context", "inserted", "touched", "removed", "missed", "victim", "asked", "planned")
STATE = record_type(i8=" ".join(CALLS) + " links head persistent listed")
"""The policy's ``PolicyCalls``, the list, and the addresses of two flags for each slot."""
_state_at = record_accessor(STATE)


@kernel
def _has(flags: int, slot: int) -> bool:
    return bool(bytes_at(flags + slot, 1)[0] != 0)


@kernel
def _list(context: int, slot: int) -> None:
    state = _state_at(context, 0)
    bytes_at(state.listed + slot, 1)[0] = 1
    append(state.links, state.head, slot)


def inserted(context: int, slot: int, key: int, now: int) -> int:
    state = _state_at(context, 0)
    if not _has(state.persistent, slot):
        return int(call(state.inserted, state.context, slot, key, now))
    _list(context, slot)
    return 0


def touched(context: int, slot: int, now: int, _third: int) -> int:
    state = _state_at(context, 0)
    if not _has(state.listed, slot):
        return int(call(state.touched, state.context, slot, now, 0))
    unlink(state.links, slot)
    append(state.links, state.head, slot)
    return 0


def removed(context: int, slot: int, evicted: int, _third: int) -> int:
    state = _state_at(context, 0)
    if not _has(state.listed, slot):
        return int(call(state.removed, state.context, slot, evicted, 0))
    bytes_at(state.listed + slot, 1)[0] = 0
    unlink(state.links, slot)
    return 0


def missed(context: int, key: int, _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    return int(call(state.missed, state.context, key, 0, 0))


def victim(context: int, slot_table: int, _second: int, _third: int) -> int:
    state = _state_at(context, 0)
    while True:
        slot = np.int64(call(state.victim, state.context, slot_table, 0, 0))
        if slot == NO_VICTIM:
            return int(oldest_unpinned(state.links, state.head, slot_table))
        if slot < 0 or slot >= state.head or not _has(state.persistent, slot):
            return int(slot)
        answer = np.int64(call(state.removed, state.context, slot, 0, 0))
        if answer < 0:
            return int(answer)
        _list(context, slot)


def asked(context: int, keys: int, count: int, now: int) -> int:
    state = _state_at(context, 0)
    return int(call(state.asked, state.context, keys, count, now))


def planned(context: int, blocks: int, units: int, _third: int) -> int:
    state = _state_at(context, 0)
    return int(call(state.planned, state.context, blocks, units, 0))
