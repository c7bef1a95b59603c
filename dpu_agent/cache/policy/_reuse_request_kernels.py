"""Splits a request's chain into rows, for the policy ``reuse``.

A request continues the row whose tip is deepest in its chain. Blocks from other rows (their
*sources*) form SHARED rows, the last block a TAIL, and the rest a BODY. Blocks that stay behind in
the continued row are its *remnant*.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy import _reuse_block_kernels as tables
from dpu_agent.cache.policy import _reuse_history_kernels as history
from dpu_agent.cache.policy._reuse_layout_kernels import (
    BODY,
    FEATURES,
    GROUPS,
    MAX_CHAIN,
    NONE,
    SHARED,
    TAIL,
    VALUES,
    block_at,
    reals_at,
    row_at,
    small_at,
    state_at,
)
from dpu_agent.cache.policy._reuse_model_kernels import fit, risk_of
from dpu_agent.cache.policy._reuse_rank_kernels import find_indices, level_of, rank_lists
from kvlane.kernels.jit import as_int, kernel, shared_kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import Address

_TICK_MS = 1.0
"""The least advance of the clock for each request, so that traces without times have ages."""
_NS_PER_MS = 1e6
_REMNANT_LEVELS = 8
_AHEAD = 8
"""Buckets are loaded into the CPU cache this many keys ahead of the look-up."""

Chain = NDArray[np.int32]
"""The blocks of a request in order."""


@shared_kernel
def learn(context: int) -> None:
    """Fit the model to the history, and rank the rows by it."""
    fit(context)
    find_indices(context)
    rank_lists(context)


@kernel
def _advance(context: int, now_ns: int) -> None:
    state = state_at(context, 0)
    state.clock_ms = max(now_ns / _NS_PER_MS, state.clock_ms + _TICK_MS)
    state.request += 1
    if history.is_fit_due(state.history):
        learn(context)
    tables.grow_older(context)


@kernel
def _recognise(context: int, keys: Address[int], count: int) -> Chain:
    """Find or create the record of each key. The chain ends before the first repeated key."""
    state = state_at(context, 0)
    wanted = words_at(keys, min(count, MAX_CHAIN))
    chain: Chain = small_at(state.chain, MAX_CHAIN)
    state.cursor = state.chain_count = 0
    for i in range(len(wanted)):
        if i + _AHEAD < len(wanted):
            tables.fetch_bucket(context, wanted[i + _AHEAD])
        if i + _AHEAD // 2 < len(wanted):
            tables.fetch_block(context, wanted[i + _AHEAD // 2])
        block = tables.block_of(context, wanted[i])
        record = block_at(state.blocks, block)
        if record.asked == state.request:
            return chain[:i]
        record.asked = state.request
        record.source = NONE
        record.refused = 0
        record.has_parent = 1 if i > 0 else 0
        record.parent_key = wanted[i - 1] if i > 0 else 0
        record.unread = 1 if record.slot >= 0 else 0
        if record.slot < 0:
            tables.await_block(context, block)
        chain[i] = block
        state.chain_count = i + 1
    return chain[: len(wanted)]


@kernel
def _find_continued(context: int, chain: Chain) -> int:
    """Return the body whose tip is deepest in the chain, or ``NONE``. Shared rows whose tip is in
    the chain become the source of their blocks, and tails are recorded as reused."""
    state = state_at(context, 0)
    continued, i = NONE, len(chain) - 1
    while i >= 0:
        row = as_int(block_at(state.blocks, chain[i]).tip_of)
        if row >= 0:
            record = row_at(state.rows, row)
            kind = as_int(record.kind)
            if kind == TAIL:
                tables.retire(context, row)
            elif kind == SHARED:
                first = min(i, as_int(record.start))
                for place in range(first, i + 1):
                    block_at(state.blocks, chain[place]).source = row
                i = first
            elif continued == NONE:
                continued = row
        i -= 1
    return int(continued)


@kernel
def _find_branch(context: int, chain: Chain, continued: int) -> int:
    """Return the position of the chain's last anchor of a ghost, or ``NONE``. Record the rows that
    are anchored in the chain as reused."""
    state = state_at(context, 0)
    found = NONE
    for i in range(len(chain)):
        block = block_at(state.blocks, chain[i])
        row = as_int(block.anchor_of)
        if row >= 0 and row != continued:
            history.end(context, row, True)
            if block.slot < 0 and block.source < 0:
                found = i
    return found


@kernel
def _find_sources(context: int, chain: Chain, continued: int) -> int:
    """Set the source of resident blocks of other rows. Return the length of the known prefix."""
    state = state_at(context, 0)
    known = 0
    for i in range(len(chain)):
        block = block_at(state.blocks, chain[i])
        is_resident = block.slot >= 0
        if is_resident and block.source < 0 and i < len(chain) - 1:
            owner = as_int(block.row)
            if owner != continued and row_at(state.rows, owner).kind != TAIL:
                block.source = owner
        if is_resident or block.source >= 0:
            known = i + 1
    return known


@kernel
def _begin(context: int, row: int, kind: int, turn: int, start: int, end_at: int) -> None:
    record = row_at(state_at(context, 0).rows, row)
    record.kind = kind
    record.turn = turn
    record.start = start
    record.end = end_at


@kernel
def _estimate(context: int, row: int, traits: int) -> None:
    """Set a row's stratum and hazard level, and record the row for the next fit."""
    state = state_at(context, 0)
    record = row_at(state.rows, row)
    record.stratum = history.stratum_in(traits)
    record.level = level_of(risk_of(reals_at(state.effects, GROUPS * FEATURES * VALUES), traits))
    record.logged = history.log(context, traits)


