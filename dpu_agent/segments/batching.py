"""Turns queued records into one vectored write: a header, then payloads padded to pages."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import aligned_buffer, memory_at
from dpu_agent.segments.layout import PAGE_BYTES, padded
from dpu_agent.segments.locations import NOWHERE
from dpu_agent.segments.requests import ItemStatus, Record
from dpu_agent.segments.segment_table import Segment
from dpu_agent.segments.tickets import Ticket
from kvlane.native.rawmem import copy

_BLOCK, _TOMBSTONE, _MARK = (
    int(layout.EntryKind.BLOCK),
    int(layout.EntryKind.TOMBSTONE),
    int(layout.EntryKind.MARK),
)


@dataclass(eq=False, slots=True)
class Pending:
    """A record, tombstone or mark that waits to be written."""

    ticket: Ticket
    index: int
    """The item's position in its ticket."""
    durable: bool
    record: Record | None = None
    """None for a tombstone or mark."""
    ends: int = NOWHERE
    """The location of the record that a tombstone ends, or of a copy's source."""
    exact: bool = False
    """Whether a tombstone ends only that location, and not the record's copies."""
    sequence: int = 0
    """A copy keeps the sequence number of its source."""
    held: Segment | None = None
    """The segment of a tombstone's record. If it were freed early, a copy could reappear."""
    marks: bytes = b""
    """The key of a mark, which gives the record with that key and ``sequence`` what it has here."""
    flags: int = 0
    stamp: int = 0
    nbytes: int = field(init=False)
    """The payload's length, padded to whole pages."""

    def __post_init__(self) -> None:
        self.nbytes = 0 if self.record is None else padded(self.record.length)

    def finish(self, status: ItemStatus, location: int = NOWHERE, length: int = 0) -> None:
        """Report the item's result to its ticket, and release the held segment."""
        if self.held is not None:
            self.held.holders -= 1
        self.ticket.finish(self.index, status, location, length)


@dataclass(slots=True)
class Placed:
    """An item in a batch, with the locations that it ends. Each location needs one entry."""

    item: Pending
    shadows: tuple[int, ...]
    entry_count: int = field(init=False)
    """A block or mark has an entry even if it ends nothing."""

    def __post_init__(self) -> None:
        is_entry = self.item.record is not None or bool(self.item.marks)
        self.entry_count = len(self.shadows) or int(is_entry)


def batch_nbytes(placed: Sequence[Placed]) -> int:
    """Return the length of a batch, header included."""
    count = sum(each.entry_count for each in placed)
    return layout.header_nbytes(count) + sum(each.item.nbytes for each in placed)


def entries_of(placed: Sequence[Placed], next_sequence: int) -> Any:
    """Build the entry table of a batch, in the order of its items."""
    rows: list[tuple[Any, ...]] = []
    for each in placed:
        item, record = each.item, each.item.record
        for number in range(each.entry_count):
            order = item.sequence or next_sequence + len(rows)
            shadow = each.shadows[number] if each.shadows else NOWHERE
            if record is not None and number == 0:
                head = record.key, record.tag, order, shadow, record.length, record.checksum
                tail = record.flags, record.encoding, 0, record.tenant, record.stamp
                rows.append((*head, _BLOCK, *tail))
            elif item.marks:
                tail = item.flags, 0, 0, 0, item.stamp
                rows.append((item.marks, b"", order, shadow, 0, 0, _MARK, *tail))
            else:
                rows.append((b"", b"", order, shadow, 0, 0, _TOMBSTONE, 0, 0, 0, 0, 0))
    return np.array(rows, layout.ENTRY)


def pieces_of(placed: Sequence[Placed], header: bytes) -> list[memoryview]:
    """Return a batch as aligned buffers of whole pages. Only unaligned payload is copied."""
    records = [each.item.record for each in placed if each.item.record is not None]
    rests = aligned_buffer(len(header) + PAGE_BYTES * len(records))
    rests[: len(header)] = header
    pieces, at = [rests[: len(header)]], len(header)
    for record in records:
        if record.address % PAGE_BYTES:
            pieces.append(aligned_buffer(padded(record.length)))
            copy(np.frombuffer(pieces[-1], np.uint8).ctypes.data, record.address, record.length)
            continue
        whole = record.length - record.length % PAGE_BYTES
        if whole:
            pieces.append(memory_at(record.address, whole))
        if whole < record.length:
            rest = memory_at(record.address + whole, record.length - whole)
            rests[at : at + len(rest)] = rest
            pieces.append(rests[at : at + PAGE_BYTES])
        at += PAGE_BYTES
    return pieces
