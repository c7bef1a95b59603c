"""The items that wait in an appender, as runs of one kind: records, tombstones or marks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.layout import ENTRY, PAGE_BYTES, EntryKind
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import ItemStatus
from dpu_agent.segments.segment_table import Segment
from dpu_agent.segments.tickets import Ticket

_NONE = np.zeros(0, np.int64)
_MARK_FIELDS = "key", "sequence", "flags", "stamp"


@dataclass(eq=False, slots=True)
class Pending:
    """A run of one ticket's items. Each sequence has a value for every item, or is empty."""

    ticket: Ticket
    indices: Sequence[int]
    """The items' positions in their ticket."""
    durable: bool
    kind: EntryKind
    entries: Any
    """An array of ``ENTRY``, without shadows. A copy and a mark have their record's sequence."""
    exact: bool = False
    """Whether a tombstone ends only its location, and not the record's copies."""
    ends: Sequence[int] = ()
    """The location of the record that a tombstone ends, or of a copy's source."""
    held: Sequence[Segment] = ()
    """The segment of a tombstone's record. If it were freed early, a copy could reappear."""
    keys: Sequence[bytes] = ()
    """This field and the next two describe records."""
    addresses: NDArray[np.int64] = field(default_factory=lambda: _NONE)
    payload_ends: NDArray[np.int64] = field(default_factory=lambda: _NONE)
    """The bytes of the payloads up to each one's end, padded to whole pages."""

    @classmethod
    def of_records(
        cls, ticket: Ticket, records: RecordBatch, *, durable: bool, sources: Sequence[int] = ()
    ) -> Pending:
        """All items of a ticket: new records, or copies of those at ``sources``."""
        item = cls(ticket, range(len(records)), durable, EntryKind.BLOCK, records.entries)
        lengths = records.entries["length"].astype(np.int64)
        item.ends, item.keys = sources, records.entries["key"].tolist()
        item.addresses = records.addresses
        item.payload_ends = (lengths + -lengths % PAGE_BYTES).cumsum()
        return item

    @classmethod
    def of_tombstones(
        cls,
        ticket: Ticket,
        indices: Sequence[int],
        ends: Sequence[int],
        *,
        durable: bool = True,
        exact: bool = False,
    ) -> Pending:
        """Tombstones of the records at ``ends``."""
        entries = np.zeros(len(indices), ENTRY)
        entries["kind"] = EntryKind.TOMBSTONE.value
        return cls(ticket, indices, durable, EntryKind.TOMBSTONE, entries, exact, ends)

    @classmethod
    def of_marks(
        cls,
        ticket: Ticket,
        indices: Sequence[int],
        marks: Sequence[tuple[bytes, int, int, int]],
        *,
        exact: bool = False,
    ) -> Pending:
        """Durable marks, each with its record's key and sequence, and its flags and stamp."""
        entries = np.zeros(len(indices), ENTRY)
        entries[list(_MARK_FIELDS)] = list(marks)
        entries["kind"] = EntryKind.MARK.value
        return cls(ticket, indices, True, EntryKind.MARK, entries, exact)

    def __len__(self) -> int:
        return len(self.indices)

    @property
    def nbytes(self) -> int:
        """The padded length of all payloads."""
        return self.payload_bytes(len(self))

    def payload_bytes(self, count: int) -> int:
        """Return the padded length of the first payloads."""
        return self.payload_ends.item(count - 1) if count and self.keys else 0

    def part(self, first: int, end: int) -> Pending:
        """Return some of the items as a run of their own."""
        if first == 0 and end >= len(self):
            return self
        rows = slice(first, end)
        return Pending(
            self.ticket,
            self.indices[rows],
            self.durable,
            self.kind,
            self.entries[rows],
            self.exact,
            self.ends[rows],
            self.held[rows],
            self.keys[rows],
            self.addresses[rows],
            self.payload_ends[rows] - self.payload_bytes(first),
        )

    def finish(self, status: ItemStatus, locations: Sequence[int] = ()) -> None:
        """Report one result for all items to their ticket, and release the held segments."""
        for segment in self.held:
            segment.holders -= 1
        lengths = self.entries["length"].tolist() if self.keys else ()
        self.ticket.finish_all(self.indices, status, locations, lengths)
