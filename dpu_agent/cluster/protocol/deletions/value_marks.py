"""Recognises the blocks that hold NVMe values, also without the name of their namespace.

The three places of an NVMe key are block keys that differ in their last word. That word XOR the
second is the place's **mark**, which is the same for all keys of one namespace and length.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.limits import MAX_VALUE_MARKS
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES

PLACE_COUNT = 3
_ROW = struct.Struct(f"<{PLACE_COUNT}q")
_MARKED_WORDS = struct.Struct("<8xq8xq")


def marks_of(places: bytes) -> bytes:
    """Return the row of marks for the three places of a key."""
    return _ROW.pack(*(second ^ last for second, last in _MARKED_WORDS.iter_unpack(places)))


class ValueMarks:
    """An immutable set of rows of three marks. Any thread may use it."""

    def __init__(self, raw: bytes = b"") -> None:
        self._rows = _rows_in(raw)
        self.raw = b"".join(self.rows())
        marks = np.frombuffer(self.raw, "<i8")
        order = np.argsort(marks)
        self._sorted, self._row_of_sorted = marks[order], order // PLACE_COUNT
        self._table = marks.reshape(-1, PLACE_COUNT)
        self.digest = int(np.bitwise_xor.reduce(marks))

    def rows(self) -> list[bytes]:
        """Return the rows, sorted."""
        return sorted(self._rows)

    @property
    def is_full(self) -> bool:
        """True if a member learns no more marks from others."""
        return len(self._rows) >= MAX_VALUE_MARKS

    @property
    def told(self) -> bytes:
        """The rows that fit into a packet."""
        return self.raw[: MAX_VALUE_MARKS * _ROW.size]

    def joined(self, raw: bytes) -> ValueMarks:
        """Return a set that also has these rows."""
        return self if _rows_in(raw) <= self._rows else ValueMarks(self.raw + raw)

    def are_places(self, blocks: KeyArray) -> NDArray[np.bool_]:
        """Return which blocks hold values."""
        found = np.zeros(len(blocks), np.bool_)
        if self._rows:
            found[self._find(blocks)[0]] = True
        return found

    def places_among(self, blocks: KeyArray) -> tuple[NDArray[np.intp], NDArray[np.uint8]]:
        """Return the rows of the blocks that hold values, and for each all places of its key."""
        if not self._rows:
            return np.zeros(0, np.intp), np.zeros((0, PLACE_COUNT, KEY_BYTES), np.uint8)
        rows, table_rows = self._find(blocks)
        words = np.repeat(blocks.view(np.int64)[rows, np.newaxis], PLACE_COUNT, axis=1)
        words[:, :, 3] = words[:, :, 1] ^ self._table[table_rows]
        return rows, words.view(np.uint8)

    def are_superseded(
        self, blocks: KeyArray, are_present: Callable[[KeyArray], NDArray[np.bool_]]
    ) -> NDArray[np.bool_]:
        """For each block, whether it is of an NVMe key that has a block in another place."""
        found = np.zeros(len(blocks), np.bool_)
        rows, places = self.places_among(blocks)
        if len(rows):
            others = places[(places != blocks[rows, np.newaxis]).any(axis=2)]
            found[rows] = are_present(others).reshape(len(rows), -1).any(axis=1)
        return found

    def _find(self, blocks: KeyArray) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
        words = blocks.view(np.int64)
        marks = words[:, 1] ^ words[:, 3]
        nearest = np.searchsorted(self._sorted, marks) % len(self._sorted)
        rows = np.flatnonzero(self._sorted[nearest] == marks)
        return rows, self._row_of_sorted[nearest[rows]]


def _rows_in(raw: bytes) -> frozenset[bytes]:
    ends = range(_ROW.size, len(raw) + 1, _ROW.size)
    return frozenset(raw[end - _ROW.size : end] for end in ends)
