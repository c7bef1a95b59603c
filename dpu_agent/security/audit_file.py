"""Appends to the audit file, continues its chain after a restart, and rotates it.

Every write ends with a signature. A restart continues from the last signature and disowns the lines
behind it, so the agent never signs a line that someone added while it was stopped.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import mmap
import os
import re
import stat
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from dpu_agent.base.durable_files import sync_directory
from dpu_agent.security import audit_records as records
from dpu_agent.security.audit_config import AuditConfig
from dpu_agent.security.audit_keys import read_signing_key
from dpu_agent.security.audit_records import Record
from kvlane.base.text.saved_files import UnreadableFileError, open_text
from kvlane.errors import ConfigError

_DIGITS = 16
_NEWEST_FILES = 3
_PACKED = (".gz", ".zst", ".xz", ".bz2")
_log = logging.getLogger(__name__)


class AuditFile:
    """The open file and the end of its chain. One thread uses it at a time."""

    def __init__(self, config: AuditConfig, now_ns: int) -> None:
        """Lock the file and chain a start record; raise ``ConfigError`` if that is impossible."""
        self._path = Path(os.path.realpath(config.file))
        self._rotate_bytes = config.rotate_bytes
        self._key = read_signing_key(Path(config.signing_key_file))
        self._pending = bytearray()
        self._last = records.ORIGIN
        self._rotation_fails = False
        try:
            with ExitStack() as undo:
                self._descriptor = _open_locked(self._path)
                undo.callback(self.close)
                self._resume(now_ns)
                undo.pop_all()
        except OSError as error:
            is_taken = isinstance(error, BlockingIOError)
            cause = "another agent writes to it" if is_taken else error.strerror
            raise ConfigError(
                f"{config.file}: the audit log cannot be opened ({cause}); set audit.file to a "
                f"file of this agent alone, in a folder that it may write to"
            ) from None

    def add(self, kind: str, time_ns: int, fields: Mapping[str, object]) -> None:
        """Chain a record for the next ``flush``."""
        self._last = records.next_record(self._last, kind, time_ns, fields, self._key)
        self._pending += records.line_of(self._last).encode()

    def flush(self) -> None:
        """Write and sync. After an ``OSError`` the next call goes on at the same byte."""
        if self._pending:
            while self._pending:
                del self._pending[: os.write(self._descriptor, self._pending)]
            os.fdatasync(self._descriptor)

    def free_bytes(self) -> float:
        """Return the room on the file's disk, which is infinite if the disk states no size."""
        disk = os.fstatvfs(self._descriptor)
        return disk.f_bavail * disk.f_frsize if disk.f_blocks else float("inf")

    def rotate_if_due(self, now_ns: int) -> None:
        """Begin a new file if this one is full or was renamed. On failure this one grows on."""
        try:
            own = os.fstat(self._descriptor)
            if self._path.exists() and os.path.samestat(own, self._path.stat()):
                if not 0 < self._rotate_bytes <= own.st_size:
                    return
                self._rename()
            descriptor = _open_locked(self._path)
        except OSError as error:
            if not self._rotation_fails:
                _log.error("the audit log cannot be rotated (%s); its file keeps growing", error)
            self._rotation_fails = True
            return
        self.close()
        self._descriptor, self._rotation_fails = descriptor, False
        self.add("continue", now_ns, {"format": records.FORMAT})

    def close(self) -> None:
        """Release the file."""
        with suppress(OSError):
            os.close(self._descriptor)

    def _rename(self) -> None:
        name = Path(f"{self._path}.{self._last['seq']:0{_DIGITS}}")
        if name.exists():
            raise FileExistsError(f"{name} exists")
        self._path.rename(name)

    def _resume(self, now_ns: int) -> None:
        self._last, torn_lines = end_of_chain(self._path, self._key.public_key())
        size = os.fstat(self._descriptor).st_size
        if size and os.pread(self._descriptor, 1, size - 1) != b"\n":
            self._pending += b"\n"
        was_closed = self._last["kind"] == "close"
        fields = {"format": records.FORMAT, "was_closed": was_closed, "torn_lines": torn_lines}
        self.add("start", now_ns, fields)


def end_of_chain(path: Path, key: Ed25519PublicKey) -> tuple[Record, int]:
    """Return the record that a start follows, and the number of lines behind it. This only reads.

    Raises ``ConfigError`` for a file that is not this key's log, or ``OSError``.
    """
    signed, torn_lines = _last_signed(path) if path.exists() else (None, 0)
    if signed is None and torn_lines:
        with path.open("rb") as file:
            start = file.readline(len(records.LINE_START))
        # A power failure can leave zeros in place of the first write.
        if not records.LINE_START.startswith(start.strip(b"\0\n")):
            raise ConfigError(f"{path} is no audit log; set audit.file to a new file")
    if signed is None:
        signed, behind = _end_of_rotated(path, key)
        torn_lines += behind
    if signed and not records.is_signed_by(signed, key):
        raise ConfigError(
            f"{path}: record {signed['seq']} is not signed by audit.signing_key_file; "
            f"restore the log's key, or set audit.file to a new name to begin a new log"
        )
    return signed or records.ORIGIN, torn_lines


def _end_of_rotated(path: Path, key: Ed25519PublicKey) -> tuple[Record | None, int]:
    """Find the chain's end in a file that the agent or another program has renamed."""
    name = re.escape(path.name)
    rotated = {
        each for each in path.parent.iterdir() if re.match(rf"{name}[._-](\d|old)", each.name)
    }
    own = {each for each in rotated if re.fullmatch(rf"{name}\.\d{{{_DIGITS}}}", each.name)}
    ends = [_last_signed(max(own))] if own else []
    others = sorted(filter(Path.is_file, rotated - own), key=os.path.getmtime)
    for each in others[-_NEWEST_FILES:]:
        with suppress(OSError, UnreadableFileError):  # an archive must not keep the agent down
            end = _last_signed_of_packed(each) if each.suffix in _PACKED else _last_signed(each)
            if end[0] and records.is_signed_by(end[0], key):
                ends.append(end)
    found = ((signed, behind) for signed, behind in ends if signed)
    return max(found, key=lambda end: end[0]["time"], default=(None, 0))


def _open_locked(path: Path) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
    with ExitStack() as undo:
        undo.callback(os.close, descriptor)
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "it is no regular file")
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        sync_directory(path.parent)
        undo.pop_all()
    return descriptor


def _last_signed(path: Path) -> tuple[Record | None, int]:
    """Return a file's last record with a signature, and the number of lines behind it."""
    if not path.stat().st_size:
        return None, 0
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        end, behind = len(content), 0
        while end > 0:
            start = content.rfind(b"\n", 0, end) + 1
            line = content[start : min(end, start + records.MAX_LINE_CHARS)]
            record = records.parse_record(line)
            if record and "signature" in record:
                return record, behind
            behind += bool(line.strip())
            end = start - 1
    return None, behind


def _last_signed_of_packed(path: Path) -> tuple[Record | None, int]:
    """Do the same for a compressed file, which can only be read from its start."""
    signed, behind = None, 0
    with open_text(path, errors="replace") as text:
        for line in iter(lambda: text.readline(records.MAX_LINE_CHARS), ""):
            record = records.parse_record(line) if '"signature"' in line else None
            if record and "signature" in record:
                signed, behind = record, 0
            else:
                behind += bool(line.strip())
    return signed, behind
