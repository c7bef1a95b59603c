"""Simulated prefetching, with the agent's turn predictor, queue of guesses and rules.

Only the remembered prompts are modelled here. A guess's key is its block's number, and reads take
no time.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._index_kernels import KEY_WORDS
from dpu_agent.data.tiering._guess_queue_kernels import add_guesses, charge, queue_at, take_guess
from dpu_agent.tiers.movers import _rule_kernels as rules
from dpu_agent.tiers.movers._next_turn_kernels import (
    NEVER,
    NO_ROW,
    Conversations,
    note_request,
    take_due,
)
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import stack_words, words_at
from kvlane_tools.planning._hierarchy_kernels import highest_tier, prefetch_block, should_promote
from kvlane_tools.planning._tier_state_kernels import NONE, hierarchy_at, totals_at
from kvlane_tools.planning.accesses import Accesses

_positions, _may_prefetch = kernel(rules.prefetch_positions), kernel(rules.may_prefetch)

BOOK = np.dtype(
    [
        ("block_bytes", "i8"),
        ("most_open", "i8"),
        ("most_kept_keys", "i8"),
        ("kept_keys", "i8"),
        ("oldest_kept", "i8"),
        ("queue", "i8"),
        ("clock_ns", "i8"),
        ("opens_ns", "i8"),
    ]
)
"""``kept_keys`` and ``oldest_kept`` describe the remembered prompts, and ``queue`` is the
address of the guesses. ``opens_ns`` is when the rate allows the next prefetch, or ``NEVER``."""


class PrefetchState(NamedTuple):
    """The state of simulated prefetching."""

    known: Conversations
    prompts: NDArray[np.int64]
    """The number of each conversation's last request, or ``NONE``."""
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
    rows, heard = len(guesses.prompts), guesses.known.common[0].requests
    book["oldest_kept"] = max(book["oldest_kept"], heard - rows)
    while book["kept_keys"] > book["most_kept_keys"]:
        _forget(guesses, accesses, book["oldest_kept"] % rows)
        book["oldest_kept"] += 1


@kernel
def _guess(state: int, guesses: PrefetchState, chain: NDArray[np.int64], now: int) -> None:
    """Queue the blocks of a chain that are worth prefetching."""
    in_upper, in_lower = np.empty(len(chain), np.bool_), np.empty(len(chain), np.bool_)
    for position in range(len(chain)):
        tier = highest_tier(state, chain[position])
        in_upper[position], in_lower[position] = tier == 0, tier > 0
    positions = _positions(in_upper, in_lower)
    keys = np.zeros((len(positions), KEY_WORDS), np.int64)
    for row in range(len(positions)):
        keys[row, 0] = chain[positions[row]]
    add_guesses(guesses.book[0]["queue"], keys, now, False)


@kernel
def _may_follow(state: int, guesses: PrefetchState) -> bool:
    totals = totals_at(hierarchy_at(state, 0).totals, 0)
    settled = totals.prefetch_useful + totals.prefetch_wasted
    # Reads and demotions are instant here: no read is pending, a slot is spare, no host waits.
    return _may_prefetch(totals.prefetched - settled, guesses.book[0]["most_open"], 0, 1, False)


@kernel
def follow(state: int, guesses: PrefetchState) -> None:
    """Prefetch as many queued guesses as the rules and the rate allow now."""
    book, key = guesses.book[0], stack_words(KEY_WORDS)
    queue, now = queue_at(book["queue"], 0), book["clock_ns"]
    while _may_follow(state, guesses) and take_guess(book["queue"], key, now):
        found = highest_tier(state, key[0])
        if not should_promote(found == 0, found > 0):
            continue  # the block was promoted or dropped while it waited
        if prefetch_block(state, key[0], found, now):
            charge(book["queue"], book["block_bytes"])
        else:
            queue.skipped += 1
    waits_for_rate = queue.head < queue.tail and _may_follow(state, guesses)
    book["opens_ns"] = now + queue.opens_in_ns if waits_for_rate else NEVER
    totals_at(hierarchy_at(state, 0).totals, 0).prefetch_skipped = queue.skipped


@kernel
def advance(state: int, guesses: PrefetchState, accesses: Accesses, until_ns: int) -> None:
    """Advance the clock, handling each due event at its own time."""
    known, book = guesses.known, guesses.book[0]
    while True:
        soonest = min(known.common[0].next_due_ns, book["opens_ns"])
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
