"""The entries of one segment in memory: whole, or only their places once a summary has the rest."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.layout import ENTRY, PAGE_BYTES, SUMMARY_ENTRY, EntryKind
from dpu_agent.segments.locations import NOWHERE


class Life(IntEnum):
    """The states of an entry."""

    WRITING = 0
    LIVE = 1
    MOVED = 2
    """Compaction has copied the record. The old bytes stay readable until the segment is freed."""
    DEAD = 3
    DELETED = 4
    """No durable tombstone is known to end the record, so a crash may bring it back."""


HELD_ENTRY = np.dtype([*SUMMARY_ENTRY.descr, ("life", "u1")])
"""A whole entry, of 97 bytes."""
DESCRIBING = ["length", "checksum", "tag", "encoding", "tenant", "flags", "stamp"]
"""The last fields of ``Record`` and ``Kept``, in their order."""
_PLACE_FIELDS = "sequence", "page", "length", "checksum", "flags", "life"
PLACE = np.dtype([(name, HELD_ENTRY[name]) for name in _PLACE_FIELDS])
"""The part of a record's entry that reads, deletes and marks need. It has 22 bytes."""
_LIVE, _DEAD, _BLOCK, _MARK = map(int, (Life.LIVE, Life.DEAD, EntryKind.BLOCK, EntryKind.MARK))
_NO_SHADOWS, _NO_MARKS = np.zeros(0, np.int64), np.zeros(0, HELD_ENTRY)


def _bytes_of(rows: Any) -> NDArray[np.uint8]:
    """numpy copies records field by field, and bytes many times faster."""
    found: NDArray[np.uint8] = rows.view(np.uint8).reshape(-1, rows.dtype.itemsize)
    return found


def held_rows(stored: Any, life: Life) -> Any:
    """Convert an array of ``ENTRY`` or ``SUMMARY_ENTRY`` to one of ``HELD_ENTRY``."""
    rows = np.empty(len(stored), HELD_ENTRY)
    _bytes_of(rows)[:, : ENTRY.itemsize] = _bytes_of(stored)
    rows["life"] = life
    return rows


def copied_entries(rows: Any) -> Any:
    """Convert an array of ``HELD_ENTRY`` to the ``ENTRY`` of each record's copy."""
    entries = _bytes_of(rows)[:, : ENTRY.itemsize].copy().view(ENTRY)[:, 0]
    entries["reserved"] = 0
    return entries


def found_rows(summary: Any) -> Any:
    """Return the entries of a segment that is being opened: blocks are LIVE, and others DEAD."""
    rows = held_rows(summary, Life.DEAD)
    rows["life"][rows["kind"] == _BLOCK] = _LIVE
    return rows


