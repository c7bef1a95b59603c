"""Memory that is resident only where it has been written since it was last released."""

from __future__ import annotations

import mmap
from contextlib import suppress

import numpy as np


class SparseMemory:
    """Zeroed pages. A device that pins pages would not follow a release, so none may use these."""

    def __init__(self, nbytes: int) -> None:
        self._area = mmap.mmap(-1, nbytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self.array = np.frombuffer(self._area, np.uint8)

    def forbid_huge_pages(self) -> None:
        """Keep pages small. Call this after a registration, which may ask for huge ones."""
        with suppress(OSError):  # Linux may lack huge pages
            self._area.madvise(mmap.MADV_NOHUGEPAGE)

    def release(self, kept_start: int, kept_end: int) -> None:
        """Give all pages back to Linux but those of one range, which is aligned to pages."""
        assert kept_start % mmap.PAGESIZE == kept_end % mmap.PAGESIZE == 0
        self._area.madvise(mmap.MADV_DONTNEED, 0, kept_start)
        if kept_end < len(self._area):
            self._area.madvise(mmap.MADV_DONTNEED, kept_end)
