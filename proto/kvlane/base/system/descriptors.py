"""Linux's descriptors for memory and for processes, through the C library.

Pythons that are built for old systems, such as conda-forge's, lack these names in ``os`` and
``fcntl``. The numbers are the same on x86-64 and aarch64.
"""

from __future__ import annotations

import ctypes
import os

MFD_ALLOW_SEALING = 0x2
MFD_HUGETLB = 0x4
MFD_HUGE_2MB = 21 << 26
F_ADD_SEALS = 1033
F_GET_SEALS = 1034
F_SEAL_SHRINK = 0x2
F_SEAL_GROW = 0x4
F_SEAL_FUTURE_WRITE = 0x10

_MFD_CLOEXEC = 0x1
_SYS_PIDFD_OPEN = 434  # glibc has a function for it only since 2.36
_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str, flags: int = 0) -> int:
    """Create a file in memory, which is closed on exec; raise ``OSError``."""
    return _checked(_libc.memfd_create(os.fsencode(name), flags | _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Open a descriptor that becomes readable when the process ends; raise ``OSError``."""
    return _checked(_libc.syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0))))


def _checked(fd: int) -> int:
    if fd < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return fd
