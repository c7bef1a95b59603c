"""The training data of the policy ``reuse``: the traits of past rows, and when each was reused.

A body's features are its turn, its conversation's pace, the chain's length and its new blocks. A
shared row's are how often it was shared, the pause before, and its length.

The records form a ring. In a large cache reuse can take longer than the ring lasts. Every second
record is then discarded, and new rows are sampled at half the previous rate.
"""

from __future__ import annotations

import math

import numpy as np

from dpu_agent.cache.policy._reuse_layout_kernels import (
    FEATURES,
    NONE,
    TAIL_STRATUM,
    VALUES,
    row_at,
    state_at,
)
from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import record_accessor

KEPT = 32_768
_SPAN_CAPACITIES = 4
"""A full ring should span this many times the capacity in missed blocks."""
_FIRST_FIT = 64
"""The least number of new records between two fits."""
_FITS = 12
"""The model is refitted when the new records amount to 1 / _FITS of the kept ones."""

HISTORY = record_type(i8="records logged stride skipped due")
"""``logged`` counts records since the start of the ring, ``due`` is the count at which the model is
to be fitted again."""
RECORD = record_type(f8="began_ms ended_ms", i8="missed traits")
"""``ended_ms`` is the time of reuse, minus the time at which the row was forgotten, or 0 if neither
has happened. ``missed`` is the policy's miss count when the row began."""
history_at = record_accessor(HISTORY)
record_at = record_accessor(RECORD)

NO_PAUSE = -1.0
_AT_ONCE_MS, _SOON_MS, _LATER_MS = 15_000.0, 60_000.0, 240_000.0
_MOST_OLD = 0.95
"""The largest weight of earlier pauses in the mean, since a conversation can change its pace."""
_OFTEN = 8
_SHARED_FEW, _SHARED_OFTEN = TAIL_STRATUM + 1, TAIL_STRATUM + 2


@kernel
def traits_of(stratum: int, first: int, second: int, third: int, fourth: int) -> int:
    """Pack a stratum and four features into one number, the *traits* of a row."""
    return (((stratum * VALUES + fourth) * VALUES + third) * VALUES + second) * VALUES + first


@kernel
def feature_in(traits: int, which: int) -> int:
    return (traits >> (4 * which)) & (VALUES - 1)


@kernel
def stratum_in(traits: int) -> int:
    return traits >> (4 * FEATURES)


@kernel
def first_kept(history: int) -> int:
    """Return the number of the oldest record in the ring."""
    return max(0, int(as_int(history_at(history, 0).logged)) - KEPT)


