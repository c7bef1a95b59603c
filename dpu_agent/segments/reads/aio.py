"""Linux AIO: its structs from ``linux/aio_abi.h``, and a context that reads without a thread."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import platform
from typing import NamedTuple

import numpy as np

from dpu_agent.segments.direct_file import aligned_buffer
from dpu_agent.segments.layout import PAGE_BYTES
from kvlane.kernels.native.records import Address, dtype_of, field


class Iocb:
    """A request, ``struct iocb``."""

    aio_data: int
    aio_key: int = field("u4")
    aio_rw_flags: int = field("u4")
    aio_lio_opcode: int = field("u2")
    aio_reqprio: int = field("i2")
    aio_fildes: int = field("i4")
    aio_buf: Address[Iovec]
    aio_nbytes: int
    aio_offset: int
    aio_reserved2: int
    aio_flags: int = field("u4")
    aio_resfd: int = field("i4")


class IoEvent:
    """A completion, ``struct io_event``."""

    aio_data: int
    obj: Address[Iocb]
    res: int
    res2: int


class Iovec:
    """One buffer of a request, ``struct iovec``."""

    iov_base: Address[bytes]
    iov_len: int


IOCB = dtype_of(Iocb)
IO_EVENT = dtype_of(IoEvent)
IOVEC = dtype_of(Iovec)
_IOCB_CMD_PREADV, _IOCB_FLAG_RESFD, _RWF_NOWAIT = 7, 1, 8
_BEYOND_ANY_FILE = 1 << 50


class SystemCalls(NamedTuple):
    """The numbers of the calls for which not every C library has a function."""

    io_setup: int
    io_destroy: int
    io_submit: int
    io_getevents: int
    preadv2: int
    statx: int


_CALLS = {
    "x86_64": SystemCalls(206, 207, 209, 208, 327, 332),
    "aarch64": SystemCalls(0, 1, 2, 4, 286, 291),
}
_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long


def system_calls() -> SystemCalls:
    """Return this machine's numbers, or raise ``OSError``."""
    if platform.machine() not in _CALLS:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    return _CALLS[platform.machine()]


def _call(number: int, *arguments: int) -> None:
    if _libc.syscall(*map(ctypes.c_long, (number, *arguments))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def refusal_of(fd: int) -> str:
    """Return why a read of this file could block the thread that submits it, or ""."""
    if not fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT:
        return "the files are open without O_DIRECT"
    page = np.frombuffer(aligned_buffer(PAGE_BYTES), np.uint8)
    vector = np.array([(page.ctypes.data, PAGE_BYTES)], IOVEC)
    try:  # Linux checks the flag before it finds that there is nothing to read
        _call(system_calls().preadv2, fd, vector.ctypes.data, 1, _BEYOND_ANY_FILE, 0, _RWF_NOWAIT)
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.ENOSYS):
            return "the file system has no reads with RWF_NOWAIT"
    return ""


class AioContext:
    """Takes up to ``depth`` vectored reads. Each signals ``event_fd`` when it ends.

    A read that would wait for a lock fails instead. A full device queue may block its submitter.
    """

    def __init__(self, depth: int, event_fd: int) -> None:
        """Raise ``OSError`` if Linux has no AIO, or fs.aio-max-nr is used up."""
        self.calls, handle = system_calls(), ctypes.c_long(0)
        _call(self.calls.io_setup, depth, ctypes.addressof(handle))
        self.handle = handle.value
        self.blank = np.zeros((), IOCB)
        """A request that lacks only its file, its offset and its buffers."""
        self.blank["aio_lio_opcode"], self.blank["aio_rw_flags"] = _IOCB_CMD_PREADV, _RWF_NOWAIT
        self.blank["aio_flags"], self.blank["aio_resfd"] = _IOCB_FLAG_RESFD, event_fd

    def close(self) -> None:
        """Wait for the reads in flight, and free the context."""
        _call(self.calls.io_destroy, self.handle)
