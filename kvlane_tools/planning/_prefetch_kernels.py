"""Simulated prefetching, with the agent's turn predictor, token bucket and rules.

Only the queue of guesses and the remembered prompts are modelled here. Reads take no time.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.tiers.movers import _rule_kernels as rules
from dpu_agent.tiers.movers._next_turn_kernels import (
    NEVER,
    NO_ROW,
    Conversations,
    note_request,
    take_due,
)
from dpu_agent.tiers.movers._pacing_kernels import is_open, opens_in_ns, take
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane_tools.planning._hierarchy_kernels import highest_tier, prefetch_block, should_promote
from kvlane_tools.planning._tier_state_kernels import NONE, block_at, hierarchy_at, totals_at
from kvlane_tools.planning.accesses import Accesses

_positions, _is_stale = kernel(rules.prefetch_positions), kernel(rules.is_stale)
_may_prefetch = kernel(rules.may_prefetch)
WAITING = np.dtype([("block", "i8"), ("since_ns", "i8")])

BOOK = np.dtype(
    [
        ("block_bytes", "i8"),
        ("most_open", "i8"),
        ("most_kept_keys", "i8"),
        ("kept_keys", "i8"),
        ("oldest_kept", "i8"),
        ("first_waiting", "i8"),
        ("waiting", "i8"),
        ("clock_ns", "i8"),
        ("opens_ns", "i8"),
    ]
)
"""``kept_keys`` and ``oldest_kept`` describe the remembered prompts, ``first_waiting`` and
``waiting`` the queue. ``opens_ns`` is when the rate allows the next prefetch, or ``NEVER``."""


class PrefetchState(NamedTuple):
    """The state of simulated prefetching."""

    known: Conversations
    prompts: NDArray[np.int64]
    """The number of each conversation's last request, or ``NONE``."""
    waiting: NDArray[np.void]
    """Dtype WAITING: the queue of guesses, as a ring."""
    bucket: NDArray[np.void]
    book: NDArray[np.void]
    """Shape (1,), dtype BOOK."""


@kernel
def _chain_of(accesses: Accesses, request: int) -> NDArray[np.int64]:
    first = accesses.request_ends[request - 1] if request > 0 else 0
    chain: NDArray[np.int64] = accesses.blocks[first : accesses.request_ends[request]]
    return chain


@kernel
def _forget(guesses: PrefetchState, accesses: Accesses, row: int) -> None:
    """Forget a conversation's last prompt."""
    prompt = guesses.prompts[row]
    if prompt != NONE:
        guesses.book[0]["kept_keys"] -= len(_chain_of(accesses, prompt))
        guesses.prompts[row] = NONE


@kernel
def hear(state: int, guesses: PrefetchState, accesses: Accesses, request: int) -> None:
    """Report a request to the turn predictor and remember its prompt."""
    chain = _chain_of(accesses, request)
    if len(chain) == 0:
        return
    hierarchy, book = hierarchy_at(state, 0), guesses.book[0]
    keys = words_at(hierarchy.keys, hierarchy.block_count)[chain]
    row, before = note_request(guesses.known, keys, book["clock_ns"])
    if before != NO_ROW:
        _forget(guesses, accesses, before)
    _forget(guesses, accesses, row)
    guesses.prompts[row] = request
    book["kept_keys"] += len(chain)
    # Rows form a ring in request order, so the oldest prompts are adjacent.
    rows, heard = len(guesses.prompts), guesses.known.common[0]["requests"]
    book["oldest_kept"] = max(book["oldest_kept"], heard - rows)
    while book["kept_keys"] > book["most_kept_keys"]:
        _forget(guesses, accesses, book["oldest_kept"] % rows)
        book["oldest_kept"] += 1


@kernel
def _guess(state: int, guesses: PrefetchState, chain: NDArray[np.int64], now: int) -> None:
    """Queue the blocks of a chain that are worth prefetching."""
    hierarchy, book, ring = hierarchy_at(state, 0), guesses.book[0], len(guesses.waiting)
    in_upper, in_lower = np.empty(len(chain), np.bool_), np.empty(len(chain), np.bool_)
    for position in range(len(chain)):
        tier = highest_tier(state, chain[position])
        in_upper[position], in_lower[position] = tier == 0, tier > 0
    for position in _positions(in_upper, in_lower):
        block = chain[position]
        if book["waiting"] == ring:
            totals_at(hierarchy.totals, 0).prefetch_skipped += 1
            continue
        record = block_at(hierarchy.blocks, block)
        if record.awaits != 0:
            continue
        entry = guesses.waiting[(book["first_waiting"] + book["waiting"]) % ring]
        entry["block"], entry["since_ns"] = block, now
        book["waiting"] += 1
        record.awaits = 1


@kernel
def _may_follow(state: int, guesses: PrefetchState) -> bool:
    totals = totals_at(hierarchy_at(state, 0).totals, 0)
    settled = totals.prefetch_useful + totals.prefetch_wasted
    # Reads and demotions are instant here: no read is pending, a slot is spare, no host waits.
    return _may_prefetch(totals.prefetched - settled, guesses.book[0]["most_open"], 0, 1, False)


@kernel
def _follow_oldest(state: int, guesses: PrefetchState, now: int) -> None:
    """Prefetch the oldest guess, or skip it."""
    hierarchy, book = hierarchy_at(state, 0), guesses.book[0]
    entry = guesses.waiting[book["first_waiting"]]
    block, waited_ns = entry["block"], now - entry["since_ns"]
    book["first_waiting"] = (book["first_waiting"] + 1) % len(guesses.waiting)
    book["waiting"] -= 1
    block_at(hierarchy.blocks, block).awaits = 0
    if _is_stale(waited_ns):
        totals_at(hierarchy.totals, 0).prefetch_skipped += 1
        return
    found = highest_tier(state, block)
    if not should_promote(found == 0, found > 0):
        # The block was promoted or dropped while it waited.
        return
    if prefetch_block(state, block, found, now):
        take(guesses.bucket, book["block_bytes"])
    else:
        totals_at(hierarchy.totals, 0).prefetch_skipped += 1


@kernel
def follow(state: int, guesses: PrefetchState) -> None:
    """Prefetch as many queued guesses as the rules and the rate allow now."""
    book = guesses.book[0]
    now = book["clock_ns"]
    book["opens_ns"] = NEVER
    while book["waiting"] > 0 and _may_follow(state, guesses):
        if not is_open(guesses.bucket, now):
            book["opens_ns"] = now + opens_in_ns(guesses.bucket)
            return
        _follow_oldest(state, guesses, now)


@kernel
def advance(state: int, guesses: PrefetchState, accesses: Accesses, until_ns: int) -> None:
    """Advance the clock, handling each due event at its own time."""
    known, book = guesses.known, guesses.book[0]
    while True:
        soonest = min(known.common[0]["next_due_ns"], book["opens_ns"])
        if soonest > until_ns:
            break
        book["clock_ns"] = max(book["clock_ns"], soonest)
        row = take_due(known, book["clock_ns"])
        while row != NO_ROW:
            if guesses.prompts[row] != NONE:
                chain = _chain_of(accesses, guesses.prompts[row])
                _guess(state, guesses, chain, book["clock_ns"])
            row = take_due(known, book["clock_ns"])
        follow(state, guesses)
    book["clock_ns"] = max(book["clock_ns"], until_ns)
