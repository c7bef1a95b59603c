"""Ghosts: records of evicted keys, in a hash table of fixed size.

A ghost is a row with a key and a value. It is in its bucket's chain and in one list, ordered by
age. When its key is being written again, the ghost is *claimed*: it leaves its list and waits for
``take``. Aborted writes leave claims behind; the oldest claim is reused when no row is free.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache.policy._list_kernels import (
    append,
    append_all,
    new_links,
    newest,
    oldest,
    unlink,
)
from dpu_agent.cache.records import KernelState, record_type
from kvlane.errors import ConfigError
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import array_accessor, record_accessor, words_at

FIRST, SECOND, _CLAIMED, _FREE = 0, 1, 2, 3
_LISTS = 4
ABSENT = -1

_GHOSTS = record_type(i8="rows row_count buckets bucket_count links counts kept most_kept")
_ROW = record_type(i8="key value", i4="list next")
_CHAIN = np.dtype(np.int32)
"""The first row of a bucket's chain. Like ``next``, it holds row + 1, or 0 for no row."""
_ghosts_at = record_accessor(_GHOSTS)
_row_at = record_accessor(_ROW)
_chains_at = array_accessor(_CHAIN)
_MAX_ROWS = (1 << 31) - 1


class GhostMemory(KernelState):
    """Room for ``kept`` ghosts, and for claims of as many writes as there are slots."""

    def __init__(self, kept: int, capacity_blocks: int) -> None:
        # One spare row, because a policy may add a ghost before it removes one.
        count = self.row_count = kept + capacity_blocks + 1
        if count + _LISTS > _MAX_ROWS:
            raise ConfigError(
                f"the policy needs {count} ghosts, but the limit is {_MAX_ROWS}; use fewer slots"
            )
        super().__init__(
            _GHOSTS,
            rows=np.zeros(count, _ROW),
            row_count=count,
            buckets=np.zeros(2 * count, _CHAIN),
            bucket_count=2 * count,
            links=new_links(count, _LISTS),
            counts=np.zeros(_LISTS, np.int64),
            kept=kept,
            most_kept=kept,
        )
        append_all(self._parts["links"], count, _FREE)


@kernel
def _bucket_of(ghosts: int, key: int) -> int:
    """Choose the bucket by the upper 31 bits of the key, which are a hash."""
    return int(((key >> 31) * _ghosts_at(ghosts, 0).bucket_count) >> 31)


@kernel
def row_of(ghosts: int, key: int) -> int:
    """The row of a key's ghost, or ``ABSENT``."""
    state = _ghosts_at(ghosts, 0)
    chains = _chains_at(state.buckets, state.bucket_count)
    row = as_int(chains[_bucket_of(ghosts, key)]) - 1
    while row >= 0 and _row_at(state.rows, row).key != key:
        row = as_int(_row_at(state.rows, row).next) - 1
    return int(row)


@kernel
def _chain(ghosts: int, row: int, key: int) -> None:
    """Add a row to the hash table under a new key."""
    state = _ghosts_at(ghosts, 0)
    chains = _chains_at(state.buckets, state.bucket_count)
    bucket = _bucket_of(ghosts, key)
    record = _row_at(state.rows, row)
    record.key = key
    record.next = chains[bucket]
    chains[bucket] = row + 1


@kernel
def _unchain(ghosts: int, row: int) -> None:
    """Remove a row from the hash table."""
    state = _ghosts_at(ghosts, 0)
    chains = _chains_at(state.buckets, state.bucket_count)
    record = _row_at(state.rows, row)
    bucket = _bucket_of(ghosts, as_int(record.key))
    before = as_int(chains[bucket]) - 1
    if before == row:
        chains[bucket] = record.next
        return
    while _row_at(state.rows, before).next != row + 1:
        before = as_int(_row_at(state.rows, before).next) - 1
    _row_at(state.rows, before).next = record.next


@kernel
def _move(ghosts: int, row: int, target: int) -> None:
    """Make a row the newest of another list."""
    state = _ghosts_at(ghosts, 0)
    counts = words_at(state.counts, _LISTS)
    record = _row_at(state.rows, row)
    counts[record.list] -= 1
    counts[target] += 1
    record.list = target
    unlink(state.links, row)
    append(state.links, state.row_count + target, row)


@kernel
def _forget(ghosts: int, row: int) -> None:
    _unchain(ghosts, row)
    _move(ghosts, row, _FREE)


@kernel
def count_in(ghosts: int, which: int) -> int:
    return int(words_at(_ghosts_at(ghosts, 0).counts, _LISTS)[which])


@kernel
def forget_oldest(ghosts: int, which: int) -> None:
    """Remove the oldest ghost of a list, if there is one."""
    state = _ghosts_at(ghosts, 0)
    head = as_int(state.row_count) + which
    row = oldest(state.links, head)
    if row != head:
        _forget(ghosts, row)


@kernel
def remember(ghosts: int, which: int, key: int, value: int) -> int:
    """Make a key the newest ghost of a list and return its row. The caller bounds the lists."""
    state = _ghosts_at(ghosts, 0)
    row = row_of(ghosts, key)
    if row == ABSENT:
        free = as_int(state.row_count) + _FREE
        if newest(state.links, free) == free:
            forget_oldest(ghosts, _CLAIMED)
        row = newest(state.links, free)  # freed last, so it is still in the processor's cache
        _row_at(state.rows, row).list = _FREE
        _chain(ghosts, row, key)
    _row_at(state.rows, row).value = value
    _move(ghosts, row, which)
    return row


@kernel
def remember_bounded(ghosts: int, key: int, value: int) -> int:
    """Like ``remember`` in FIRST, which keeps its newest ``kept`` ghosts; ``ABSENT`` if none."""
    kept = _ghosts_at(ghosts, 0).kept
    if kept == 0:
        return ABSENT
    while count_in(ghosts, FIRST) >= kept:
        forget_oldest(ghosts, FIRST)
    return remember(ghosts, FIRST, key, value)


@kernel
def keep_ghosts(ghosts: int, count: int) -> int:
    """Set ``kept``, as far as the table has room, and return it."""
    state = _ghosts_at(ghosts, 0)
    state.kept = min(count, state.most_kept)
    return int(state.kept)


@kernel
def claim(ghosts: int, key: int) -> int:
    """Claim a key's ghost and return its former list; ``ABSENT`` if missing or already claimed."""
    row = row_of(ghosts, key)
    if row == ABSENT:
        return ABSENT
    which = int(_row_at(_ghosts_at(ghosts, 0).rows, row).list)
    if which == _CLAIMED:
        return ABSENT
    _move(ghosts, row, _CLAIMED)
    return which


@kernel
def take(ghosts: int, key: int) -> int:
    """Remove a key's ghost and return its value, or ``ABSENT``."""
    row = row_of(ghosts, key)
    if row == ABSENT:
        return ABSENT
    value = int(_row_at(_ghosts_at(ghosts, 0).rows, row).value)
    _forget(ghosts, row)
    return value
