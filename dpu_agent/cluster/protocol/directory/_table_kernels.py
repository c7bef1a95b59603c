"""Hash tables of entries with linear probing. An entry is one word: fingerprint, then number.

Entries with one fingerprint start at the same place, so one run of words has all of them.
``rows`` lists the tables, the shards, in the order of their ranges of fingerprints.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.limits import FINGERPRINT_BITS, HOLDER_BITS
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import words_at

Words = NDArray[np.int64]
REMOVAL = 1 << FINGERPRINT_BITS
NUMBER_MASK = (1 << HOLDER_BITS) - 1
SECRET_BITS = 62
FIRST, ADDRESS, WORDS, COUNT = range(SHARD_WORDS := 4)
"""A shard's row: its lowest fingerprint, the place and length of its table, and its entries."""
LEAST_WORDS = 64
OTHER_ZONE = 1 << 16
"""The cost of a holder in another zone. Those in the asker's own cost less."""
_LOW = 0x7FFFFFFF


@kernel
def shard_of(rows: Words, fingerprint: int) -> int:
    """Return the shard whose range has a fingerprint."""
    shard, count = 0, len(rows) // SHARD_WORDS
    while count > 1:
        half = count // 2
        shard += half * int(rows[(shard + half) * SHARD_WORDS + FIRST] <= fingerprint)
        count -= half
    return shard


@kernel
def _start(table: Words, secret: int, fingerprint: int) -> int:
    mixed = (fingerprint & _LOW) * (secret & _LOW | 1) + (fingerprint >> 31) * (secret >> 31)
    return (((mixed ^ mixed >> 31) & _LOW) * 0x4F1BBCDD & _LOW) * len(table) >> 31


@kernel
def _next(table: Words, place: int) -> int:
    return place + 1 if place + 1 < len(table) else 0


@kernel
def _place_of(table: Words, secret: int, entry: int) -> int:
    """The place that has an entry, or the empty one where it belongs."""
    place = _start(table, secret, entry >> HOLDER_BITS)
    while table[place] != 0 and table[place] != entry:
        place = _next(table, place)
    return place


@kernel
def _close_hole(table: Words, secret: int, hole: int) -> None:
    """Move later entries back, so that no run is broken (Knuth, algorithm 6.4 R)."""
    place = _next(table, hole)
    while table[place] != 0:
        start = _start(table, secret, table[place] >> HOLDER_BITS)
        if (place - start) % len(table) >= (place - hole) % len(table):
            table[hole], hole = table[place], place
        place = _next(table, place)
    table[hole] = 0


@kernel
def apply_records(
    rows: Words, secret: int, records: Words, number: int, changed: NDArray[np.bool_]
) -> tuple[int, int, int]:
    """Add and remove entries in order, and mark the records that had an effect.

    Stop when a shard is more than 3/4 or less than 1/4 full. Return the number of records that
    are done, the growth, and that shard or -1.
    """
    growth = 0
    for i in range(len(records)):
        fingerprint = records[i] & REMOVAL - 1
        shard = shard_of(rows, fingerprint)
        row, entry = shard * SHARD_WORDS, fingerprint << HOLDER_BITS | number
        table = words_at(rows[row + ADDRESS], rows[row + WORDS])
        place = _place_of(table, secret, entry)
        changed[i] = (table[place] != 0) == (records[i] >= REMOVAL)
        if not changed[i]:
            continue
        step = 1 if table[place] == 0 else -1
        if step > 0:
            table[place] = entry
        else:
            _close_hole(table, secret, place)
        growth += step
        rows[row + COUNT] += step
        count = rows[row + COUNT]
        is_sparse = 4 * count < len(table) and len(table) > LEAST_WORDS
        if 4 * count > 3 * len(table) or is_sparse or (count == 0 and shard > 0):
            return i + 1, growth, shard
    return len(records), growth, -1


@kernel
def refill(table: Words, secret: int, entries: Words) -> None:
    """Put entries into an empty table."""
    for entry in entries:
        table[_place_of(table, secret, entry)] = entry


@kernel
def find(rows: Words, secret: int, fingerprints: Words, costs: Words, found: Words) -> None:
    """Fill each zeroed row of ``found`` with a fingerprint's numbers of the lowest costs.

    A number with a negative cost is left out.
    """
    for row in range(len(fingerprints)):
        shard = shard_of(rows, fingerprints[row]) * SHARD_WORDS
        table = words_at(rows[shard + ADDRESS], rows[shard + WORDS])
        place = _start(table, secret, fingerprints[row])
        while table[place] != 0:
            number = table[place] & NUMBER_MASK
            if table[place] >> HOLDER_BITS == fingerprints[row] and costs[number] >= 0:
                for column in range(found.shape[1]):
                    other = found[row, column]
                    if number != 0 and (other == 0 or costs[number] < costs[other]):
                        found[row, column], number = number, other
            place = _next(table, place)


@kernel
def fill_costs(boots: Words, zones: Words, asker: int, zone: int, costs: Words) -> None:
    """Write the cost of each holder's number for an asker; -1 for itself and for a boot of 0.

    Each asker has an order of its own, which spreads the requests for a popular block.
    """
    for number in range(len(boots)):
        cost = (boots[number] ^ asker) % OTHER_ZONE + OTHER_ZONE * int(zones[number] != zone)
        costs[number] = -1 if boots[number] in (0, asker) else cost
