"""LFU with time decay: a read counts half after each half-life.

All scores shrink alike, so their order changes only by reads: a score is kept as its logarithm to
base 2 plus the half-lives since time 0, which then stays as it is (forward decay, Cormode et al.,
ICDE 2009).
"""

from __future__ import annotations

import math

from dpu_agent.cache._slot_kernels import Slot
from dpu_agent.cache.policy._heap_kernels import change, discard, least_unpinned, major_of, push
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import record_accessor
from kvlane.kernels.native.records import Address

STATE = record_type(i8="heap clock half_life_ns")
_state_at = record_accessor(STATE)
_UNITS = 1 << 20
"""Score units in one half-life. Scores are integers, so that ties are exact."""


@kernel
def _one_read(context: int, now: int) -> int:
    """The score of a block that was read once, now."""
    return int(now / _state_at(context, 0).half_life_ns * _UNITS)


@kernel
def _sum_of(score: int, other: int) -> int:
    """Add two scores, which are logarithms."""
    larger = max(score, other)
    apart = abs(score - other) / _UNITS
    return larger + int(math.log2(1.0 + 2.0**-apart) * _UNITS)


def inserted(context: int, slot: int, _key: int, now: int) -> int:
    state = _state_at(context, 0)
    state.clock += 1
    push(state.heap, slot, _one_read(context, now), state.clock)
    return 0


def touched(context: int, slot: int, now: int, _unused: int) -> int:
    state = _state_at(context, 0)
    state.clock += 1
    score = _sum_of(major_of(state.heap, slot), _one_read(context, now))
    change(state.heap, slot, score, state.clock)
    return 0


def removed(context: int, slot: int, _evicted: int, _unused: int) -> int:
    discard(_state_at(context, 0).heap, slot)
    return 0


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    return least_unpinned(_state_at(context, 0).heap, slot_table)
