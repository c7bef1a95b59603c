"""A rank's cache with the registered buffers through which one direction's batches pass."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.key_batches import keys_by_root
from host_driver.integrations.mover.jobs import MOST_BATCH_KEYS, SLOTS_PER_LINK, Wait
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES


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


class StagedCache:
    """Has a buffer for each of the mover's slots, which the network and the device use in turn."""

    def __init__(
        self, caches: Sequence[Cache], roots: Sequence[Sequence[bytes]], staging: NDArray[np.uint8]
    ) -> None:
        """The rows of ``staging`` hold a block of any group. A single row is a single slot."""
        self.caches = caches
        """One for each group."""
        self.roots = roots
        """For each group, the root keys of the equal parts in which this rank stores a block."""
        self.slots = min(len(staging), SLOTS_PER_LINK)
        self._buffers = staging[: len(staging) - len(staging) % self.slots].reshape(self.slots, -1)
        self._copies: list[Wait | None] = [None] * self.slots

    def keys(self, group: int, names: Sequence[bytes]) -> KeyArray:
        """Return the keys of this rank's parts of blocks, block by block."""
        by_block: KeyArray = keys_by_root(self.roots[group], names).swapaxes(0, 1)
        return by_block.reshape(-1, KEY_BYTES)

    def spans(self, group: int, count: int, row_bytes: int) -> Iterator[slice]:
        """Cut ``count`` rows into batches."""
        most = min(self._buffers.shape[1] // row_bytes, MOST_BATCH_KEYS // len(self.roots[group]))
        return (slice(start, min(start + most, count)) for start in range(0, count, most))

    def rows(self, slot: int, count: int, row_bytes: int) -> NDArray[np.uint8]:
        """Return a slot's buffer, once the device has ended its copy."""
        self.wait_for(slot)
        return self._buffers[slot, : count * row_bytes].reshape(count, row_bytes)

    def keep_for(self, slot: int, copy: Wait | None) -> None:
        """Keep a buffer from reuse until ``copy`` has ended, and so all copies before it."""
        self._copies[slot] = copy

    def wait_for(self, slot: int) -> None:
        """Wait until the device has ended its copy of a buffer."""
        if copy := self._copies[slot]:
            self._copies[slot] = None
            copy()

    def wait_for_all(self) -> None:
        """Wait until the device has ended all copies."""
        for slot in range(self.slots):
            self.wait_for(slot)
