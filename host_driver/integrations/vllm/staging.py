"""One copy thread's registered memory, as two buffers that the network and the device swap."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
from numpy.typing import NDArray

Wait = Callable[[], None]
"""Blocks until a device has done some work."""


class Staging:
    """Hands out the buffers in turn, each after the device's copy of it has ended."""

    def __init__(self, memory: NDArray[np.uint8]) -> None:
        """``memory`` has a row for each of the widest blocks. A single row is a single buffer."""
        half = len(memory) // 2
        parts = (memory[:half], memory[half : 2 * half]) if half else (memory,)
        self._buffers = [part.reshape(-1) for part in parts]
        self._copies: list[Wait | None] = [None] * len(parts)
        self._turn = -1
        """The buffer that was handed out last."""

    @property
    def num_buffers(self) -> int:
        """The batches that can be under way at once."""
        return len(self._buffers)

    def batches(self, count: int, row_bytes: int) -> Iterator[tuple[slice, NDArray[np.uint8]]]:
        """Cut ``count`` rows into batches; yield the positions of each, and a buffer for it."""
        at_once = len(self._buffers[0]) // row_bytes
        for start in range(0, count, at_once):
            rows = min(at_once, count - start)
            self._turn = (self._turn + 1) % len(self._buffers)
            self._wait_for(self._turn)
            buffer = self._buffers[self._turn][: rows * row_bytes]
            yield slice(start, start + rows), buffer.reshape(rows, row_bytes)

    def keep_for(self, copy: Wait | None) -> None:
        """Keep the last buffer from reuse until ``copy`` has ended, and so all copies before it."""
        self._copies[self._turn] = copy or self._copies[self._turn]

    def wait_for(self, rows: NDArray[np.uint8]) -> None:
        """Wait for the copy of the buffer that holds ``rows``."""
        self._wait_for(0 if np.may_share_memory(rows, self._buffers[0]) else 1)

    def wait_for_all(self) -> None:
        """Wait until the device has ended all copies."""
        for turn in range(len(self._buffers)):
            self._wait_for(turn)
        # Short transfers then all take the first buffer, which the processor may have cached.
        self._turn = -1

    def _wait_for(self, turn: int) -> None:
        copy, self._copies[turn] = self._copies[turn], None
        if copy:
            copy()
