"""The history of a model's files: the states that engines have seen, and their digests.

All processes of a user share it. Where it cannot be written, files are hashed again.
"""

from __future__ import annotations

import fcntl
import json
import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

MAX_RECORDS = 16
"""The number of records that are kept of each file."""


class Stamp(NamedTuple):
    """The metadata that a write or a replacement changes."""

    device: int
    inode: int
    size_bytes: int
    mtime_ns: int
    ctime_ns: int

    @classmethod
    def of(cls, path: Path) -> Stamp:
        """Read a file's stamp. Opening it makes NFS renew its cached attributes."""
        with path.open("rb") as file:
            own = os.fstat(file.fileno())
        return cls(own.st_dev, own.st_ino, own.st_size, own.st_mtime_ns, own.st_ctime_ns)


class Record(NamedTuple):
    """A file's state at one time."""

    seen_ns: int
    stamp: Stamp
    digest: str


def records_of(path: Path) -> list[Record]:
    """Return a file's intact records, the newest first."""
    records = []
    with suppress(OSError):
        for file in _folder_of(path).glob("*.json"):
            with suppress(OSError, ValueError, TypeError):
                seen_ns, stamp, digest = json.loads(file.read_bytes())
                if digest:  # earlier releases also recorded files that they had not read
                    records.append(Record(int(seen_ns), Stamp(*map(int, stamp)), str(digest)))
    return sorted(records, reverse=True)


def add_record(path: Path, record: Record) -> None:
    """Remember a file's state, and forget the oldest ones."""
    with suppress(OSError):
        folder = _folder_of(path)
        (folder / f"{record.seen_ns}.json").write_text(json.dumps(record))
        for file in sorted(folder.glob("*.json"))[:-MAX_RECORDS]:
            file.unlink()


@contextmanager
def claim(path: Path) -> Iterator[bool]:
    """Reserve the hashing of a file; yield False if another thread or process has done so."""
    with ExitStack() as held:
        is_free = True
        try:
            lock = held.enter_context((_folder_of(path) / "lock").open("ab"))
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            held.callback(fcntl.flock, lock, fcntl.LOCK_UN)  # a forked child keeps the file open
        except OSError as error:
            is_free = not isinstance(error, BlockingIOError)
        yield is_free


def _cache_root() -> Path:
    """Return kvlane's cache. ``jit`` would import numba, which stops vLLM's CPU workers."""
    caches = os.environ.get("XDG_CACHE_HOME") or Path("/", os.path.expanduser("~"), ".cache")
    return Path(os.environ.get("KVLANE_CACHE_DIR") or Path(caches, "kvlane"))


def _folder_of(path: Path) -> Path:
    """Return the folder of a file's records: in kvlane's cache, or else in the temporary folder."""
    name = blake2b(os.fsencode(path.absolute()), digest_size=16).hexdigest()
    with suppress(OSError):
        folder = _cache_root() / "digests-v1" / name
        folder.mkdir(parents=True, exist_ok=True)
        if os.access(folder, os.W_OK):
            return folder
    spare = Path(tempfile.gettempdir(), f"kvlane-digests-v1-{os.geteuid()}")
    spare.mkdir(stat.S_IRWXU, exist_ok=True)
    status = spare.lstat()
    if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise PermissionError(f"other users can write to {spare}")
    (spare / name).mkdir(exist_ok=True)
    return spare / name
