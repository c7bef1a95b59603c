"""Digests of whole files. The processes of a host divide the files, and hash each once."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Collection
from contextlib import suppress
from hashlib import sha1, sha256
from pathlib import Path
from typing import Any

from blake3 import blake3

from host_driver.integrations.file_history import Record, Stamp, add_record, claim, records_of

HUB_HASH = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
"""The hub names a file as git does, or a large one by its SHA-256."""
_GIT_HASH_CHARS = 40
_READ_BYTES = 16 << 20
"""Each read waits for the interpreter's lock, which a serving engine holds most of the time."""
_CLAIM_PATIENCE_S = 600.0
"""The wait for other processes while none completes a file; they may be frozen."""
_CLAIM_POLL_S = 0.05
_TICK_S = 0.02
_COARSE_TICK_S = 2.0
_UNTIMED_FILE_SYSTEMS = ("tmpfs", "ramfs", "hugetlbfs", "squashfs", "erofs")
"""The first three set no time for a write through ``mmap``; images may have constant times."""


def hash_file(path: Path) -> str:
    """Hash every byte of a file. A blob gets the hub's hash, which is its name if it is intact."""
    hasher = _hasher_for(path)
    with path.open("rb", buffering=0) as file:
        while piece := file.read(_READ_BYTES):
            hasher.update(piece)
    return str(hasher.hexdigest())


def is_blob(path: Path) -> bool:
    """Whether a path names a file in the hub's cache by its hash."""
    return path.parent.name == "blobs" and bool(HUB_HASH.fullmatch(path.name))


def _hasher_for(path: Path) -> Any:
    if not is_blob(path):
        return blake3()
    if len(path.name) == _GIT_HASH_CHARS:
        return sha1(b"blob %d\0" % path.stat().st_size, usedforsecurity=False)
    return sha256()


def digests_of(paths: Collection[Path], began_ns: int) -> dict[Path, Record]:
    """Return a record with the digest of each file, for an engine that started at ``began_ns``.

    Raise ``OSError`` if a file cannot be read, or changes meanwhile.
    """
    found: dict[Path, Record] = {}
    progress_s = time.monotonic()
    while missing := [path for path in paths if path not in found]:
        is_overdue = time.monotonic() - progress_s > _CLAIM_PATIENCE_S
        for path in missing:
            with claim(path) as is_free:
                if is_free or is_overdue:
                    found[path] = remembered(path, Stamp.of(path), began_ns) or _hashed(path)
                    progress_s = time.monotonic()
        if found.keys().isdisjoint(missing):
            time.sleep(_CLAIM_POLL_S)
    return found


def record_once(path: Path, began_ns: int) -> None:
    """Hash a small file now, unless a process has done so since ``began_ns``."""
    if all(record.seen_ns < began_ns for record in records_of(path)):
        _hashed(path)


def remembered(path: Path, stamp: Stamp, began_ns: int) -> Record | None:
    """Return the record of a file with exactly this stamp, if one holds for this start."""
    oldest_ns = 0 if has_reliable_times(path) else began_ns
    for record in records_of(path):
        if record.stamp == stamp and record.seen_ns >= oldest_ns:
            return record
    return None


def _hashed(path: Path) -> Record:
    record = _read(path)
    if Stamp.of(path) != record.stamp:
        # The second pass tells a write from a change of metadata.
        again = _read(path)
        if again.digest != record.digest:
            raise OSError(f"{path} has changed while it was hashed")
        record = again
    add_record(path, record)
    return record


def _read(path: Path) -> Record:
    stamp = Stamp.of(path)
    seen_ns = time.time_ns()
    # A further write within one tick of the file system's clock would keep the stamp.
    tick_s = _TICK_S if stamp.ctime_ns % 10**9 else _COARSE_TICK_S
    if (seen_ns - stamp.ctime_ns) / 1e9 < tick_s:
        time.sleep(tick_s)
    return Record(seen_ns, stamp, hash_file(path))


def has_reliable_times(path: Path) -> bool:
    """Whether other bytes give a file another stamp."""
    return file_system_of(path) not in _UNTIMED_FILE_SYSTEMS


def file_system_of(path: Path) -> str:
    """Return the type of a file's file system, or "" if it is unknown."""
    with suppress(OSError), path.open("rb") as file:
        device = os.fstat(file.fileno()).st_dev
        number = f"{os.major(device)}:{os.minor(device)}"
        # A file on Btrfs or OverlayFS may have another device than its mount.
        details = Path(f"/proc/self/fdinfo/{file.fileno()}").read_text().splitlines()
        for mount in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
            words = mount.split()
            if words[2] == number or f"mnt_id:\t{words[0]}" in details:
                return mount.partition(" - ")[2].split()[0]
    return ""
