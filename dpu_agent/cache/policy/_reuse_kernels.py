"""The functions of the policy ``reuse`` that the store calls; see ``PolicyCalls``."""

from __future__ import annotations

from dpu_agent.cache._slot_kernels import Slot, is_pinned_at
from dpu_agent.cache.policy import _reuse_block_kernels as tables
from dpu_agent.cache.policy._list_kernels import newer_than, oldest
from dpu_agent.cache.policy._reuse_layout_kernels import (
    DEPARTED,
    MAX_CHAIN,
    MIN_GHOSTS,
    NONE,
    block_at,
    row_at,
    small_at,
    state_at,
)
from dpu_agent.cache.policy._reuse_rank_kernels import (
    consider,
    head_at,
    index_of,
    least,
    next_rank,
    staying_top,
)
from dpu_agent.cache.policy._reuse_request_kernels import ask
from dpu_agent.cache.policy.base import LEAVING, NO_VICTIM, NOT_WORTH_A_SLOT, STAYING
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import Address


@kernel
def _find_next(context: int, key: int) -> int:
    """Like ``find_block``, but first try the latest block and the next one of the chain."""
    state = state_at(context, 0)
    latest = as_int(state.latest)
    if latest >= 0 and block_at(state.blocks, latest).key == key:
        return int(latest)
    cursor = as_int(state.cursor)
    block = NONE
    if cursor < state.chain_count:
        block = as_int(small_at(state.chain, MAX_CHAIN)[cursor])
        state.cursor = cursor + 1
    if block < 0 or block_at(state.blocks, block).key != key:
        block = tables.find_block(context, key)
    state.before = latest
    state.latest = block
    return int(block)


@kernel
def _ask_for_one(context: int, key: int, now_ns: int) -> None:
    """Treat a single key as a request."""
    single = state_at(context, 0).single
    words_at(single, 1)[0] = key
    ask(context, single, 1, now_ns)


@kernel
def _awaited_block(context: int, key: int, now_ns: int) -> int:
    """Return a key's record with a row assigned. A key that no request named gets its own row."""
    state = state_at(context, 0)
    block = _find_next(context, key)
    if block >= 0:
        record = block_at(state.blocks, block)
        if record.awaited:
            row = row_at(state.rows, as_int(record.row))
            # The row may have been reused while it waited for its blocks.
            if row.request == record.asked and not row.is_free:
                return block
    _ask_for_one(context, key, now_ns)
    return _find_next(context, key)


@kernel
def _parent_of(context: int, block: int) -> int:
    """Return the previous block in the chain, or ``NONE`` if it is unknown."""
    state = state_at(context, 0)
    record = block_at(state.blocks, block)
    if not record.has_parent:
        return NONE
    before = as_int(state.before)
    if before >= 0 and block_at(state.blocks, before).key == record.parent_key:
        return int(before)
    return tables.find_block(context, as_int(record.parent_key))


@kernel
def _consider_row_of(context: int, block: int) -> None:
    record = block_at(state_at(context, 0).blocks, block)
    if record.slot >= 0:
        consider(context, as_int(record.row))


@kernel
def _adopt(context: int, block: int) -> None:
    """Link a new block to its parent, so that the parent is not evicted first."""
    state = state_at(context, 0)
    parent = _parent_of(context, block)
    block_at(state.blocks, block).parent = parent
    if parent >= 0:
        block_at(state.blocks, parent).children += 1
        _consider_row_of(context, parent)


@kernel
def _is_in_row(context: int, block: int, row: int) -> bool:
    if block < 0:
        return False
    record = block_at(state_at(context, 0).blocks, block)
    return bool(record.slot >= 0 and record.row == row)


@kernel
def _block_above(context: int, block: int) -> int:
    """Return the block under which a new one belongs in its row, or ``NONE`` for the top.

    A lower tier gets a chain in any order, and a row whose top has a child offers no victim.
    """
    state = state_at(context, 0)
    record = block_at(state.blocks, block)
    row = as_int(record.row)
    near = as_int(state.before)  # as a rule, a neighbour has come just before
    if near == block or not _is_in_row(context, near, row):
        near = as_int(row_at(state.rows, row).top)
    while near >= 0 and block_at(state.blocks, near).position <= record.position:
        near = as_int(block_at(state.blocks, near).above)
    above = near
    while near >= 0 and block_at(state.blocks, near).position > record.position:
        above = near
        near = as_int(block_at(state.blocks, near).below)
    return int(above)


def asked(context: int, keys: Address[int], count: int, now_ns: int) -> int:
    ask(context, keys, count, now_ns)
    return 0


