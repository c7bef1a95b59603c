"""A few bits for each key of a drain, in ten bytes, and without a step that grows with the keys.

Invariants:
- No table takes more keys than it was made for, so each keeps a free word that ends a search.
- Marks stay in their five bits, and so change no fingerprint.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.key_set import Fingerprints, Words
from dpu_agent.core.local_blocks import Positions
from kvlane.capsule import KeyArray

Marks = NDArray[np.uint8]
_MARKS, _IN_USE = np.uint64(0x1F), np.uint64(0x20)
_ROW_WORDS, _KEYS_PER_ROW = 16, 13


class _Table:
    """Rows of words, each a fingerprint above its marks. A full row overflows into the next."""

    def __init__(self, keys: int) -> None:
        self._rows = np.zeros((keys // _KEYS_PER_ROW + 1, _ROW_WORDS), np.uint64)
        self.words, self.room = self._rows.ravel(), keys

    def find(self, homes: Words, names: Words) -> Positions:
        """Return the place of each name in ``words``, or else of the free word that is its due."""
        places, left = np.empty(len(names), np.intp), np.arange(len(names))
        rows = (homes % np.uint64(len(self._rows))).astype(np.intp)
        while len(left):
            words = self._rows[rows]
            fits = (words & ~_MARKS == names[left, None]) | (words == 0)
            places[left], goes_on = rows * _ROW_WORDS + fits.argmax(axis=1), ~fits.any(axis=1)
            left, rows = left[goes_on], (rows[goes_on] + 1) % len(self._rows)
        return places

    def insert(self, homes: Words, names: Words, marks: np.uint64) -> None:
        """Add absent names. Of those that want one word, the losers try again."""
        self.room -= len(names)
        while len(names):
            self.words[places := self.find(homes, names)] = names | marks
            has_lost = self.words[places] != names | marks
            homes, names = homes[has_lost], names[has_lost]


class KeyMarks:
    """Marks are the bits of 1 to 16. It takes a key for another about once in 2^53.

    It grows by a further table, so no key is ever moved.
    """

    def __init__(self, expected_keys: int) -> None:
        """Call this in a thread: it maps all pages, or else the first keys would do that."""
        self._home_of, self._name_of = Fingerprints(), Fingerprints()
        self._tables, self._capacity = [_Table(expected_keys)], expected_keys
        self._tables[0].words.fill(0)

    def _assert_invariants(self, marks: int) -> None:
        assert self._tables[-1].room >= 0
        assert 0 <= marks <= int(_MARKS)

    @property
    def nbytes(self) -> int:
        """The memory of all tables."""
        return sum(table.words.nbytes for table in self._tables)

    def add(self, keys: KeyArray, marks: int) -> Marks:
        """Give keys some marks, or none with 0, and return those that they had before this call."""
        homes, names = self._home_of(keys), self._name_of(keys) & ~_MARKS | _IN_USE
        former, absent = np.zeros(len(keys), np.uint8), np.arange(len(keys))
        for table in self._tables:
            places = table.find(homes[absent], names[absent])
            is_there = (words := table.words[places]) != 0
            former[absent[is_there]] = words[is_there] & _MARKS
            table.words[places[is_there]] |= np.uint64(marks)
            absent = absent[~is_there]
        if marks and len(absent):
            if self._tables[-1].room < len(absent):
                self._tables.append(_Table(more := max(len(absent), self._capacity // 4)))
                self._capacity += more
            self._tables[-1].insert(homes[absent], names[absent], np.uint64(marks))
        self._assert_invariants(marks)
        return former

    def of(self, keys: KeyArray) -> Marks:
        """Return the marks of keys."""
        return self.add(keys, 0)
