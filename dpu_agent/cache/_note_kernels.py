"""The table of chain notes: a ring with the newest values, each under a key's identity.

Notes are numbered from 1. Each bucket has the number of its newest note, and each note that of the
one before. A search ends at a number that the ring has overwritten, so nothing is ever unlinked,
and a new key costs one miss of the processor's cache.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache.records import KernelState
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.atomics import prefetch
from kvlane.kernels.native.rawmem import accessor, words_at
from kvlane.kernels.native.records import Address, dtype_of

MAX_NOTES = 131_072
"""Enough for the longest ordered prompt on eight ranks."""
ABSENT = -1
_NOTES_PER_SLOT = 4
_BUCKETS_PER_ROW = 2
_WORD_BYTES = 8


class Note:
    """One row of the ring."""

    name: int
    value: int
    older: int  # the number of the note before it in its bucket, or 0


class Notes:
    """The ring and its buckets."""

    rows: Address[Note]
    row_count: int
    buckets: Address[int]
    newest: int


_TABLE, _ROW = dtype_of(Notes), dtype_of(Note)
_table_at, _row_at = accessor(Notes), accessor(Note)


def new_notes(slots: int) -> KernelState:
    """Return an empty table for a store with so many slots.

    It has two rows for each note that it must keep, because only its older half is written anew.
    """
    count = 2 << (min(_NOTES_PER_SLOT * slots, MAX_NOTES) - 1).bit_length()
    buckets = np.zeros(_BUCKETS_PER_ROW * count, np.int64)
    return KernelState(_TABLE, rows=np.zeros(count, _ROW), row_count=count, buckets=buckets)


@kernel
def _bucket_address(notes: Address[Notes], name: int) -> Address[int]:
    table = _table_at(notes, 0)
    bucket = (name >> 31) & (_BUCKETS_PER_ROW * table.row_count - 1)
    return Address(table.buckets + _WORD_BYTES * bucket)


@kernel
def prefetch_note(notes: Address[Notes], name: int) -> None:
    """Start to fetch a name's bucket. This alone needs no lock."""
    prefetch(_bucket_address(notes, name))


@kernel
def _number_of(notes: Address[Notes], name: int) -> int:
    """Return the number of a name's newest note, or 0."""
    table = _table_at(notes, 0)
    number = words_at(_bucket_address(notes, name), 1)[0]
    check(number <= table.newest)
    while number > max(table.newest - table.row_count, 0):
        row = _row_at(table.rows, number & (table.row_count - 1))
        if row.name == name:
            return int(number)
        check(row.older < number)
        number = row.older
    return 0


@kernel
def value_of(notes: Address[Notes], name: int) -> int:
    """Return a name's value, or ``ABSENT``."""
    table = _table_at(notes, 0)
    number = _number_of(notes, name)
    return int(_row_at(table.rows, number & (table.row_count - 1)).value) if number else ABSENT


@kernel
def set_value(notes: Address[Notes], name: int, value: int) -> None:
    """Give a name a value, which lasts until half of the ring is written."""
    check(value != ABSENT)
    table = _table_at(notes, 0)
    number = _number_of(notes, name)
    if number > max(table.newest - table.row_count // 2, 0):
        _row_at(table.rows, number & (table.row_count - 1)).value = value
        return
    table.newest += 1
    bucket = words_at(_bucket_address(notes, name), 1)
    row = _row_at(table.rows, table.newest & (table.row_count - 1))
    row.name = name
    row.value = value
    row.older = bucket[0]
    bucket[0] = table.newest