@kernel
def next_fit(logged: int) -> int:
    """Return the record count at which the next fit is due."""
    return logged + max(_FIRST_FIT, min(logged, KEPT) // _FITS)


@kernel
def _thin(context: int) -> None:
    """Discard every second record, and update the record numbers in the rows."""
    state = state_at(context, 0)
    history = history_at(state.history, 0)
    first = first_kept(state.history)
    # Copy the full ring, oldest record first.
    whole = np.empty((KEPT, 4), np.float64)
    for place in range(KEPT):
        record = record_at(history.records, (first + place) % KEPT)
        whole[place, 0] = record.began_ms
        whole[place, 1] = record.ended_ms
        whole[place, 2] = record.missed
        whole[place, 3] = record.traits
    for place in range(KEPT // 2):
        record = record_at(history.records, place)
        kept = whole[2 * place + 1]
        record.began_ms = kept[0]
        record.ended_ms = kept[1]
        record.missed = as_int(kept[2])
        record.traits = as_int(kept[3])
    for row in range(state.row_count):
        place = as_int(row_at(state.rows, row).logged) - first
        row_at(state.rows, row).logged = place >> 1 if place >= 0 and place & 1 else NONE
    history.logged = KEPT // 2
    history.stride *= 2
    history.due = next_fit(KEPT // 2)


@kernel
def _is_too_short(context: int) -> bool:
    state = state_at(context, 0)
    history = history_at(state.history, 0)
    if history.logged < KEPT:
        return False
    oldest = record_at(history.records, first_kept(state.history) % KEPT)
    span = as_int(state.missed) - as_int(oldest.missed)
    return bool(span < _SPAN_CAPACITIES * as_int(state.capacity))


@kernel
def log(context: int, traits: int) -> int:
    """Record a new row. Return the record's number, or ``NONE`` if sampling skips the row."""
    state = state_at(context, 0)
    history = history_at(state.history, 0)
    history.skipped += 1
    if history.skipped < history.stride:
        return NONE
    history.skipped = 0
    if _is_too_short(context):
        _thin(context)
    number = int(as_int(history.logged))
    record = record_at(history.records, number % KEPT)
    record.began_ms = state.clock_ms
    record.ended_ms = 0.0
    record.missed = state.missed
    record.traits = traits
    history.logged += 1
    return number


@kernel
def end(context: int, row: int, is_reused: bool) -> None:
    """Record that a row was reused or forgotten. Only the first such event counts."""
    state = state_at(context, 0)
    number = as_int(row_at(state.rows, row).logged)
    if number < 0 or number < first_kept(state.history):
        return
    record = record_at(history_at(state.history, 0).records, number % KEPT)
    if record.ended_ms == 0.0:
        record.ended_ms = state.clock_ms if is_reused else -state.clock_ms


@kernel
def is_fit_due(history: int) -> bool:
    """Return whether a fit is due; if so, schedule the next one."""
    state = history_at(history, 0)
    logged = as_int(state.logged)
    if logged < state.due:
        return False
    state.due = next_fit(logged)
    return True


@kernel
def _size_class(count: int) -> int:
    """Classify a count: exact up to 4, then one class for each factor of 1.5."""
    if count <= 4:
        return max(0, count)
    return min(int(4 + math.log(count / 4.0) / math.log(1.5)), VALUES - 1)


@kernel
def _pause_class(pause_ms: float) -> int:
    """Classify a pause: 0 for none, 1 below 250 ms, then one class for each doubling."""
    if pause_ms < 0.0:
        return 0
    if pause_ms < 250.0:
        return 1
    return min(2 + int(math.log(pause_ms / 250.0) / math.log(2.0)), VALUES - 2)


@kernel
def pace_of(turn: int, pause_ms: float, before_ms: float) -> float:
    """Update ``before_ms``, the geometric mean of a conversation's pauses, with a new pause."""
    if turn == 1:
        return pause_ms
    old = min(_MOST_OLD, (turn - 1.0) / turn)
    return math.exp((1.0 - old) * math.log(pause_ms + 1.0) + old * math.log(before_ms + 1.0))


@kernel
def _body_stratum(turn: int, pace_ms: float) -> int:
    if turn == 0:
        return 0
    if pace_ms < _SOON_MS:
        return 1 if pace_ms < _AT_ONCE_MS else 2
    return 3 if pace_ms < _LATER_MS else 4


@kernel
def body_traits(turn: int, pace_ms: float, chain_blocks: int, new_blocks: int) -> int:
    """Return the traits of a BODY row: the blocks that only this request has."""
    stratum, pace = _body_stratum(turn, pace_ms), _pause_class(pace_ms)
    size, new = _size_class(chain_blocks), _size_class(new_blocks)
    return int(traits_of(stratum, _size_class(turn), pace, size, new))


@kernel
def tail_traits(turn: int, chain_blocks: int, new_blocks: int) -> int:
    """Return the traits of a TAIL row: a request's last block, which may be partial."""
    size = _size_class(chain_blocks)
    return int(traits_of(TAIL_STRATUM, min(turn, 1), max(0, min(new_blocks, 3)), size, 0))


@kernel
def shared_traits(times: int, pause_ms: float, blocks: int) -> int:
    """Return the traits of a SHARED row: blocks that several requests have in common."""
    stratum = _SHARED_FEW if times < _OFTEN else _SHARED_OFTEN
    size = _size_class(blocks)
    return int(traits_of(stratum, _size_class(times), _pause_class(pause_ms), size, 0))
