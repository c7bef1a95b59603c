"""The bytes of a backup's manifest and of its parts. Nothing here does I/O.

    manifest = "KVBK" | version (4) | length of the summary (4) | summary | SHA-256 | contents

The SHA-256 covers all before it, the summary has that of the contents, and these have that of each
part. A part is a ``BackupContents`` with only blocks, or only conversations.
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
from kvlane.errors import StorageFormatError
from kvlane.limits import MAX_BLOCK_BYTES

_MAGIC, _VERSION, _DIGEST_BYTES = b"KVBK", 7, 32
_FIRST_WITH_CLEARS = 7
_START = struct.Struct("<4sII")
HEAD_BYTES = 1024
"""A manifest's summary lies within its first bytes."""
_SAVED_ENTRY = np.dtype(
    [
        ("key", "V32"),
        ("length", "<u4"),
        ("checksum", "<u4"),
        ("write", "<u8"),
        ("stored_length", "<u4"),
        ("stored_checksum", "<u4"),
        ("tenant", "<u8"),
        ("flags", "<u4"),
        ("pack_number", "<u4"),
        ("offset", "<u4"),
        ("digest", "V16"),
        ("stamp", "<i8"),
    ]
)
_LACKING = {1: ("write", "digest", "stamp"), 2: ("stamp",)}
"""The fields that earlier versions lack. They read as zeros, so no backup builds on version 1."""
_CONTRADICTS = "its manifest contradicts itself"


@dataclass(slots=True)
class Backup:
    """A parsed manifest."""

    summary: BackupSummary
    contents: BackupContents
    """Its ``entries`` and its lists of packs are empty."""
    entries: Entries
    """The blocks that follow those of ``contents.block_parts``."""
    has_saved_clears: bool = True
    """Whether its log's record of clears was written before it, so that a missing one is lost."""

    def emit(self) -> bytes:
        """Serialise the manifest."""
        body = b"".join(each.SerializeToString() for each in (self.contents, listing(self.entries)))
        self.summary.contents_sha256 = sha256(body).digest()
        summary = self.summary.SerializeToString()
        head = _START.pack(_MAGIC, _VERSION, len(summary)) + summary
        return head + sha256(head).digest() + body


def listing(entries: Entries) -> BackupContents:
    """Return a message with some blocks and their packs."""
    names, firsts, numbers = np.unique(entries["pack"], return_index=True, return_inverse=True)
    saved = np.zeros(len(entries), _SAVED_ENTRY)
    _copy_fields(entries, saved)
    saved["pack_number"] = numbers
    sizes = entries["pack_bytes"][firsts].tolist()
    contents = BackupContents(packs=names.tolist(), pack_bytes=sizes, entries=saved.tobytes())
    if entries["stored_s"].any():
        contents.stored_s = entries["stored_s"].tobytes()
    return contents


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
    """Parse and check a manifest, without its parts."""
    summary, start = parse_summary(raw)
    if sha256(raw[start:]).digest() != summary.contents_sha256:
        raise StorageFormatError("its manifest is damaged or cut short")
    contents = _parsed(BackupContents, raw[start:])
    entries = entries_in(contents, version := _START.unpack_from(raw)[1])
    parts = *contents.block_parts, *contents.conversation_parts
    if any(len(part.sha256) != _DIGEST_BYTES for part in parts):
        raise StorageFormatError(_CONTRADICTS)
    for name in ("entries", "packs", "pack_bytes", "stored_s"):
        contents.ClearField(name)
    # The cleared fields keep their memory for as long as their message lives.
    contents = BackupContents.FromString(contents.SerializeToString())
    return Backup(summary, contents, entries, version >= _FIRST_WITH_CLEARS)


def parse_part(raw: memoryview, digest: bytes) -> BackupContents:
    """Parse and check a part."""
    if sha256(raw).digest() != digest:
        raise StorageFormatError(f"the part {digest.hex()} of its manifest is missing or damaged")
    contents: BackupContents = _parsed(BackupContents, raw)
    return contents


def entries_in(contents: BackupContents, version: int = _VERSION) -> Entries:
    """Return the checked blocks of a manifest's contents, or of a part."""
    row = np.dtype(
        [each for each in _SAVED_ENTRY.descr if each[0] not in _LACKING.get(version, ())]
    )
    table, names, sizes = contents.entries, list(contents.packs), list(contents.pack_bytes)
    is_listed = len(set(names)) == len(names) == len(sizes) and {*map(len, names)} <= {
        _DIGEST_BYTES
    }
    if len(table) % row.itemsize or not is_listed or max(sizes, default=0) > MAX_BLOCK_BYTES:
        raise StorageFormatError(_CONTRADICTS)
    saved = np.frombuffer(table, row)
    if (saved["pack_number"] >= len(names)).any():
        raise StorageFormatError(_CONTRADICTS)
    entries = np.zeros(len(saved), ENTRY)
    _copy_fields(saved, entries)
    if len(stored_s := contents.stored_s) not in (0, entries["stored_s"].nbytes):
        raise StorageFormatError(_CONTRADICTS)
    if stored_s:
        entries["stored_s"] = np.frombuffer(stored_s, ENTRY["stored_s"])
    entries["pack"] = np.frombuffer(b"".join(names), ENTRY["pack"])[saved["pack_number"]]
    entries["pack_bytes"] = np.array(sizes, np.uint32)[saved["pack_number"]]
    is_sound = (
        entries["offset"].astype(np.int64) + entries["stored_length"] <= entries["pack_bytes"]
    )
    is_sound &= (entries["stored_length"] > 0) & (entries["stored_length"] <= entries["length"])
    if not (is_sound & (entries["length"] <= MAX_BLOCK_BYTES)).all():
        raise StorageFormatError(_CONTRADICTS)
    return entries


def _copy_fields(source: Any, target: Any) -> None:
    for name in set(source.dtype.names) & set(target.dtype.names):
        target[name] = source[name]


def _parsed(kind: Any, raw: memoryview) -> Any:
    try:
        return kind.FromString(bytes(raw))
    except DecodeError:
        raise StorageFormatError(_CONTRADICTS) from None
