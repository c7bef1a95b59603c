"""The file with a member's journal of deletions, of which each nvme directory has a copy.

    "KVDJ" | version (4) | files_id (8), and then records: length (4) | CRC-32 (4) | Journal

Records are appended. The file is written anew at each start, and when it is mostly outdated.
"""

from __future__ import annotations

import logging
import os
import struct
import zlib
from collections.abc import Sequence
from pathlib import Path

from google.protobuf.message import DecodeError

from dpu_agent.base.durable_files import sync_directory
from kvlane.cluster.v1.gossip_pb2 import Journal
from kvlane.errors import StorageError

NAME = "deletions.journal"
_MAGIC, _VERSION = b"KVDJ", 1
_HEAD, _RECORD = struct.Struct("<4sIQ"), struct.Struct("<II")
_SLACK_BYTES = 1 << 20
_log = logging.getLogger(__name__)


class JournalFile:
    """One thread uses it at a time."""

    def __init__(self, directories: Sequence[Path], files_id: int | None) -> None:
        """Without a ``files_id``, the journal of any files is read, and none is written."""
        self._paths = [each / NAME for each in directories]
        self._head = _MAGIC, _VERSION, files_id
        self._nbytes = -1
        """The length of every sound copy."""

    def read(self, readable: Sequence[str]) -> list[Journal]:
        """Return the records of all copies, or raise ``StorageError`` if each is damaged."""
        paths = [path for path in self._paths if path.parent in map(Path, readable)]
        copies = {path: self._read(path) for path in paths if os.path.lexists(path)}
        if copies and all(each is None for each in copies.values()):
            raise StorageError(
                f"{next(iter(copies))} is unreadable, damaged or of a newer release; delete it to "
                f"serve the blocks as they are, among which deleted ones may be"
            )
        return [record for records in copies.values() for record in records or ()]

    def _read(self, path: Path) -> list[Journal] | None:
        records, at = list[Journal](), _HEAD.size
        try:
            raw = path.read_bytes()
            head = _HEAD.unpack_from(raw)
            if head[:2] != self._head[:2]:
                return None
            if self._head[2] not in (head[2], None):
                return []  # of files that were wiped
            while at + _RECORD.size < len(raw):
                length, checksum = _RECORD.unpack_from(raw, at)
                at += _RECORD.size + length
                if not length or zlib.crc32(body := raw[at - length : at]) != checksum:
                    # A crash may have cut the last record, but not the first.
                    return records if records and not raw[at:].strip(b"\0") else None
                records.append(Journal.FromString(body))
        except (OSError, struct.error, DecodeError):
            return None
        return records or None

    def needs_whole(self, live_bytes: int) -> bool:
        """Return whether the next write must have the whole journal."""
        if self._nbytes > 2 * live_bytes + _SLACK_BYTES:
            return True
        lengths = map(_length_of, self._paths)
        return any(length not in (self._nbytes, None) for length in lengths)

    def write(self, part: Journal, *, whole: bool) -> bool:
        """Append a record, or replace all by it; return whether some copy has it durably."""
        body = part.SerializeToString()
        raw = _HEAD.pack(*self._head) * whole + _RECORD.pack(len(body), zlib.crc32(body)) + body
        errors, former = [], self._nbytes
        self._nbytes = len(raw) + (0 if whole else former)
        for path in self._paths:
            try:
                if whole:
                    _write(draft := path.with_name(f".{NAME}.new"), raw, os.O_CREAT | os.O_TRUNC)
                    draft.replace(path)
                    sync_directory(path.parent)
                else:
                    _write(path, raw, os.O_APPEND)
            except OSError as error:
                errors.append(error)
        if errors and len(errors) == len(self._paths):
            _log.warning("the journal of deletions is not saved (%s); check the disk", errors[0])
            self._nbytes = -1
        return len(errors) < len(self._paths)

    def fall_behind(self) -> None:
        """Note a change that was not written, so that the next write has the whole journal."""
        self._nbytes = -1

    @property
    def is_behind(self) -> bool:
        """True until a write has succeeded, and after one has failed everywhere."""
        return self._nbytes < 0


def _length_of(path: Path) -> int | None:
    """A copy's length, 0 if it is missing, and None if its directory is."""
    try:
        return path.stat().st_size
    except OSError:
        return 0 if os.path.isdir(path.parent) else None


def _write(path: Path, raw: bytes, flags: int) -> None:
    with open(os.open(path, os.O_WRONLY | flags, 0o600), "wb") as file:
        file.write(raw)
        file.flush()
        os.fsync(file.fileno())
