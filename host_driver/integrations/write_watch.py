"""A watch that tells a write to a file from a change of its metadata, which times cannot."""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import weakref
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from host_driver.integrations.file_digests import file_system_of
from host_driver.integrations.file_history import Stamp

_LOCAL_FILE_SYSTEMS = ("ext4", "xfs", "btrfs", "zfs", "tmpfs", "overlay")
"""On others, a write may bypass this kernel."""
_IN_MODIFY = 0x2
_IN_CLOSE_WRITE = 0x8
"""The only event of a write through ``mmap``."""
_IN_MOVE_SELF = 0x800
_IN_ONESHOT = 0x8000_0000
_MASK = ctypes.c_uint32(_IN_MODIFY | _IN_CLOSE_WRITE | _IN_MOVE_SELF | _IN_ONESHOT)


class WriteWatch:
    """Watches the inodes of local files with inotify, as far as the user's limits allow.

    The kernel drops an inode's watch at its first event. So no event is read, and forked processes
    get the same answers.
    """

    def __init__(self, paths: Iterable[Path]) -> None:
        libc = ctypes.CDLL(None)
        self._watches: dict[tuple[int, int], int] = {}
        self._inotify = libc.inotify_init1(os.O_CLOEXEC)
        if self._inotify < 0:
            return
        weakref.finalize(self, os.close, self._inotify)
        for path in paths:
            with suppress(OSError), path.open("rb") as file:
                opened = Path(f"/proc/self/fd/{file.fileno()}")  # the path may be replaced
                if file_system_of(opened) in _LOCAL_FILE_SYSTEMS:
                    stamp = Stamp.of(opened)
                    watch = libc.inotify_add_watch(self._inotify, bytes(opened), _MASK)
                    if self._is_active(watch):
                        self._watches[stamp.device, stamp.inode] = watch

    def has_seen_writer(self, stamp: Stamp) -> bool:
        """Whether a file was written, closed by a writer, moved or deleted."""
        watch = self._watches.get((stamp.device, stamp.inode))
        return watch is not None and not self._is_active(watch)

    def proves_unwritten(self, path: Path, stamp: Stamp) -> bool:
        """Whether no process can have written to a file since the watch began."""
        # The lease comes first: a writer that has gone by then has left its event.
        is_watched = (stamp.device, stamp.inode) in self._watches
        return is_watched and _can_lease(path) and not self.has_seen_writer(stamp)

    def _is_active(self, watch: int) -> bool:
        return f"inotify wd:{watch:x} " in Path(f"/proc/self/fdinfo/{self._inotify}").read_text()


def _can_lease(path: Path) -> bool:
    """Whether the kernel grants a read lease: to a file's owner, if it has no writer or mapper."""
    with suppress(OSError), path.open("rb") as file:
        # A writer that arrives now raises a signal, and the usual SIGIO would end the engine.
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)  # a forked child keeps the file open
        return True
    return False
