"""A set of (fingerprint, number) pairs in shards, so that no step touches more than a few.

A shard is a hash table for one range of fingerprints. It is rebuilt when it is too full or too
empty, and split at its median when it is too large.

Invariants:
- The shards' ranges begin at 0 and ascend.
- Each shard has a row with its address and length, by which the kernels reach its memory.
- Each shard has an empty word, which ends every probe.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.directory import _table_kernels as kernels
from dpu_agent.cluster.protocol.directory._table_kernels import (
    ADDRESS,
    COUNT,
    FIRST,
    LEAST_WORDS,
    NUMBER_MASK,
    REMOVAL,
    SECRET_BITS,
    SHARD_WORDS,
    WORDS,
    Words,
)
from dpu_agent.cluster.protocol.limits import FINGERPRINT_BITS, HOLDER_BITS
from kvlane.base.seams import Rng

END = 1 << FINGERPRINT_BITS
"""The end of the last range."""
_SPLIT_ENTRIES = 1 << 13
_SMALL_ENTRIES = 1 << 10
"""A smaller shard doubles, which saves rebuilds. A larger one grows less, which saves memory."""


class TableView(NamedTuple):
    """A table for kernels of other threads. It keeps its shards alive, and is valid until the
    next rebuild."""

    rows: Words
    shards: Sequence[Words]


class EntryTable:
    """Numbers are 1 to 65,535. An entry of a large, growing table takes 11 to 13 bytes."""

    def __init__(self, rng: Rng) -> None:
        self.secret = rng.getrandbits(SECRET_BITS)
        self.on_rebuild: Callable[[], None] = lambda: None
        self.clear()

    def _assert_invariants(self, rebuilt: range) -> None:
        rows = self._rows
        assert len(rows) == len(self._shards)
        assert rows[0, FIRST] == 0
        for shard in rebuilt:
            assert shard == 0 or rows[shard - 1, FIRST] < rows[shard, FIRST]
            assert rows[shard, ADDRESS] == self._shards[shard].ctypes.data
            assert rows[shard, WORDS] == len(self._shards[shard])
            assert rows[shard, COUNT] < rows[shard, WORDS]

    def watch_rebuilds(self, on_rebuild: Callable[[], None]) -> None:
        """Call a function whenever earlier views have become void."""
        self.on_rebuild = on_rebuild

    def clear(self) -> None:
        """Remove all entries."""
        self._rows = np.zeros((1, SHARD_WORDS), np.int64)
        self._shards: list[Words] = [np.zeros(0, np.int64)]
        self._count = 0
        self._rebuild(0, self._shards[0])

    def __len__(self) -> int:
        return self._count

    @property
    def nbytes(self) -> int:
        """The table's memory."""
        return 8 * int(self._rows[:, WORDS].sum()) + self._rows.nbytes

    def view(self) -> TableView:
        """Return the table as it is now."""
        return TableView(self._rows.flatten(), self._shards.copy())

    def apply(self, records: Words, number: int) -> NDArray[np.bool_]:
        """Add fingerprints, or remove those with the bit ``REMOVAL``; True for each change."""
        changed, done = np.empty(len(records), np.bool_), 0
        while done < len(records):
            rest = records[done:], number, changed[done:]
            count, growth, unfit = kernels.apply_records(self._rows.ravel(), self.secret, *rest)
            done += int(count)
            self._count += int(growth)
            if unfit >= 0:
                self._rebuild(int(unfit), self._entries(unfit))
        return changed

    def find(self, fingerprints: Words, costs: Words, most: int) -> Words:
        """Each fingerprint's cheapest numbers, filled up with 0; ``costs`` covers all numbers."""
        found = np.zeros((len(fingerprints), most), np.int64)
        kernels.find(self._rows.ravel(), self.secret, fingerprints, costs, found)
        return found

    def shard_end(self, start: int) -> int:
        """Return the end of the range that has a fingerprint."""
        following = self._shard_of(start) + 1
        return int(self._rows[following, FIRST]) if following < len(self._rows) else END

    def in_shard(self, start: int) -> Words:
        """Return the fingerprints from ``start`` to its ``shard_end``, in no order."""
        found = self._entries(self._shard_of(start)) >> HOLDER_BITS
        later: Words = found[found >= start]
        return later

    def fingerprints(self, number: int) -> Words:
        """All fingerprints of one number; this reads the whole table."""
        found = [words[words & NUMBER_MASK == number] for words in self._shards]
        fingerprints: Words = np.concatenate(found) >> HOLDER_BITS
        return fingerprints

    def drop(self, numbers: Sequence[int], start: int = 0, most_words: int = END) -> int:
        """Remove the entries of some numbers from the shards at ``start``, until ``most_words``
        are read. Return the start for the next call, or ``END``."""
        stays = np.ones(NUMBER_MASK + 1, np.bool_)
        stays[[0, *numbers]] = False
        while start < END and most_words > 0:
            shard, start = self._shard_of(start), self.shard_end(start)
            words = self._shards[shard]
            most_words -= len(words) + _SPLIT_ENTRIES // 8  # a tiny shard takes time too
            kept = words[stays[words & NUMBER_MASK]]
            if dropped := int(self._rows[shard, COUNT]) - len(kept):
                self._count -= dropped
                self._rebuild(shard, kept)
        return start

    def drop_range(self, number: int, start: int, end: int) -> None:
        """Remove the entries of one number whose fingerprints lie in a range."""
        while start < end:
            entries, following = self._entries(self._shard_of(start)), self.shard_end(start)
            found = entries[entries & NUMBER_MASK == number] >> HOLDER_BITS
            self.apply(found[(start <= found) & (found < end)] | REMOVAL, number)
            start = following

    def _shard_of(self, fingerprint: int) -> int:
        return int(kernels.shard_of(self._rows.ravel(), fingerprint))

    def _entries(self, shard: int) -> Words:
        words = self._shards[shard]
        entries: Words = words[words != 0]
        return entries

    def _rebuild(self, shard: int, entries: Words) -> None:
        """Replace a shard by one or two, or leave the range of an empty one to its predecessor."""
        parts = {int(self._rows[shard, FIRST]): entries} if len(entries) or not shard else {}
        if len(entries) > _SPLIT_ENTRIES:
            middle = int(np.partition(entries, len(entries) // 2)[len(entries) // 2]) >> HOLDER_BITS
            if (is_lower := entries < middle << HOLDER_BITS).any():
                parts = dict.fromkeys(parts, entries[is_lower]) | {middle: entries[~is_lower]}
        rows, shards = np.empty((len(parts), SHARD_WORDS), np.int64), []
        for row, (first, some) in zip(rows, parts.items(), strict=True):
            spare = max(len(some) * 3 // 5, min(len(some), _SMALL_ENTRIES))
            words = np.zeros(max(len(some) + spare, LEAST_WORDS), np.int64)
            kernels.refill(words, self.secret, some)
            row[:] = first, words.ctypes.data, len(words), len(some)
            shards.append(words)
        if len(rows) == 1:
            self._rows[shard] = rows[0]
        else:
            self._rows = np.concatenate([self._rows[:shard], rows, self._rows[shard + 1 :]])
        self._shards[shard : shard + 1] = shards
        self._assert_invariants(range(shard, shard + len(shards)))
        self.on_rebuild()
