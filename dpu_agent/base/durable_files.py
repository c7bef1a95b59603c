"""Writes private files so that a crash leaves either the old content or the new."""

from __future__ import annotations

import ctypes
import errno
import os
import stat
from pathlib import Path

_TICK_NS = 1000
_FALLOC_FL_KEEP_SIZE = 1
_fallocate = ctypes.CDLL(None, use_errno=True).fallocate
_fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64


def sync_directory(path: Path) -> None:
    """Make a directory's names durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def reserve_room(descriptor: int, nbytes: int) -> None:
    """Allocate the room for a file to grow to ``nbytes``, if its file system can do that."""
    size = os.fstat(descriptor).st_size
    if nbytes <= size or not _fallocate(descriptor, _FALLOC_FL_KEEP_SIZE, size, nbytes - size):
        return
    if (number := ctypes.get_errno()) != errno.EOPNOTSUPP:
        raise OSError(number, os.strerror(number))


def create_private(path: Path, like: os.stat_result) -> int:
    """Create a file of mode 0600. Root gives it the owner of ``like``, who runs the agent."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        if os.geteuid() == 0 and like.st_uid != 0:
            os.fchown(descriptor, like.st_uid, like.st_gid)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def create_private_folder(path: Path) -> None:
    """Create a missing folder of mode 0700, durably. Root gives it the owner of its parent."""
    if os.path.lexists(path):
        return
    path.mkdir(0o700)
    if os.geteuid() == 0:
        like = path.parent.stat()
        os.chown(path, like.st_uid, like.st_gid, follow_symlinks=False)
    sync_directory(path.parent)


def write_durably(path: Path, content: str | bytes, *, keeps_access: bool = False) -> None:
    """Create or replace a file. Only one writer may do so at a time.

    With ``keeps_access``, a file that its group may read stays so.
    """
    before = (path if path.exists() else path.parent).stat()
    # The name is fixed, so the next write removes the keys that a crash has left in a draft.
    draft = path.with_name(f".{path.name}.new")
    draft.unlink(missing_ok=True)
    try:
        with open(create_private(draft, before), "wb") as file:
            if keeps_access and stat.S_ISREG(before.st_mode) and before.st_mode & stat.S_IRGRP:
                os.fchown(file.fileno(), -1, before.st_gid)
                os.fchmod(file.fileno(), stat.S_IMODE(before.st_mode))
            file.write(content.encode() if isinstance(content, str) else content)
            file.flush()
            # Agents notice a change by stat, but Linux reuses inodes and its file times are coarse.
            changed_ns = max(os.fstat(file.fileno()).st_mtime_ns, before.st_mtime_ns + _TICK_NS)
            os.utime(file.fileno(), ns=(changed_ns, changed_ns))
            os.fsync(file.fileno())
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)
    sync_directory(path.parent)
