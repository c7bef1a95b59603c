"""Turns queued runs into one vectored write: a header, then payloads padded to pages."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.direct_file import PageSpans, aligned_pages
from dpu_agent.segments.layout import ENTRY, MAX_ENTRIES_PER_BATCH, PAGE_BYTES, EntryKind
from dpu_agent.segments.summaries import reserved_bytes
from dpu_agent.segments.writes._page_kernels import gather_pages
from dpu_agent.segments.writes.pending import Pending
from dpu_agent.segments.writes.shadows import Shadows
from kvlane.kernels.native.records import Address

BATCH_BYTES = 32 << 20
"""The payload limit of a batch that joins runs."""
RUN_BYTES = 512 << 20
"""That of a batch with one run, such as a demotion in a surge. Each batch costs Python the same,
and the run's caller waits for all of it anyway. Parity is the exception: a thread encodes each
batch, so short ones use more cores."""


class Placed(NamedTuple):
    """A run in a batch. Its entries begin at ``row``, and tombstones follow for further shadows."""

    item: Pending
    shadows: Shadows
    row: int


@dataclass(eq=False, slots=True)
class BatchPlan:
    """The runs of a segment's next batch."""

    config: SegmentLogConfig
    room_bytes: int
    former_entries: int
    has_summary: bool
    """Whether room is left for the segment's summary."""
    kept_bytes: float
    """The room that callers' tombstones and marks must leave."""
    placed: list[Placed] = field(default_factory=list)
    entry_count: int = 0
    payload_bytes: int = 0

    @property
    def nbytes(self) -> int:
        """The length of the batch, header included."""
        return layout.header_nbytes(self.entry_count) + self.payload_bytes

    @property
    def is_full(self) -> bool:
        """Whether no further item can fit, whatever its length."""
        return self.entry_count >= MAX_ENTRIES_PER_BATCH or self.payload_bytes > BATCH_BYTES

    def spares_kept(self, item: Pending, entries_before: int = 0) -> bool:
        """Return whether an item may follow so many more entries, as far as ``kept_bytes`` goes."""
        if not self.kept_bytes or item.kind is EntryKind.BLOCK or item.exact:
            return True
        header_bytes = layout.header_nbytes(self.entry_count + entries_before)
        return self.room_bytes - header_bytes - self.payload_bytes >= self.kept_bytes

    def fitting_count(self, item: Pending, shadows: Shadows) -> int:
        """Return how many of the items that have these shadows fit, from the first on."""
        has_parity = self.config.stripe_bytes > PAGE_BYTES
        most_bytes = BATCH_BYTES if self.placed or has_parity else RUN_BYTES

        def overflows(count: int) -> bool:
            entries = self.entry_count + count + len(shadows.more)
            payload = self.payload_bytes + item.payload_bytes(count)
            is_crowded = payload > most_bytes or entries > MAX_ENTRIES_PER_BATCH
            if is_crowded and (self.placed or count > 1):
                return True
            nbytes = layout.header_nbytes(entries) + payload
            if self.has_summary:
                nbytes += reserved_bytes(self.config, self.former_entries + entries)
            return nbytes > self.room_bytes or not self.spares_kept(item, count - 1)

        most = len(shadows.first)
        return bisect_left(range(1, most), True, key=overflows) if overflows(most) else most

    def add(self, item: Pending, shadows: Shadows) -> None:
        """Add a run that fits."""
        self.placed.append(Placed(item, shadows, self.entry_count))
        self.entry_count += len(item) + len(shadows.more)
        self.payload_bytes += item.nbytes

    def entries(self, next_sequence: int) -> Any:
        """Build the entry table."""
        table = np.zeros((self.entry_count, ENTRY.itemsize), np.uint8)
        entries = table.view(ENTRY)[:, 0]
        for item, shadows, row in self.placed:
            end = row + len(item)
            # numpy copies records field by field, and bytes many times faster.
            table[row:end] = item.entries[:, None].view(np.uint8)
            entries["shadow"][row:end] = shadows.first[: len(item)]
            if shadows.more:
                tombstones = entries[end : end + len(shadows.more)]
                tombstones["kind"], tombstones["shadow"] = EntryKind.TOMBSTONE.value, shadows.more
                tombstones["sequence"] = item.entries["sequence"][0]
        sequences = entries["sequence"]
        new = np.arange(next_sequence, next_sequence + len(entries), dtype=np.uint64)
        np.copyto(sequences, new, where=sequences == 0)
        return entries

    def pages(self, header: bytes, entries: Any) -> PageSpans:
        """Return the batch as aligned buffers of whole pages. Only unaligned payload is copied."""
        addresses = np.concatenate([each.item.addresses for each in self.placed])
        lengths = entries["length"].astype(np.int64)
        lengths = lengths[lengths > 0]
        copied = np.where(addresses % PAGE_BYTES, lengths, lengths % PAGE_BYTES)
        own = aligned_pages(len(header) + int((copied + -copied % PAGE_BYTES).sum()))
        own.data[: len(header)] = header
        spans, address = np.empty((1 + 2 * len(lengths), 2), np.int64), own.ctypes.data
        spans[0] = address, len(header)
        count = gather_pages(addresses, lengths, Address(address) + len(header), spans[1:])
        return PageSpans(spans[: 1 + count], own)
