"""Memory that Linux maps for this process alone."""

from __future__ import annotations

import ctypes
import mmap
from contextlib import suppress

import numpy as np
from numpy.typing import NDArray

HUGE_PAGE_BYTES = 2 << 20

_madvise = ctypes.CDLL(None).madvise
_madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]


def anonymous_memory(nbytes: int) -> NDArray[np.uint8]:
    """Allocate page-aligned zeroed memory, in huge pages if it is large enough.

    System calls displace TLB entries, so small pages would cost a page walk every 4 KiB.
    """
    if nbytes < HUGE_PAGE_BYTES:
        return np.frombuffer(_private(max(nbytes, 1)), np.uint8)[:nbytes]
    # The extra page allows alignment; untouched memory costs nothing.
    area = _private(nbytes + HUGE_PAGE_BYTES)
    with suppress(OSError):  # Linux may lack huge pages
        area.madvise(mmap.MADV_HUGEPAGE)
    memory = np.frombuffer(area, np.uint8)
    start = -int(memory.ctypes.data) % HUGE_PAGE_BYTES
    return memory[start : start + nbytes]


def advise_huge_pages(address: int, nbytes: int) -> None:
    """Ask Linux to back a range with huge pages, which saves page faults and lookups."""
    first = address + -address % mmap.PAGESIZE
    end = (address + nbytes) // mmap.PAGESIZE * mmap.PAGESIZE
    if end - first >= HUGE_PAGE_BYTES:
        _madvise(first, end - first, mmap.MADV_HUGEPAGE)


def _private(nbytes: int) -> mmap.mmap:
    """Map private memory. Shared memory, the default, has other rules for huge pages, and would let
    a forked child write into the parent's regions."""
    return mmap.mmap(-1, nbytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
