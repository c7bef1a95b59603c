"""Reads and writes whole pages of a segment file, with or without O_DIRECT."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np

from dpu_agent.segments.layout import PAGE_BYTES

Transfer = Callable[[int, Sequence[Any], int], int]
"""``os.preadv`` or ``os.pwritev``."""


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
    return memoryview((ctypes.c_char * nbytes).from_address(address)).cast("B")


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
    left = [buffer for buffer in buffers if len(buffer)]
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
        left = _after(left, moved)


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