def inserted(context: int, slot: int, key: int, now_ns: int) -> int:
    state = state_at(context, 0)
    block = _find_next(context, key)
    if block >= 0 and block_at(state.blocks, block).slot >= 0:
        # Two keys have the same fingerprint. Fingerprints are not negative, so this one is unique.
        key = -1 - slot
    block = _awaited_block(context, key, now_ns)
    tables.stop_awaiting(context, block)
    record = block_at(state.blocks, block)
    record.slot = slot
    record.unread = 0
    small_at(state.block_in, state.slots)[slot] = block
    state.resident += 1
    tables.attach(context, block, as_int(record.row), _block_above(context, block))
    _adopt(context, block)
    return 0


def touched(context: int, slot: int, now_ns: int, _third: int) -> int:
    state = state_at(context, 0)
    block = as_int(small_at(state.block_in, state.slots)[slot])
    record = block_at(state.blocks, block)
    if record.unread:
        record.unread = 0
        state.cursor += 1
        state.latest = block
    else:
        _ask_for_one(context, as_int(record.key), now_ns)
        record.unread = 0
    return 0


def removed(context: int, slot: int, _evicted: int, _third: int) -> int:
    state = state_at(context, 0)
    blocks = small_at(state.block_in, state.slots)
    block = as_int(blocks[slot])
    blocks[slot] = NONE
    state.resident -= 1
    record = block_at(state.blocks, block)
    row, parent = as_int(record.row), as_int(record.parent)
    record.parent = NONE
    if parent >= 0:
        # Do this before ``detach``: the parent is usually in the same row, which is checked once.
        block_at(state.blocks, parent).children -= 1
    tables.detach(context, block)
    record.slot = NONE
    if parent >= 0:
        if as_int(block_at(state.blocks, parent).row) != row:
            _consider_row_of(context, parent)
        tables.release(context, parent)
    tables.release(context, block)
    return 0


def moving(context: int, slot: int, what: int, _third: int) -> int:
    """Offer the parent of a leaving block, which keeps its place in its row in case it stays."""
    if what not in (LEAVING, STAYING):
        return 0
    state = state_at(context, 0)
    block = as_int(small_at(state.block_in, state.slots)[slot])
    record = block_at(state.blocks, block)
    parent = as_int(record.parent)
    if what == STAYING:
        if parent == DEPARTED:
            _adopt(context, block)
            _consider_row_of(context, block)
        return 0
    record.parent = DEPARTED
    if parent >= 0:
        block_at(state.blocks, parent).children -= 1
    _consider_row_of(context, block)
    if parent >= 0:
        _consider_row_of(context, parent)
        tables.release(context, parent)
    return 0


def missed(context: int, key: int, _second: int, _third: int) -> int:
    state = state_at(context, 0)
    state.missed += 1
    block = _find_next(context, key)
    if block >= 0 and block_at(state.blocks, block).refused:
        # Storing a refused block again without a MATCH counts as a new request.
        _ask_for_one(context, key, 0)
    block = _awaited_block(context, key, 0)
    if state.resident < state.capacity:
        return 0
    record = block_at(state.blocks, block)
    row = as_int(record.row)
    parent = _parent_of(context, block)
    refused = False
    if parent >= 0:
        before = block_at(state.blocks, parent)
        # A block whose parent was refused could never be part of a stored prefix.
        refused = bool(before.refused and before.asked == record.asked)
    if not refused:
        worst = least(context)
        # Never evict a block of the same request, or one that is worth as much.
        refused = worst >= 0 and (
            row_at(state.rows, worst).request == record.asked
            or index_of(context, worst) >= index_of(context, row)
        )
    record.refused = 1 if refused else 0
    return NOT_WORTH_A_SLOT if refused else 0


@kernel
def _any_unpinned(context: int, slot_table: Address[Slot]) -> int:
    """Return the next unpinned slot, round-robin. Used when all candidates are pinned."""
    state = state_at(context, 0)
    blocks = small_at(state.block_in, state.slots)
    slot = as_int(state.hand)
    for _ in range(state.slots):
        slot = slot + 1 if slot + 1 < state.slots else 0
        if blocks[slot] >= 0 and not is_pinned_at(slot_table, slot):
            state.hand = slot
            return int(slot)
    return NO_VICTIM


def victim(context: int, slot_table: Address[Slot], _second: int, _third: int) -> int:
    state = state_at(context, 0)
    rank = next_rank(context, 0)
    while rank != NONE:
        head = head_at(context, rank)
        row = oldest(state.candidate_links, head)
        while row != head:
            top = staying_top(context, row)
            slot = as_int(block_at(state.blocks, top).slot)
            if not is_pinned_at(slot_table, slot):
                return int(slot)
            row = newer_than(state.candidate_links, row)
        rank = next_rank(context, rank + 1)
    return _any_unpinned(context, slot_table)


def planned(context: int, blocks: int, _units: int, _third: int) -> int:
    state = state_at(context, 0)
    state.capacity, state.most_rows = blocks, 2 * blocks + MIN_GHOSTS
    return 0
