"""The bytes of a backup's manifest. Nothing here does I/O.

    manifest = "KVBK" | version (4) | length of the summary (4) | summary | SHA-256 | contents

The SHA-256 covers all before it, and the summary has that of the contents.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from hashlib import sha256
from typing import Any

import numpy as np
from google.protobuf.message import DecodeError

from dpu_agent.core.block_entries import ENTRY, Entries
from kvlane.control.v1.backups_pb2 import BackupContents, BackupSummary
from kvlane.errors import CapacityError, StorageFormatError
from kvlane.limits import MAX_BACKUP_MANIFEST_BYTES, MAX_BLOCK_BYTES

_MAGIC, _VERSION, _DIGEST_BYTES = b"KVBK", 3, 32
_START = struct.Struct("<4sII")
HEAD_BYTES = 1024
"""A manifest's summary lies within its first bytes."""
_ENTRY_OF_VERSION_1 = np.dtype(
    [
        ("key", "V32"),
        ("length", "<u4"),
        ("checksum", "<u4"),
        ("stored_length", "<u4"),
        ("stored_checksum", "<u4"),
        ("tenant", "<u8"),
        ("flags", "<u4"),
        ("pack", "<u4"),
        ("offset", "<u4"),
    ]
)
_ENTRY_OF_VERSION_2 = np.dtype(ENTRY.descr[:-1])


@dataclass(slots=True)
class Backup:
    """A parsed manifest."""

    summary: BackupSummary
    contents: BackupContents
    """Its ``entries`` are empty."""
    entries: Entries

    @property
    def packs(self) -> dict[str, int]:
        """The size of each pack by name, in the order in which the entries count them."""
        sizes = zip(self.contents.packs, self.contents.pack_bytes, strict=True)
        return {digest.hex(): nbytes for digest, nbytes in sizes}

    def name_packs(self, packs: list[tuple[str, int]]) -> None:
        """List those of these names and sizes that the entries refer to, each once."""
        used, places = np.unique(self.entries["pack"], return_inverse=True)
        sizes = dict(packs[number] for number in used.tolist())
        numbers = {name: number for number, name in enumerate(sizes)}
        self.entries["pack"] = np.array([numbers[packs[n][0]] for n in used], np.uint32)[places]
        self.contents.packs[:], self.contents.pack_bytes[:] = (
            map(bytes.fromhex, sizes),
            sizes.values(),
        )

    def emit(self) -> bytes:
        """Serialise the manifest."""
        if self.contents.ByteSize() + self.entries.nbytes + HEAD_BYTES > MAX_BACKUP_MANIFEST_BYTES:
            raise CapacityError(
                f"{len(self.entries)} blocks and the conversations exceed a manifest's "
                f"{MAX_BACKUP_MANIFEST_BYTES} bytes; set backup.ordinary_blocks to false"
            )
        parts = self.contents, BackupContents(entries=self.entries.tobytes())
        body = b"".join(each.SerializeToString() for each in parts)
        self.summary.contents_sha256 = sha256(body).digest()
        summary = self.summary.SerializeToString()
        head = _START.pack(_MAGIC, _VERSION, len(summary)) + summary
        return head + sha256(head).digest() + body


def parse_summary(raw: memoryview) -> tuple[BackupSummary, int]:
    """Return the summary, and where the contents begin; errors have only the cause."""
    magic, version, nbytes = _START.unpack(bytes(raw[: _START.size]).ljust(_START.size, b"\0"))
    if magic != _MAGIC:
        raise StorageFormatError("its manifest is cut short or not of kvlane")
    end = _START.size + nbytes
    if version > _VERSION:
        raise StorageFormatError(f"its manifest has version {version}, of a newer kvlane")
    if raw[end : end + _DIGEST_BYTES] != sha256(raw[:end]).digest():
        raise StorageFormatError("its manifest is damaged or cut short")
    return _parsed(BackupSummary, raw[_START.size : end]), end + _DIGEST_BYTES


def parse_backup(raw: memoryview) -> Backup:
    """Parse and check a whole manifest."""
    summary, start = parse_summary(raw)
    if sha256(raw[start:]).digest() != summary.contents_sha256:
        raise StorageFormatError("its manifest is damaged or cut short")
    contents = _parsed(BackupContents, raw[start:])
    entries = _entries_in(contents.entries, version=_START.unpack_from(raw)[1])
    sizes = np.array([*contents.pack_bytes, 0])
    contents.ClearField("entries")
    ends = entries["offset"].astype(np.int64) + entries["stored_length"]
    is_sound = ends <= sizes[np.minimum(entries["pack"], len(sizes) - 1)]
    is_sound &= (entries["stored_length"] > 0) & (entries["stored_length"] <= entries["length"])
    is_sound &= entries["length"] <= MAX_BLOCK_BYTES
    is_listed = len(set(contents.packs)) == len(contents.packs) == len(sizes) - 1
    if not (is_listed and is_sound.all() and sizes.max() <= MAX_BLOCK_BYTES):
        raise StorageFormatError("its manifest contradicts itself")
    return Backup(summary, contents, entries)


def _entries_in(table: bytes, version: int) -> Entries:
    """Earlier versions get zeros in the new fields, so no later backup builds on version 1."""
    row = {1: _ENTRY_OF_VERSION_1, 2: _ENTRY_OF_VERSION_2}.get(version, ENTRY)
    if len(table) % row.itemsize:
        raise StorageFormatError("its manifest contradicts itself")
    saved = np.frombuffer(table, row)
    if row is ENTRY:
        return saved
    entries = np.zeros(len(saved), ENTRY)
    entries[list(row.names or ())] = saved
    return entries


def _parsed(kind: Any, raw: memoryview) -> Any:
    try:
        return kind.FromString(bytes(raw))
    except DecodeError:
        raise StorageFormatError("its manifest contradicts itself") from None