@kernel
def _take_over(context: int, block: int, row: int) -> None:
    """Move a block to a new row. An awaited block joins the row when it is stored."""
    record = block_at(state_at(context, 0).blocks, block)
    if record.slot >= 0:
        tables.detach(context, block)
        tables.attach(context, block, row, NONE)
    else:
        record.row = row


@kernel
def _share(context: int, chain: Chain, first: int, continued: int) -> int:
    """Make a SHARED row of the run of blocks with one source. Return the position after it."""
    state = state_at(context, 0)
    source = as_int(block_at(state.blocks, chain[first]).source)
    after, covers_tip = first, False
    while after < len(chain) and as_int(block_at(state.blocks, chain[after]).source) == source:
        covers_tip = covers_tip or as_int(block_at(state.blocks, chain[after]).tip_of) == source
        after += 1
    before = row_at(state.rows, source)
    times = as_int(before.turn) + 1 if before.kind == SHARED else 1
    traits = history.shared_traits(times, state.clock_ms - before.time_ms, after - first)
    if covers_tip and source != continued:
        tables.retire(context, source)
    row = tables.new_row(context)
    _begin(context, row, SHARED, times, first, after - 1)
    _estimate(context, row, traits)
    tables.set_tip(context, chain[after - 1], row)
    for place in range(first, after):
        _take_over(context, chain[place], row)
    return after


@kernel
def _anchor(context: int, chain: Chain, row: int) -> None:
    """Make the middle block of a body its anchor."""
    state = state_at(context, 0)
    record = row_at(state.rows, row)
    place = (as_int(record.start) + as_int(record.end)) // 2
    while as_int(block_at(state.blocks, chain[place]).source) >= 0:
        place += 1
    tables.set_anchor(context, chain[place], row)


@shared_kernel
def ask(context: int, keys: Address[int], count: int, now_ns: int) -> None:
    """Process a request's chain, before any of its blocks is read or stored."""
    _advance(context, now_ns)
    chain = _recognise(context, keys, count)
    if len(chain) > 0:
        _place(context, chain)
    for i in range(len(chain)):
        block_at(state_at(context, 0).blocks, chain[i]).position = i


@kernel
def _place(context: int, chain: Chain) -> None:
    """Give every block of a request its row."""
    state = state_at(context, 0)
    continued = _find_continued(context, chain)
    branch = _find_branch(context, chain, continued)
    covered = 0
    if continued >= 0:
        covered = as_int(row_at(state.rows, continued).end) + 1
    elif branch >= 0:
        continued = as_int(block_at(state.blocks, chain[branch]).anchor_of)
        covered = branch
    known = min(max(_find_sources(context, chain, continued), covered), len(chain))
    turn, pace_ms = 0, history.NO_PAUSE
    if continued >= 0:
        before = row_at(state.rows, continued)
        turn = as_int(before.turn) + 1
        pace_ms = history.pace_of(turn, state.clock_ms - before.time_ms, before.pace_ms)
        tables.retire(context, continued)
    _begin_rows(context, chain, continued, turn, pace_ms, known)
    if continued >= 0 and not row_at(state.rows, continued).is_free:
        _abandon(context, continued)


@kernel
def _abandon(context: int, row: int) -> None:
    """Lower the hazard of a continued row's remnant, which is unlikely to be reused."""
    record = row_at(state_at(context, 0).rows, row)
    if not record.is_live and record.blocks > 0:
        tables.lower_level(context, row, _REMNANT_LEVELS)


@kernel
def _begin_rows(
    context: int, chain: Chain, continued: int, turn: int, pace_ms: float, known: int
) -> None:
    """Create the rows of a request, from the start of its chain."""
    state = state_at(context, 0)
    length = len(chain)
    body, i = NONE, 0
    while i < length:
        if as_int(block_at(state.blocks, chain[i]).source) >= 0:
            i = _share(context, chain, i, continued)
            continue
        if i == length - 1 and length > 1:
            row = tables.new_row(context)
            _begin(context, row, TAIL, turn, i, i)
            _estimate(context, row, history.tail_traits(turn, length, length - known))
            tables.set_tip(context, chain[i], row)
        else:
            if body == NONE:
                body = tables.new_row(context)
                _begin(context, body, BODY, turn, i, i)
                row_at(state.rows, body).pace_ms = pace_ms
                _estimate(context, body, history.body_traits(turn, pace_ms, length, length - known))
            row = body
            row_at(state.rows, body).end = i
        _take_over(context, chain[i], row)
        i += 1
    if body >= 0:
        end_at = as_int(row_at(state.rows, body).end)
        tables.set_tip(context, chain[end_at], body)
        _anchor(context, chain, body)
