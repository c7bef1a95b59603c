"""Reads and writes whole pages of a segment file, with or without O_DIRECT."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.layout import PAGE_BYTES

Transfer = Callable[[int, Sequence[Any], int], int]
"""``os.preadv`` or ``os.pwritev``."""
_ALL_MEMORY = memoryview((ctypes.c_char * (1 << 62)).from_address(PAGE_BYTES)).cast("B")
"""All addresses from the second page on. A slice of it costs far less than a new view."""
_pwritev = ctypes.CDLL(None, use_errno=True).pwritev
_pwritev.argtypes = ctypes.c_int, ctypes.c_void_p, ctypes.c_int, ctypes.c_int64
_pwritev.restype = ctypes.c_ssize_t


class SegmentFile(Protocol):
    """A file of the log. Offsets and lengths are whole pages, and buffers are page-aligned."""

    def read(self, buffers: Sequence[memoryview], offset: int) -> None:
        """Fill all buffers from ``offset`` on. Raise ``OSError`` if the file is too short."""

    def write(self, buffers: Sequence[memoryview], offset: int) -> None:
        """Write all buffers from ``offset`` on, or raise ``OSError``."""

    def sync(self) -> None:
        """Flush all completed writes to stable storage (fdatasync)."""

    def nbytes(self) -> int:
        """Length of the file."""

    def close(self) -> None:
        """Close the file."""


def memory_at(address: int, nbytes: int) -> memoryview:
    """Return a view of the caller's memory. The caller must keep the memory alive."""
    return _ALL_MEMORY[address - PAGE_BYTES : address - PAGE_BYTES + nbytes]


class PageSpans(Sequence[memoryview]):
    """Buffers whose addresses are known, so that a kernel or Linux can walk them."""

    def __init__(self, spans: NDArray[np.int64], owner: object) -> None:
        """``spans`` has rows of address and length. ``owner`` is kept alive for their sake."""
        self.spans, self._owner = spans, owner

    def __len__(self) -> int:
        return len(self.spans)

    def __getitem__(self, which: int | slice) -> Any:
        if isinstance(which, slice):
            return PageSpans(self.spans[which], self._owner)
        return memory_at(*self.spans[which].tolist())


def spans_of(buffers: Sequence[memoryview]) -> NDArray[np.int64]:
    """Return a row of address and length for each buffer."""
    if isinstance(buffers, PageSpans):
        return buffers.spans
    rows = [(np.frombuffer(each, np.uint8).ctypes.data, len(each)) for each in buffers]
    return np.array(rows, np.int64).reshape(-1, 2)


def aligned_pages(nbytes: int) -> NDArray[np.uint8]:
    """Allocate zeroed, page-aligned memory from the heap, which spares a short use its mapping."""
    memory = np.zeros(nbytes + PAGE_BYTES, np.uint8)
    return memory[-memory.ctypes.data % PAGE_BYTES :][:nbytes]


def aligned_buffer(nbytes: int) -> memoryview:
    """Allocate zeroed, page-aligned memory."""
    return memoryview(mmap.mmap(-1, max(nbytes, PAGE_BYTES)))[:nbytes]


def failure_of(work: Callable[..., object], *arguments: object) -> OSError | None:
    """Call ``work``. Return its ``OSError``, or None if it succeeded."""
    try:
        work(*arguments)
    except OSError as error:
        return error
    return None


def transfer_all(transfer: Transfer, fd: int, buffers: Sequence[memoryview], offset: int) -> None:
    """Transfer all buffers. A short transfer resumes at a page boundary, as O_DIRECT requires."""
    left = list(filter(len, buffers))
    while left:
        moved = transfer(fd, left, offset)
        wanted = sum(map(len, left))
        if moved <= 0:
            raise OSError(errno.EIO, f"{wanted} bytes at {offset} cannot be moved: the file ends")
        if moved < wanted:
            moved -= moved % PAGE_BYTES
            if not moved:
                raise OSError(errno.EIO, f"less than a page moved at {offset}")
        offset += moved
        left = _after(left, moved) if moved < wanted else []


def _after(buffers: list[memoryview], nbytes: int) -> list[memoryview]:
    """Return the buffers without their first ``nbytes``."""
    for index, buffer in enumerate(buffers):
        if nbytes < len(buffer):
            return [buffer[nbytes:], *buffers[index + 1 :]]
        nbytes -= len(buffer)
    return []


class DescriptorFile:
    """A segment file on a descriptor, which it owns."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.descriptors = np.array([fd], np.int64)
        """The descriptor for a ``SegmentMap``; -1 once it is closed."""

    def read(self, buffers: Sequence[memoryview], offset: int) -> None:
        """Fill the buffers with preadv."""
        transfer_all(os.preadv, self._fd, buffers, offset)

    def write(self, buffers: Sequence[memoryview], offset: int) -> None:
        """Write the buffers with pwritev."""
        if isinstance(buffers, PageSpans):  # its rows are struct iovec
            spans = np.ascontiguousarray(buffers.spans)
            written = _pwritev(self._fd, spans.ctypes.data, len(spans), offset)
            if written == spans[:, 1].sum():
                return
            if written < 0 and (number := ctypes.get_errno()) != errno.EINTR:
                raise OSError(number, os.strerror(number))
        transfer_all(os.pwritev, self._fd, buffers, offset)

    def sync(self) -> None:
        """Flush the file with fdatasync."""
        os.fdatasync(self._fd)

    def nbytes(self) -> int:
        """Return the length of the file."""
        return os.fstat(self._fd).st_size

    def close(self) -> None:
        """Close the descriptor. Further calls do nothing."""
        fd, self._fd, self.descriptors[0] = self._fd, -1, -1
        if fd >= 0:
            os.close(fd)
