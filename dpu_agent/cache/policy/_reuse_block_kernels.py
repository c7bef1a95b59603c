"""The tables of the policy ``reuse``: block records by key, and the rows that group them.

A block record lives while it is resident, is a row's tip or anchor, has a resident child, or is
awaited. Beyond ``MAX_AWAITED`` the oldest awaited block is forgotten.

A row with resident blocks is in the list of its age bin, ordered by time. A live row without blocks
is a ghost. When no row is unused, the oldest ghost is reused.
"""

from __future__ import annotations

from dpu_agent.cache.policy._list_kernels import append, newest, oldest, unlink
from dpu_agent.cache.policy._reuse_history_kernels import end
from dpu_agent.cache.policy._reuse_layout_kernels import (
    AWAITED,
    BINS,
    BLOCK,
    EDGES_MS,
    GHOSTS,
    IDLE,
    MAX_AWAITED,
    NONE,
    UNUSED,
    bin_of,
    block_at,
    row_at,
    small_at,
    state_at,
)
from dpu_agent.cache.policy._reuse_rank_kernels import consider, strike
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.atomics import prefetch

_BLOCK_BYTES = int(BLOCK.itemsize)
NO_KEY = -(1 << 63)
"""The key of an unused record."""


@kernel
def _home_of(key: int, bucket_count: int) -> int:
    """The bucket where the search for a key begins; its upper 31 bits are a hash."""
    return (((key >> 31) & 0x7FFFFFFF) * bucket_count) >> 31


@kernel
def _bucket_of(context: int, key: int) -> int:
    """The bucket that leads to a key's block, or the empty one where the search ends."""
    state = state_at(context, 0)
    count = as_int(state.bucket_count)
    buckets = small_at(state.buckets, count)
    bucket = _home_of(key, count)
    while True:
        block = as_int(buckets[bucket]) - 1
        if block < 0 or as_int(block_at(state.blocks, block).key) == key:
            return int(bucket)
        bucket = bucket + 1 if bucket + 1 < count else 0


@kernel
def fetch_bucket(context: int, key: int) -> None:
    """Load a key's bucket into the CPU cache."""
    state = state_at(context, 0)
    prefetch(state.buckets + 4 * _home_of(key, as_int(state.bucket_count)))


@kernel
def fetch_block(context: int, key: int) -> None:
    """Load a key's record into the CPU cache. Call ``fetch_bucket`` some time before."""
    state = state_at(context, 0)
    count = as_int(state.bucket_count)
    block = as_int(small_at(state.buckets, count)[_home_of(key, count)]) - 1
    if block >= 0:
        prefetch(state.blocks + _BLOCK_BYTES * block)


@kernel
def fetch_next(context: int, block: int) -> None:
    """Load the memory that evicting this block and the next one needs into the CPU cache."""
    state = state_at(context, 0)
    record = block_at(state.blocks, block)
    fetch_bucket(context, as_int(record.key))
    if record.below >= 0:
        prefetch(state.blocks + _BLOCK_BYTES * as_int(record.below))


@kernel
def find_block(context: int, key: int) -> int:
    """The block of a key, or ``NONE``."""
    state = state_at(context, 0)
    return int(as_int(small_at(state.buckets, state.bucket_count)[_bucket_of(context, key)]) - 1)


@kernel
def _close_gap(context: int, hole: int) -> None:
    """Empty a bucket, and shift back the entries that the gap would make unreachable."""
    state = state_at(context, 0)
    count = as_int(state.bucket_count)
    buckets = small_at(state.buckets, count)
    bucket = hole
    while True:
        bucket = bucket + 1 if bucket + 1 < count else 0
        block = as_int(buckets[bucket]) - 1
        if block < 0:
            break
        home = _home_of(as_int(block_at(state.blocks, block).key), count)
        # Move the entry into the hole, unless its probe sequence starts after the hole.
        if (bucket - home) % count >= (bucket - hole) % count:
            buckets[hole] = block + 1
            hole = bucket
    buckets[hole] = 0