class EntryList:
    """Entries of one segment by ordinal.

    ``shrink`` leaves the places of the records, the shadows and the marks. ``restore`` brings the
    rest back, for the one segment at a time that compaction or a repair works on.
    """

    __slots__ = ("_count", "_marks", "_ordinals", "_rows", "_shadows", "longest_bytes", "on_move")

    def __init__(self, rows: Any = _NO_MARKS) -> None:
        """``rows`` is an array of ``HELD_ENTRY``."""
        self._rows, self._count = rows, len(rows)
        self._ordinals: NDArray[np.int32] | None = None
        """The ordinal of each row, while the list is shrunk."""
        self._shadows: NDArray[np.int64] | None = None
        self._marks: Any = None
        self.longest_bytes = int(rows["length"].max(initial=0))
        self.on_move: Callable[[], None] | None = None
        """Is called when ``arrays`` has changed."""

    @property
    def arrays(self) -> tuple[Any, NDArray[np.int32] | None]:
        """All rows, of which the unused ones are DEAD, and their ordinals unless it is whole."""
        return self._rows, self._ordinals

    def _move_to(self, rows: Any, ordinals: NDArray[np.int32] | None) -> None:
        self._rows, self._ordinals = rows, ordinals
        if self.on_move is not None:
            self.on_move()

    def __len__(self) -> int:
        return self._count

    @property
    def is_whole(self) -> bool:
        """Whether ``rows`` is an array of ``HELD_ENTRY`` by ordinal."""
        return self._ordinals is None

    @property
    def rows(self) -> Any:
        """A writable view of all entries, or of the places that a shrunk list has."""
        return self._rows[: self._count]

    def at(self, ordinal: int) -> Any:
        """Return a writable entry or place; None for one that is unknown, or long dead."""
        if self._ordinals is None:
            return self._rows[ordinal] if ordinal < self._count else None
        row = int(self._ordinals.searchsorted(np.int32(ordinal)))
        is_there = row < len(self._ordinals) and self._ordinals.item(row) == ordinal
        return self._rows[row] if is_there else None

    def rows_of(self, ordinals: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the place of each entry in ``rows``; -1 for one that is unknown, or long dead."""
        if self._ordinals is None:
            return np.where(ordinals < self._count, ordinals, -1)
        rows = self._ordinals.searchsorted(narrow := ordinals.astype(np.int32))
        return np.where(self._ordinals.searchsorted(narrow, "right") > rows, rows, -1)

    def ordinals_of(self, rows: NDArray[np.intp]) -> NDArray[np.int64]:
        """Return the ordinals of some of ``rows``."""
        return (rows if self._ordinals is None else self._ordinals[rows]).astype(np.int64)

    def live_rows(self) -> NDArray[np.intp]:
        """Return which of ``rows`` are live records."""
        found: NDArray[np.intp] = (self.rows["life"] == _LIVE).nonzero()[0]
        return found

    def end(self, ordinals: NDArray[np.int64]) -> None:
        """Mark entries as DEAD. The caller counts the segment's records again."""
        if self._ordinals is None:
            self._rows["life"][ordinals[ordinals < self._count]] = _DEAD
        else:
            self._rows["life"][np.isin(self._ordinals, ordinals)] = _DEAD

    def copy(self) -> EntryList:
        """Return the present ``rows`` as a list that can be read without the log's lock."""
        copied = EntryList()
        copied._rows = _bytes_of(self.rows).copy().view(self._rows.dtype).ravel()
        copied._count, copied._ordinals = self._count, self._ordinals
        return copied

    # Appending

    def add(self, entries: Any, offsets: Any, life: Life) -> int:
        """Append entries of dtype ENTRY, and return the ordinal of the first."""
        first, rows = self._count, held_rows(entries, life)
        rows["page"] = np.asarray(offsets) // PAGE_BYTES
        self.skip_to(first + len(rows))
        _bytes_of(self._rows)[first : self._count] = _bytes_of(rows)
        self.longest_bytes = max(self.longest_bytes, int(rows["length"].max(initial=0)))
        return first

    def skip_to(self, ordinal: int) -> None:
        """Pad a whole list with dead entries, so that the next entry gets ``ordinal``."""
        self._shadows = self._marks = None
        if ordinal > len(self._rows):
            more = np.zeros(max(ordinal, 2 * len(self._rows)), HELD_ENTRY)
            more["life"] = _DEAD
            _bytes_of(more)[: self._count] = _bytes_of(self.rows)
            self._move_to(more, None)
        self._count = max(self._count, ordinal)

    # Shadows and marks, which compaction writes elsewhere before it frees the segment

    @property
    def shadows(self) -> NDArray[np.int64]:
        """The locations that the entries end. Compaction assigns those that it has not moved."""
        if self._shadows is not None:
            return self._shadows
        shadows = self.rows["shadow"]
        found: NDArray[np.int64] = shadows[shadows != NOWHERE].astype(np.int64)
        return found if len(found) else _NO_SHADOWS

    @shadows.setter
    def shadows(self, left: NDArray[np.int64]) -> None:
        self._shadows = left

    @property
    def marks(self) -> Any:
        """The marks, as an array of ``HELD_ENTRY``. Compaction assigns as for ``shadows``."""
        if self._marks is not None:
            return self._marks
        marks = self.rows.compress(self.rows["kind"] == _MARK)
        return marks if len(marks) else _NO_MARKS

    @marks.setter
    def marks(self, left: Any) -> None:
        self._marks = left

    # Summaries

    def summary(self) -> bytes:
        """Return a whole list as the bytes of an array of ``SUMMARY_ENTRY``."""
        return _bytes_of(self.rows)[:, : SUMMARY_ENTRY.itemsize].tobytes()

    def shrink(self) -> None:
        """Keep only the places of the records that are not dead. Writes must have ended."""
        self._shadows, self._marks = self.shadows, self.marks
        kept = (self.rows["life"] != _DEAD).nonzero()[0]
        rows = self.rows if len(kept) == len(self.rows) else self.rows.take(kept)
        places = np.empty(len(rows), PLACE)
        for name in _PLACE_FIELDS:
            places[name] = rows[name]
        self._move_to(places, self.ordinals_of(kept).astype(np.int32))

    def joined_with(self, stored: Any) -> Any:
        """Return a shrunk list's whole rows, given the array of ``HELD_ENTRY`` that the disk has.

        An entry that the disk has lost keeps its place, and has the ``kind`` 0.
        """
        assert self._ordinals is not None
        rows = stored
        if len(stored) != self._count:
            rows = np.zeros(self._count, HELD_ENTRY)
            rows[: len(stored)] = stored[: self._count]
        rows["life"] = _DEAD
        for name in _PLACE_FIELDS:
            rows[name][self._ordinals] = self._rows[name]
        return rows

    def restore(self, stored: Any) -> None:
        """Make the list whole again; see ``joined_with``."""
        if not self.is_whole:
            self._move_to(self.joined_with(stored), None)
