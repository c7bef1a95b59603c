"""Find a record in the ``SegmentMap`` without the log's lock, and without the GIL."""

from __future__ import annotations

import numpy as np

from dpu_agent.base._ticket_kernels import Gate, enter, leave
from dpu_agent.segments.entry_list import HELD_ENTRY, PLACE, Life
from dpu_agent.segments.locations import MAX_ORDINAL, ORDINAL_BITS
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor, array_accessor
from kvlane.kernels.native.records import NULL, Address, dtype_of


class Entry:
    """The fields that a lane reads of a ``HELD_ENTRY`` or a ``PLACE``."""

    page: int
    length: int
    checksum: int
    life: int


class MappedSegment:
    """A segment in use."""

    incarnation: int
    entries: Address[Entry]  # the rows of its EntryList
    entry_count: int
    ordinals: Address[np.int32]  # each row's ordinal; NULL = the list is whole
    descriptors: Address[int]  # a file descriptor for each data column, or -1
    columns: int  # 1 without parity


class Map:
    """The segments that lanes may read."""

    submitters: int  # lanes that have taken descriptors, and not yet given them to Linux
    gate: Address[Gate]  # guards the rest, and all memory that the rows name
    rows: Address[MappedSegment]  # in the order of their incarnations
    row_count: int
    is_open: int  # 0 = no segment is found


MAP = dtype_of(Map)
MAPPED_SEGMENT = dtype_of(MappedSegment)
NO_PAGE = -1
_READABLE = (int(Life.LIVE), int(Life.MOVED))

map_at = accessor(Map)
segment_at = accessor(MappedSegment)
_entry_at = accessor(Entry, HELD_ENTRY)
_place_at = accessor(Entry, PLACE)
_ordinals_at = array_accessor(np.dtype(np.int32))


@kernel
def set_map(
    address: Address[Map], rows: Address[MappedSegment], row_count: int, is_open: int
) -> None:
    """Replace the rows. No lane looks at the former ones after this."""
    if CHECKS:
        for row in range(row_count):
            segment = segment_at(rows, row)
            check(segment.columns > 0 and segment.descriptors != NULL)
            check(row == 0 or segment_at(rows, row - 1).incarnation <= segment.incarnation)
    segments = map_at(address, 0)
    enter(segments.gate)
    segments.rows, segments.row_count, segments.is_open = rows, row_count, is_open
    leave(segments.gate)


@kernel
def row_of(segments: Map, location: int) -> int:
    """Return the row of a location's segment, or -1. The caller holds the lock."""
    incarnation, low, high = location >> ORDINAL_BITS, 0, segments.row_count
    while low < high:
        middle = (low + high) // 2
        if segment_at(segments.rows, middle).incarnation < incarnation:
            low = middle + 1
        else:
            high = middle
    if segments.is_open == 0 or low == segments.row_count:
        return -1
    return low if segment_at(segments.rows, low).incarnation == incarnation else -1


@kernel
def _page_if_equal(entry: Entry, length: int, checksum: int) -> int:
    is_equal = as_int(entry.length) == length and as_int(entry.checksum) == checksum
    return int(as_int(entry.page)) if is_equal and as_int(entry.life) in _READABLE else NO_PAGE


@kernel
def page_of(segment: MappedSegment, location: int, length: int, checksum: int) -> int:
    """Return the first page of a live record with this length and checksum, or ``NO_PAGE``.

    A compressed block's record has another length. The caller holds the lock.
    """
    check(location >> ORDINAL_BITS == segment.incarnation)
    ordinal, count = location & MAX_ORDINAL, segment.entry_count
    if segment.ordinals == NULL:
        if ordinal >= count:
            return NO_PAGE
        return _page_if_equal(_entry_at(segment.entries, ordinal), length, checksum)
    ordinals, low, high = _ordinals_at(segment.ordinals, count), 0, count
    while low < high:
        middle = (low + high) // 2
        if ordinals[middle] < ordinal:
            low = middle + 1
        else:
            high = middle
    if low == count or ordinals[low] != ordinal:
        return NO_PAGE
    return _page_if_equal(_place_at(segment.entries, low), length, checksum)


@kernel
def is_mapped(address: Address[Map], location: int) -> bool:
    """Return whether a location's segment is still in use, so that nothing has overwritten it."""
    segments = map_at(address, 0)
    enter(segments.gate)
    row = row_of(segments, location)
    leave(segments.gate)
    return bool(row >= 0)
