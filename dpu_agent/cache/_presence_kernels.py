"""Finds the keys that were added to or removed from a group of stores since the last scan.

A scan rereads the changed slots under the store's lock, a few at a time. The data path never calls
this module.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._demotion_kernels import Victims, describe
from dpu_agent.cache._index_kernels import KEY_WORDS, IndexArrays, KeyWords, find, insert, remove
from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._slot_kernels import SlotState, SlotTable, state_of
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import copy_elements
from kvlane.kernels.native.records import Records, dtype_of, field

SLOTS_AT_ONCE = 256
"""Slots read under the lock at once. This takes less time than a command with as many keys."""
_PUBLISHED = int(SlotState.PUBLISHED)
NO_ROW = -1


class Row:
    """One key."""

    ALIGNED = True

    next: int = field("i4")  # the next row in its list
    source: int = field("u2")  # its namespace
    holders: int = field("u1")  # the stores that have it
    is_told: int = field("u1")  # it was reported as stored
    is_touched: int = field("u1")  # ``settle`` must check it


ROW = dtype_of(Row)


class Heads:
    """First rows of the lists of free and of touched rows, and their lengths."""

    free: int
    free_rows: int
    touched: int
    touched_rows: int


HEADS = dtype_of(Heads)


class SlotSnapshot(NamedTuple):
    """The contents of each slot of one store at the last scan."""

    generations: NDArray[np.uint32]
    """0 for a slot without a block."""
    rows: NDArray[np.int32]
    """The ``Presence`` row of each slot's key."""


class Presence(NamedTuple):
    """The keys of all stores; a row of the index for each."""

    by_key: IndexArrays
    rows: Records[Row]
    heads: Records[Heads]


class Changes(NamedTuple):
    """Keys to report as stored and as removed."""

    stored: KeyWords
    sources: NDArray[np.int64]
    """The namespace of each stored key."""
    removed: KeyWords


class _Found(NamedTuple):
    generations: NDArray[np.int64]
    sources: NDArray[np.int64]
    keys: KeyWords


@kernel
def _block_in(table: SlotTable, slot: int) -> int:
    """The generation of the block that is published in a slot, or 0."""
    return int(as_int(table[slot].generation)) if state_of(table, slot) == _PUBLISHED else 0


@kernel
def _read(arrays: StoreArrays, slots: NDArray[np.int64]) -> _Found:
    """Read the current contents of some slots under the store's lock."""
    generations = np.zeros(len(slots), np.int64)
    sources = np.zeros(len(slots), np.int64)
    keys = np.zeros((len(slots), KEY_WORDS), np.int64)
    enter(arrays.gate)
    for i in range(len(slots)):
        generations[i] = _block_in(arrays.table, slots[i])
        if generations[i] != 0:
            copy_elements(keys[i], arrays.by_key.keys[slots[i]])
            if len(arrays.sources) > 0:
                sources[i] = as_int(arrays.sources[slots[i]])
    leave(arrays.gate)
    return _Found(generations, sources, keys)


@kernel
def read_published(
    arrays: StoreArrays, slots: NDArray[np.int64]
) -> tuple[Victims, NDArray[np.int64]]:
    """Describe the blocks in some slots without a pin, and return their sources too."""
    filled, sources = np.empty(len(slots), np.int64), np.zeros(len(slots), np.int64)
    count = 0
    enter(arrays.gate)
    for slot in slots:
        if state_of(arrays.table, slot) == _PUBLISHED:
            filled[count] = slot
            if len(arrays.sources) > 0:
                sources[count] = as_int(arrays.sources[slot])
            count += 1
    blocks = describe(arrays, filled[:count])
    leave(arrays.gate)
    return blocks, sources[:count]


@kernel
def _touch(presence: Presence, row: int) -> None:
    record, heads = presence.rows[row], presence.heads[0]
    if record.is_touched == 0:
        record.is_touched = 1
        record.next = heads.touched
        heads.touched = row
        heads.touched_rows += 1
        check(heads.touched_rows + heads.free_rows <= len(presence.rows))


@kernel
def _row_for(presence: Presence, found: _Found, i: int) -> int:
    """Return the row of a key; add a row if the key is new."""
    row = find(presence.by_key, found.keys, i)
    if row < 0:
        heads = presence.heads[0]
        row = int(heads.free)
        check(row != NO_ROW and heads.free_rows > 0)
        check(presence.rows[row].holders == 0 and presence.rows[row].is_told == 0)
        heads.free = presence.rows[row].next
        heads.free_rows -= 1
        insert(presence.by_key, found.keys, i, row)
        presence.rows[row].source = found.sources[i]
    return row


@kernel
def look(
    arrays: StoreArrays, seen: SlotSnapshot, presence: Presence, changed: NDArray[np.int64]
) -> None:
    """Record what some slots have now. ``presence`` must have a free row for each."""
    found = _read(arrays, changed)
    for i in range(len(changed)):
        at = changed[i]
        if as_int(seen.generations[at]) != 0:
            row = int(seen.rows[at])
            check(presence.rows[row].holders > 0)
            presence.rows[row].holders -= 1
            _touch(presence, row)
        seen.generations[at] = found.generations[i]
        if found.generations[i] != 0:
            row = _row_for(presence, found, i)
            presence.rows[row].holders += 1
            _touch(presence, row)
            seen.rows[at] = row


@kernel
def settle(presence: Presence) -> Changes:
    """Return the changes since the last call, and free the rows of the removed keys."""
    heads = presence.heads[0]
    most = int(heads.touched_rows)
    stored, removed = np.empty((most, KEY_WORDS), np.int64), np.empty((most, KEY_WORDS), np.int64)
    sources = np.empty(most, np.int64)
    come, gone = 0, 0
    row = int(heads.touched)
    while row != NO_ROW:
        record = presence.rows[row]
        following = int(record.next)
        check(record.is_touched == 1)
        record.is_touched = 0
        if record.holders > 0:
            if record.is_told == 0:
                copy_elements(stored[come], presence.by_key.keys[row])
                sources[come] = as_int(record.source)
                record.is_told = 1
                come += 1
        else:
            if record.is_told != 0:
                copy_elements(removed[gone], presence.by_key.keys[row])
                record.is_told = 0
                gone += 1
            remove(presence.by_key, row)
            record.next = heads.free
            heads.free = row
            heads.free_rows += 1
        row = following
    heads.touched = NO_ROW
    heads.touched_rows = 0
    return Changes(stored[:come], sources[:come], removed[:gone])
