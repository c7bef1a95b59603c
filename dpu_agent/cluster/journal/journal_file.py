"""The file with a member's journal of deletions, of which each nvme directory has a mirror.

    "KVDJ" | version (4) | files_id (8) | synced length (8) | CRC-32 of all these (4),
    and then records: length (4) | CRC-32 (4) | Journal

Records are appended. The synced length follows each sync, so it tells damage from a record that a
crash has cut. The file is written anew at each start, and when it is mostly outdated.

Invariants:
- Mirrors are written and repaired only under the lock.
- The length of the sound mirrors is unknown (-1), or covers the head and at least one record.
"""

from __future__ import annotations

import errno
import logging
import os
import struct
import zlib
from collections.abc import Sequence
from pathlib import Path

from google.protobuf.message import DecodeError

from dpu_agent.base.durable_files import write_durably
from dpu_agent.base.mirrored_file import Mirrors
from kvlane.cluster.v1.gossip_pb2 import Journal
from kvlane.errors import StorageError

NAME = "deletions.journal"
_MAGIC, _VERSION, _VERSION_WITHOUT_LENGTH = b"KVDJ", 2, 1
_NAMES, _LENGTH, _CHECKSUM = struct.Struct("<4sIQ"), struct.Struct("<Q"), struct.Struct("<I")
_HEAD_BYTES = _NAMES.size + _LENGTH.size + _CHECKSUM.size
_RECORD = struct.Struct("<II")
_SLACK_BYTES = 1 << 20
_log = logging.getLogger(__name__)


class JournalFile(Mirrors):
    """One thread writes at a time, and any other may repair."""

    def __init__(self, directories: Sequence[Path], files_id: int | None) -> None:
        """Without a ``files_id``, the journal of any files is read, and none is written."""
        super().__init__(NAME, directories)
        self._files_id = files_id
        self._nbytes = -1
        """The length of every sound mirror."""

    def _assert_invariants(self) -> None:
        nbytes = self._nbytes  # ``fall_behind`` takes no lock
        assert self._lock.locked()
        assert nbytes == -1 or nbytes >= _HEAD_BYTES + _RECORD.size

    def read(self, readable: Sequence[str]) -> list[Journal]:
        """Return the records of all mirrors, or raise ``StorageError`` if each is damaged."""
        paths = [path for path in self.paths if path.parent in map(Path, readable)]
        mirrors = {path: self._parse(_bytes_of(path)) for path in paths if os.path.lexists(path)}
        damaged = [path for path, records in mirrors.items() if records is None]
        if damaged and not any(mirrors.values()):
            raise StorageError(
                f"{damaged[0]} is unreadable, damaged or of a newer release; delete it, start the "
                f"agent, and run `kvlane cluster keep` or `kvlane cluster drop`"
            )
        for path in damaged:
            _log.warning("%s is damaged, so its mirrors are used; check the disk", path)
        return [record for records in mirrors.values() for record in records or ()]

    def _parse(self, raw: bytes) -> list[Journal] | None:
        """Return a mirror's records, or None if it is damaged."""
        try:
            magic, version, files_id = _NAMES.unpack_from(raw)
            if (magic, version) == (_MAGIC, _VERSION_WITHOUT_LENGTH):
                records = _records_of_version_1(raw)
            else:
                (synced_bytes,) = _LENGTH.unpack_from(raw, _NAMES.size)
                records, end = _records_in(raw, _HEAD_BYTES)
                if not raw.startswith(_head_of(files_id, synced_bytes)) or end < synced_bytes:
                    return None
        except (struct.error, DecodeError):
            return None
        if self._files_id not in (files_id, None):
            return []  # of files that were wiped
        return records or None

    def needs_whole(self, live_bytes: int) -> bool:
        """Return whether the next write must have the whole journal."""
        if self._nbytes > 2 * live_bytes + _SLACK_BYTES:
            return True
        lengths = map(_length_of, self.paths)
        return any(length not in (self._nbytes, None) for length in lengths)

    def write(self, part: Journal, *, whole: bool) -> bool:
        """Append a record, or replace all by it; return whether some mirror has it durably."""
        assert self._files_id is not None
        body = part.SerializeToString()
        record = _RECORD.pack(len(body), zlib.crc32(body)) + body
        with self._lock:
            at = _HEAD_BYTES if whole else self._nbytes
            head = _head_of(self._files_id, at + len(record))

            def write(path: Path) -> None:
                if whole:
                    write_durably(path, head + record)
                else:
                    _append(path, head, record, at)

            if is_saved := sum(self._try(write, path) for path in self.paths) > 0:
                self._nbytes = at + len(record)
            else:
                _log.warning("the journal of deletions is not saved; check the disk")
                self.fall_behind()
            self._assert_invariants()
            return is_saved

    def fall_behind(self) -> None:
        """Note a change that was not written, so that the next write has the whole journal."""
        self._nbytes = -1

    @property
    def lacks_changes(self) -> bool:
        """True until a write has succeeded, and after all mirrors have failed."""
        return self._nbytes < 0

    def _is_current(self, raw: bytes) -> bool:
        return len(raw) == self._nbytes and bool(self._parse(raw))

    def _differs(self, path: Path) -> bool:
        return not self._is_current(_bytes_of(path))

    def _write_mirror(self, path: Path) -> bool:
        """Copy a sound mirror. Without one, the next write replaces all."""
        self._assert_invariants()
        sources = (_bytes_of(each) for each in self.paths if each not in (path, *self._failed))
        if not (raw := next(filter(self._is_current, sources), b"")):
            self.fall_behind()
            return True
        return self._try(lambda path: write_durably(path, raw), path)


def _head_of(files_id: int, synced_bytes: int) -> bytes:
    fields = _NAMES.pack(_MAGIC, _VERSION, files_id) + _LENGTH.pack(synced_bytes)
    return fields + _CHECKSUM.pack(zlib.crc32(fields))


def _records_in(raw: bytes, at: int) -> tuple[list[Journal], int]:
    """Return the records before the first bad one, and the offset of that."""
    records = []
    while at + _RECORD.size < len(raw):
        length, checksum = _RECORD.unpack_from(raw, at)
        end = at + _RECORD.size + length
        if not length or end > len(raw) or zlib.crc32(body := raw[end - length : end]) != checksum:
            break
        records.append(Journal.FromString(body))
        at = end
    return records, at


def _records_of_version_1(raw: bytes) -> list[Journal]:
    """Return none if any record but the last is bad, which a crash may have cut."""
    records, at = _records_in(raw, _NAMES.size)
    length = int.from_bytes(raw[at : at + 4], "little")
    return [] if raw[at + _RECORD.size + length :].strip(b"\0") else records


def _bytes_of(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def _length_of(path: Path) -> int | None:
    """A mirror's length, 0 if it is missing, and None if its directory is."""
    try:
        return path.stat().st_size
    except OSError:
        return 0 if os.path.isdir(path.parent) else None


def _append(path: Path, head: bytes, record: bytes, at: int) -> None:
    with path.open("r+b") as file:
        if file.seek(0, os.SEEK_END) != at:
            raise OSError(errno.EIO, "it lacks earlier records")
        file.write(record)
        file.flush()
        os.fsync(file.fileno())
        file.seek(0)
        file.write(head)
