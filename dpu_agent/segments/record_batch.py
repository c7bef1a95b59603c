"""Records as arrays, so that an append costs Python the same for one block and for hundreds."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, overload

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.entry_list import DESCRIBING
from dpu_agent.segments.layout import ENTRY, EntryKind
from dpu_agent.segments.requests import Record
from kvlane.capsule import KeyArray
from kvlane.kernels.native.records import Address


@dataclass(frozen=True, slots=True, eq=False)
class RecordBatch(Sequence[Record]):
    """The caller must change neither the arrays nor the blocks until their ticket completes."""

    entries: Any
    """An array of ``ENTRY``. The log adds the shadows, and the sequence numbers that are 0."""
    addresses: NDArray[np.int64]

    @classmethod
    def of_blocks(
        cls,
        keys: KeyArray,
        addresses: NDArray[np.int64],
        lengths: NDArray[np.int64],
        checksums: NDArray[np.int64],
    ) -> RecordBatch:
        """Describe blocks whose other fields are 0."""
        entries = np.zeros(len(keys), ENTRY)
        entries["key"] = keys.view(ENTRY["key"])[:, 0]
        entries["length"], entries["checksum"] = lengths, checksums
        entries["kind"] = EntryKind.BLOCK.value
        return cls(entries, addresses)

    @classmethod
    def checked(cls, records: Sequence[Record], max_block_bytes: int) -> RecordBatch:
        """Return records as a batch, or raise ``ConfigError`` as ``Record.validate`` does."""
        if isinstance(records, RecordBatch):
            lengths = records.entries["length"]
            for row in ((lengths == 0) | (lengths > max_block_bytes)).nonzero()[0].tolist():
                records[row].validate(max_block_bytes)
            return records
        for record in records:
            record.validate(max_block_bytes)
        addresses = np.array([record.address for record in records], np.int64)
        return cls(np.array([*map(_entry_of, records)], ENTRY), addresses)

    def __len__(self) -> int:
        return len(self.addresses)

    @overload
    def __getitem__(self, which: int) -> Record: ...

    @overload
    def __getitem__(self, which: slice) -> RecordBatch: ...

    def __getitem__(self, which: int | slice) -> Record | RecordBatch:
        if isinstance(which, slice):
            return RecordBatch(self.entries[which], self.addresses[which])
        entry = self.entries[which]
        address: Address[bytes] = Address(self.addresses.item(which))
        return Record(entry["key"].tobytes(), address, *entry[DESCRIBING].item())

    def __iter__(self) -> Iterator[Record]:
        fields = (self.entries[name].tolist() for name in DESCRIBING)
        return map(Record, self.entries["key"].tolist(), self.addresses.tolist(), *fields)


def _entry_of(record: Record) -> tuple[Any, ...]:
    head = record.key, record.tag, 0, 0, record.length, record.checksum, EntryKind.BLOCK.value
    return *head, record.flags, record.encoding, 0, record.tenant, record.stamp