@kernel
def release(context: int, block: int) -> None:
    """Free a block's record if nothing refers to it any more."""
    state = state_at(context, 0)
    record = block_at(state.blocks, block)
    if record.slot >= 0 or record.awaited or record.children > 0:
        return
    if record.tip_of >= 0 or record.anchor_of >= 0:
        return
    _close_gap(context, _bucket_of(context, as_int(record.key)))
    # Clear the key, so that a stale reference to this record no longer matches.
    record.key = NO_KEY
    append(state.block_links, state.block_count + IDLE, block)


@kernel
def stop_awaiting(context: int, block: int) -> None:
    """Remove a block from the awaited list. The caller must use or release the record."""
    state = state_at(context, 0)
    record = block_at(state.blocks, block)
    if record.awaited:
        record.awaited = 0
        unlink(state.block_links, block)
        state.awaited -= 1


@kernel
def _give_up_oldest(context: int) -> None:
    state = state_at(context, 0)
    block = oldest(state.block_links, state.block_count + AWAITED)
    stop_awaiting(context, block)
    release(context, block)


@kernel
def await_block(context: int, block: int) -> None:
    """Make a block the newest of the blocks that are expected to be stored."""
    state = state_at(context, 0)
    stop_awaiting(context, block)
    append(state.block_links, state.block_count + AWAITED, block)
    block_at(state.blocks, block).awaited = 1
    state.awaited += 1
    if state.awaited > MAX_AWAITED:
        _give_up_oldest(context)


@kernel
def block_of(context: int, key: int) -> int:
    """Find or create a key's record. The caller must add a reference to a new record."""
    state = state_at(context, 0)
    buckets = small_at(state.buckets, state.bucket_count)
    bucket = _bucket_of(context, key)
    known = as_int(buckets[bucket]) - 1
    if known >= 0:
        return int(known)
    # The table is sized so that an idle record always exists. The newest is likely still cached.
    block = newest(state.block_links, state.block_count + IDLE)
    unlink(state.block_links, block)
    buckets[bucket] = block + 1
    record = block_at(state.blocks, block)
    record.key = key
    record.asked = 0
    record.slot = NONE
    record.row = NONE
    record.tip_of = NONE
    record.anchor_of = NONE
    record.parent = NONE
    record.children = 0
    record.awaited = 0
    record.has_parent = 0
    return int(block)


@kernel
def _move(context: int, row: int, target: int) -> None:
    """Make a row the newest of another list by age."""
    state = state_at(context, 0)
    unlink(state.age_links, row)
    append(state.age_links, state.row_count + target, row)


@kernel
def _give_back(context: int, row: int) -> None:
    state = state_at(context, 0)
    record = row_at(state.rows, row)
    state.used_rows -= 1 - record.is_free
    record.is_free = 1
    _move(context, row, UNUSED)


@kernel
def set_tip(context: int, block: int, row: int) -> None:
    """Make a block the tip of a row, and of no other."""
    state = state_at(context, 0)
    record = block_at(state.blocks, block)
    other = as_int(record.tip_of)
    if other >= 0:
        row_at(state.rows, other).tip = NONE
    record.tip_of = row
    row_at(state.rows, row).tip = block


@kernel
def set_anchor(context: int, block: int, row: int) -> None:
    """Make a block the anchor of a row, and of no other."""
    state = state_at(context, 0)
    record = block_at(state.blocks, block)
    other = as_int(record.anchor_of)
    if other >= 0:
        row_at(state.rows, other).anchor = NONE
    record.anchor_of = row
    row_at(state.rows, row).anchor = block


