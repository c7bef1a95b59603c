"""A rank's cache with the registered buffers through which one direction's batches pass."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.key_batches import keys_by_root
from host_driver.integrations.mover.jobs import MOST_BATCH_KEYS, SLOTS_PER_LINK, Wait
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES
from kvlane.transport.shared_pages import shared_pages_at

COPIED_BUFFERS = 2
"""The device copies so many, while the wire has the others."""
SAVE_BUFFERS, LOAD_BUFFERS = COPIED_BUFFERS + SLOTS_PER_LINK, 8
MOST_LOADS = LOAD_BUFFERS - COPIED_BUFFERS


class Cache(Protocol):
    """The part of ``PagedCache`` that transfers use."""

    block_bytes: int

    def gather(
        self, block_ids: Sequence[int], rows: NDArray[np.uint8], nonfinite: NDArray[np.bool_]
    ) -> Wait | None:
        """Copy each block into one row, and mark the first with NaN or infinity.

        Return a wait if that has not ended.
        """

    def scatter(
        self, rows: NDArray[np.uint8], block_ids: Sequence[int], first_layer: int = 0
    ) -> Wait | None:
        """Copy rows into blocks, or into some layers of them. Return a wait like ``gather``."""


class Buffer:
    """Registered memory that the network and the device use in turn."""

    def __init__(self, memory: NDArray[np.uint8]) -> None:
        self.memory = memory.reshape(-1)
        self.copy: Wait | None = None
        """The device's last copy from or into it. Its end is that of all earlier ones too."""
        self._pages = shared_pages_at(memory.ctypes.data)

    @property
    def is_spoiled(self) -> bool:
        """Whether a stopped agent may still write into it."""
        return self._pages is not None and self._pages.is_spoiled

    def rows(self, count: int, row_bytes: int) -> NDArray[np.uint8]:
        """View its beginning as rows."""
        return self.memory[: count * row_bytes].reshape(count, row_bytes)

    def wait(self) -> None:
        """Wait until the device has ended its copy."""
        if copy := self.copy:
            self.copy = None
            copy()


class Registry(Protocol):
    """The part of ``AgentLink`` that gives the agent access to memory."""

    def register(self, memory: NDArray[np.uint8]) -> None:
        """Give access."""

    def free(self, memory: NDArray[np.uint8]) -> None:
        """End the access."""


class StagedCache:
    """Hands its buffers out in turn."""

    def __init__(
        self,
        caches: Sequence[Cache],
        roots: Sequence[Sequence[bytes]],
        link: Registry,
        new_memory: Callable[[], NDArray[np.uint8]],
        buffers: int = SAVE_BUFFERS,
    ) -> None:
        """``new_memory`` returns the memory of one buffer, which holds a block of any group."""
        self.caches = caches
        """One for each group."""
        self.roots = roots
        """For each group, the root keys of the equal parts in which this rank stores a block."""
        self._link, self._new_memory = link, new_memory
        self._buffers = deque(self._new_buffer() for _ in range(buffers))

    def keys(self, group: int, names: Sequence[bytes]) -> KeyArray:
        """Return the keys of this rank's parts of blocks, block by block."""
        by_block: KeyArray = keys_by_root(self.roots[group], names).swapaxes(0, 1)
        return by_block.reshape(-1, KEY_BYTES)

    def spans(self, group: int, count: int, row_bytes: int) -> Iterator[slice]:
        """Cut ``count`` rows into batches."""
        fitting = len(self._buffers[0].memory) // row_bytes
        most = min(fitting, MOST_BATCH_KEYS // len(self.roots[group]))
        return (slice(start, min(start + most, count)) for start in range(0, count, most))

    def take(self) -> Buffer:
        """Return the buffer that was taken longest ago, once the device has ended its copy."""
        oldest = self._buffers[0]
        oldest.wait()
        if oldest.is_spoiled:
            self._buffers[0] = self._new_buffer()
            self._link.free(oldest.memory)
        self._buffers.rotate(-1)
        return self._buffers[-1]

    def wait_for_all(self) -> None:
        """Wait until the device has ended all copies."""
        for buffer in self._buffers:
            buffer.wait()

    def _new_buffer(self) -> Buffer:
        buffer = Buffer(self._new_memory())
        self._link.register(buffer.memory)
        return buffer
