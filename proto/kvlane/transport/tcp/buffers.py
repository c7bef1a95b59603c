"""The buffers that a TCP device lends to its queue pairs, so that an idle one holds none."""

from __future__ import annotations

import mmap
from typing import Any

import numpy as np

from kvlane.limits import MAX_TCP_BUFFERS, TCP_BUFFER_BYTES


class BufferPool:
    """Linux gives a buffer its pages at their first use. Kernels take the first free buffer."""

    def __init__(self, device: Any) -> None:
        """``device`` is the device's record."""
        area = mmap.mmap(-1, MAX_TCP_BUFFERS * TCP_BUFFER_BYTES, flags=mmap.MAP_PRIVATE)
        self._memory = np.frombuffer(area, np.uint8)
        self._borrowers = np.zeros(MAX_TCP_BUFFERS, np.int64)
        device["buffers"] = self._memory.ctypes.data
        device["borrowers"] = self._borrowers.ctypes.data

    def reclaim(self, handle: int) -> None:
        """Take back the buffers of a closed queue pair."""
        self._borrowers[self._borrowers == handle] = 0