@kernel
def _clear_tip_and_anchor(context: int, row: int) -> None:
    state = state_at(context, 0)
    record = row_at(state.rows, row)
    tip, anchor = as_int(record.tip), as_int(record.anchor)
    record.tip = NONE
    record.anchor = NONE
    if tip >= 0:
        block_at(state.blocks, tip).tip_of = NONE
    if anchor >= 0:
        block_at(state.blocks, anchor).anchor_of = NONE
        release(context, anchor)
    if tip >= 0 and tip != anchor:
        release(context, tip)


@kernel
def retire(context: int, row: int) -> None:
    """Record a row as reused and clear its tip and anchor. Free the row if it has no blocks."""
    state = state_at(context, 0)
    end(context, row, True)
    _clear_tip_and_anchor(context, row)
    record = row_at(state.rows, row)
    record.is_live = 0
    if record.blocks == 0:
        _give_back(context, row)


@kernel
def new_row(context: int) -> int:
    """Allocate a live row without blocks."""
    state = state_at(context, 0)
    unused = as_int(state.row_count) + UNUSED
    ghost = oldest(state.age_links, state.row_count + GHOSTS)
    if state.used_rows >= min(state.most_rows, state.row_count) and ghost < state.row_count:
        end(context, ghost, False)
        _clear_tip_and_anchor(context, ghost)
        _give_back(context, ghost)
    state.used_rows += 1
    row = newest(state.age_links, unused)
    _move(context, row, GHOSTS)
    record = row_at(state.rows, row)
    record.time_ms = state.clock_ms
    record.pace_ms = 0.0
    record.request = state.request
    record.logged = NONE
    record.top = NONE
    record.blocks = 0
    record.bin = 0
    record.tip = NONE
    record.anchor = NONE
    record.is_candidate = 0
    record.is_live = 1
    record.is_free = 0
    return row


@kernel
def attach(context: int, block: int, row: int, above: int) -> None:
    """Put a resident block that is in no row into ``row``: under ``above``, or on top."""
    state = state_at(context, 0)
    record, owner = block_at(state.blocks, block), row_at(state.rows, row)
    if owner.blocks == 0:
        owner.bin = bin_of(state.clock_ms - owner.time_ms)
        _move(context, row, as_int(owner.bin))
    if above >= 0:
        below = as_int(block_at(state.blocks, above).below)
        block_at(state.blocks, above).below = block
    else:
        below = as_int(owner.top)
        owner.top = block
    record.row = row
    record.below = below
    record.above = above
    if below >= 0:
        block_at(state.blocks, below).above = block
    owner.blocks += 1
    consider(context, row)


@kernel
def detach(context: int, block: int) -> None:
    """Take a resident block out of its row."""
    state = state_at(context, 0)
    record = block_at(state.blocks, block)
    row = as_int(record.row)
    owner = row_at(state.rows, row)
    above, below = as_int(record.above), as_int(record.below)
    if below >= 0:
        block_at(state.blocks, below).above = above
        fetch_next(context, below)
    if above >= 0:
        block_at(state.blocks, above).below = below
    else:
        owner.top = below
    owner.blocks -= 1
    consider(context, row)
    if owner.blocks > 0:
        return
    if owner.is_live:
        _move(context, row, GHOSTS)
    else:
        _give_back(context, row)


@kernel
def lower_level(context: int, row: int, levels: int) -> None:
    record = row_at(state_at(context, 0).rows, row)
    strike(context, row)
    record.level = max(0, as_int(record.level) - levels)
    consider(context, row)


@kernel
def grow_older(context: int) -> None:
    """Move the rows that have outgrown their bins."""
    state = state_at(context, 0)
    for which in range(BINS - 1):
        head = as_int(state.row_count) + which
        row = oldest(state.age_links, head)
        latest_ms = state.clock_ms - EDGES_MS[which + 1]
        while row != head and row_at(state.rows, row).time_ms <= latest_ms:
            strike(context, row)
            row_at(state.rows, row).bin = which + 1
            _move(context, row, which + 1)
            consider(context, row)
            row = oldest(state.age_links, head)
