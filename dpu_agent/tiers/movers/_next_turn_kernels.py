"""Predict each conversation's next turn from its think time, the pause between two prompts.

A request continues a conversation if it contains one of the last two blocks of that conversation's
previous prompt (the last block is often partial, so its key changes). Each request moves its
conversation to the next row of a ring, so the longest-silent one is overwritten first.

Hash buckets map keys to rows. A lookup checks the row's keys, so a stale bucket costs only a missed
prediction.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.records import Records, dtype_of

NO_ROW = -1
NEVER = (1 << 63) - 1
MAX_TURN = 8
"""All later turns share the statistics of this turn."""
SAME_TURN_NS = 1_000_000_000
"""A prompt repeated within this time is a retry, not a new turn."""
LEAD = 0.5
"""Prefetching starts after this fraction of the expected think time."""
LAPSE = 8.0
"""A conversation counts as ended after this many think times of silence."""
LEAST_CHANCE = 0.5
"""The lowest probability of a next turn that justifies prefetching."""
_OWN_WEIGHT = 0.5
_COMMON_WEIGHT = 1.0 / 64.0
_NO_KEY = 0


class Conversation:
    """A conversation's last request, and the prediction of its next one."""

    last_key: int
    key_before: int
    asked_ns: int
    due_ns: int  # this and the next become NEVER once handled
    lapses_ns: int
    think_ns: float  # 0 while unknown
    turn: int


class Common:
    """The figures of all conversations together."""

    requests: int
    think_ns: float
    next_due_ns: int


CONVERSATION = dtype_of(Conversation)
COMMON = dtype_of(Common)


class Conversations(NamedTuple):
    """The predictor's state."""

    rows: Records[Conversation]
    """A ring indexed by request number."""
    buckets: NDArray[np.int32]
    returned: NDArray[np.int64]
    """Shape (MAX_TURN + 1,): how often a turn was followed by another."""
    lapsed: NDArray[np.int64]
    """Same shape: how often a turn was the last one."""
    common: Records[Common]
    """Shape (1,)."""


def new_conversations(count: int) -> Conversations:
    """Return empty state for ``count`` conversations."""
    rows = np.zeros(count, CONVERSATION)
    rows["due_ns"] = rows["lapses_ns"] = NEVER
    common = np.zeros(1, COMMON)
    common["next_due_ns"] = NEVER
    returned, lapsed = np.zeros((2, MAX_TURN + 1), np.int64)
    return Conversations(rows, np.full(8 * count, NO_ROW, np.int32), returned, lapsed, common)


@kernel
def _bucket_of(known: Conversations, key: int) -> int:
    word = as_int(key)
    return int(((word >> 32) ^ word) & 0x7FFFFFFF) % len(known.buckets)


@kernel
def _find(known: Conversations, chain: NDArray[np.int64]) -> int:
    """Return the row of the conversation that a chain continues, or ``NO_ROW``."""
    for i in range(len(chain) - 1, -1, -1):
        row = as_int(known.buckets[_bucket_of(known, chain[i])])
        if row == NO_ROW:
            continue
        record = known.rows[row]
        if record.last_key == chain[i] or record.key_before == chain[i]:
            return int(row)
    return NO_ROW


@kernel
def _forget(known: Conversations, row: int) -> None:
    record = known.rows[row]
    record.last_key = record.key_before = _NO_KEY
    record.due_ns = record.lapses_ns = NEVER


@kernel
def _lapse(known: Conversations, row: int) -> None:
    """Count a conversation as ended."""
    record = known.rows[row]
    if record.lapses_ns != NEVER:
        record.lapses_ns = NEVER
        check(1 <= record.turn <= MAX_TURN)
        known.lapsed[record.turn] += 1


@kernel
def chance_of_more(known: Conversations, turn: int) -> float:
    """Return the probability that another turn follows this one; 0.5 without data."""
    returned, lapsed = float(known.returned[turn]), float(known.lapsed[turn])
    return (returned + 1.0) / (returned + lapsed + 2.0)


@kernel
def _learn_gap(known: Conversations, row: int, gap_ns: float) -> float:
    """Record the pause before a new turn; return the conversation's updated think time."""
    record, common = known.rows[row], known.common[0]
    check(1 <= record.turn <= MAX_TURN and gap_ns >= SAME_TURN_NS)
    known.returned[record.turn] += 1
    if record.lapses_ns == NEVER:
        # The conversation was counted as ended too early.
        known.lapsed[record.turn] = max(known.lapsed[record.turn] - 1, 0)
    if common.think_ns == 0.0:
        common.think_ns = gap_ns
    else:
        common.think_ns += _COMMON_WEIGHT * (gap_ns - common.think_ns)
    if record.think_ns == 0.0:
        return gap_ns
    return float(record.think_ns + _OWN_WEIGHT * (gap_ns - record.think_ns))


@kernel
def _expect(known: Conversations, row: int, now: int) -> None:
    """Set the conversation's expiry, and its prefetch time if another turn is likely."""
    record, common = known.rows[row], known.common[0]
    if common.think_ns == 0.0:
        return
    think = record.think_ns if record.think_ns > 0.0 else common.think_ns
    record.lapses_ns = now + as_int(LAPSE * max(think, common.think_ns))
    if record.think_ns > 0.0 and chance_of_more(known, record.turn) >= LEAST_CHANCE:
        record.due_ns = now + as_int(LEAD * think)
        common.next_due_ns = min(common.next_due_ns, record.due_ns)


@kernel
def note_request(known: Conversations, chain: NDArray[np.int64], now: int) -> tuple[int, int]:
    """Record a prompt; return its row, and its conversation's previous row or ``NO_ROW``. ``chain``
    has one int64 of each key and must not be empty."""
    check(len(chain) > 0)
    before = _find(known, chain)
    turn, think = 1, 0.0
    if before != NO_ROW:
        record = known.rows[before]
        turn, think = record.turn, record.think_ns
        gap = now - record.asked_ns
        if gap >= SAME_TURN_NS:
            think = _learn_gap(known, before, float(gap))
            turn = min(turn + 1, MAX_TURN)
        _forget(known, before)
    common = known.common[0]
    row = common.requests % len(known.rows)
    common.requests += 1
    if known.rows[row].last_key != _NO_KEY:
        _lapse(known, row)
    _forget(known, row)
    record = known.rows[row]
    record.last_key = chain[len(chain) - 1]
    record.key_before = chain[max(len(chain) - 2, 0)]
    record.asked_ns, record.turn, record.think_ns = now, turn, think
    known.buckets[_bucket_of(known, record.last_key)] = row
    known.buckets[_bucket_of(known, record.key_before)] = row
    _expect(known, row, now)
    return int(row), before


@kernel
def take_due(known: Conversations, now: int) -> int:
    """Return the row of a conversation that is due for prefetching (once), or ``NO_ROW``."""
    common = known.common[0]
    if common.next_due_ns > now:
        return NO_ROW
    found, soonest = NO_ROW, NEVER
    for row in range(len(known.rows)):
        record = known.rows[row]
        check(record.due_ns >= common.next_due_ns)  # no due conversation is slept through
        if record.lapses_ns <= now:
            _lapse(known, row)
        if found == NO_ROW and record.due_ns <= now:
            found = row
            record.due_ns = NEVER
        soonest = min(soonest, record.due_ns)
    common.next_due_ns = soonest
    return found
