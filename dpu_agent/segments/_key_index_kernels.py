"""The hash tables of the ``KeyIndex``: one for each shard, with linear probing."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.locations import NOWHERE
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of, field


class Fingerprint:
    """The 96 bits that stand for a key."""

    low: int = field("<u4")
    middle: int = field("<u4")
    high: int = field("<u4")


class IndexRow(Fingerprint):
    """A row of a shard. An unused one has the location ``NOWHERE``."""

    location: int


class Shard:
    """One hash table."""

    rows: Address[IndexRow]
    row_count: int
    room: int  # the keys that it still takes; some rows always stay unused


FINGERPRINT = dtype_of(Fingerprint)
INDEX_ROW = dtype_of(IndexRow)
SHARD = dtype_of(Shard)
WORD_BITS = 32

_fingerprint_at = accessor(Fingerprint)
_row_at = accessor(IndexRow)
_shard_at = accessor(Shard)


@kernel
def _shard_of(shards: Address[Shard], shard_bits: int, fingerprint: Fingerprint) -> Shard:
    check(0 <= shard_bits <= WORD_BITS)
    return _shard_at(shards, as_int(fingerprint.high) >> (WORD_BITS - shard_bits))


@kernel
def _row_of(shard: Shard, fingerprint: Fingerprint) -> IndexRow:
    """Return the fingerprint's row, or the unused one that it would get."""
    check(0 <= shard.room < shard.row_count)  # an unused row ends each search
    number = as_int(fingerprint.middle) * shard.row_count >> WORD_BITS
    while True:
        check(0 <= number < shard.row_count)
        row = _row_at(shard.rows, number)
        is_alike = row.low == fingerprint.low and row.middle == fingerprint.middle
        if row.location == NOWHERE or (is_alike and row.high == fingerprint.high):
            return row
        number = number + 1 if number + 1 < shard.row_count else 0


@kernel
def find_locations(
    shards: Address[Shard],
    shard_bits: int,
    fingerprints: Address[Fingerprint],
    found: NDArray[np.int64],
) -> None:
    """Write the location of each fingerprint to ``found``."""
    for i in range(len(found)):
        fingerprint = _fingerprint_at(fingerprints, i)
        found[i] = _row_of(_shard_of(shards, shard_bits, fingerprint), fingerprint).location


@kernel
def swap_locations(
    shards: Address[Shard],
    shard_bits: int,
    fingerprints: Address[Fingerprint],
    locations: NDArray[np.int64],
    first: int,
) -> int:
    """Exchange ``locations`` from ``first`` on with those that the fingerprints have.

    Return the position of the first fingerprint whose shard is full, or the number of all.
    """
    check(0 <= first <= len(locations))
    for i in range(first, len(locations)):
        fingerprint = _fingerprint_at(fingerprints, i)
        shard = _shard_of(shards, shard_bits, fingerprint)
        row = _row_of(shard, fingerprint)
        if row.location == NOWHERE:
            if shard.room == 0:
                return i
            shard.room -= 1
            row.low, row.middle, row.high = fingerprint.low, fingerprint.middle, fingerprint.high
        check(locations[i] != NOWHERE)  # an unused row would hide the rows behind it
        former = row.location
        row.location = locations[i]
        locations[i] = former
    return len(locations)
