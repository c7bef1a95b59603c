"""Python's access to the bytes of a memory tier's slots, which may lie in a GPU."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._slot_kernels import SlotState, states
from dpu_agent.cache._store_kernels import shorten
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.arena import SEEN, Arena
from dpu_agent.tiers.lane_tier import LaneTier
from kvlane.capsule import KeyArray
from kvlane.errors import StorageError
from kvlane.kernels.native.calls import PROTOTYPE
from kvlane.limits import MAX_BLOCK_BYTES

Place = tuple[int, int]
"""A block's offset in the arena, and its length."""


class SlotBytes:
    """Reads pinned slots and writes reserved ones."""

    def __init__(self, store: BlockStore, arena: Arena, lower: LaneTier | None = None) -> None:
        self._store, self._arena, self._lower = store, arena, lower
        self._lengths = np.asarray(store.arrays.table)["length"]
        self._copy = None if self._arena.copier == SEEN else PROTOTYPE(self._arena.copier)
        self.on_deleted: Callable[[KeyArray], None] = lambda _keys: None

    @property
    def are_seen(self) -> bool:
        """Whether the processor can address the slots."""
        return self._copy is None

    @property
    def memory(self) -> NDArray[np.uint8]:
        """The bytes in which places lie, if they ``are_seen``."""
        return self._arena.buffer

    def is_published(self, slot: int) -> bool:
        """Return False for a pinned block that was deleted, whose key may have a new block."""
        table = np.asarray(self._store.arrays.table)
        return bool(states(table[slot : slot + 1])[0] == SlotState.PUBLISHED)

    def length(self, slot: int) -> int:
        """Return the size of a slot's block."""
        return int(self._lengths[slot])

    def places(self, slots: list[int]) -> dict[int, Place]:
        """Return the places of pinned slots. One call costs as much as many slots."""
        offsets = self._store.slot_offset(np.array(slots, np.int64)).tolist()
        places = zip(offsets, self._lengths[slots].tolist(), strict=True)
        return dict(zip(slots, places, strict=True))

    def read(self, slot: int, most_bytes: int = MAX_BLOCK_BYTES) -> NDArray[np.uint8]:
        """Return ``view`` of one slot."""
        return self.view((self._store.slot_offset(slot), self.length(slot)), most_bytes)

    def view(self, place: Place, most_bytes: int) -> NDArray[np.uint8]:
        """Return the start of a block in its place, or as a copy out of device memory."""
        stored = self._arena.buffer[place[0] : place[0] + min(place[1], most_bytes)]
        if self._copy is None:
            return stored
        copied = np.empty(len(stored), np.uint8)
        if self._copy(copied.ctypes.data, stored.ctypes.data, len(stored), 0) < 0:
            raise StorageError("a block cannot be copied out of device memory; check the device")
        return copied

    def write(self, slot: int, block: NDArray[np.uint8]) -> bool:
        """Trim a slot to a block and fill it; False if device memory has failed."""
        self._store.trim(slot, len(block))
        return self._fill(slot, block)

    def rewrite(self, slot: int, former: int, block: NDArray[np.uint8], checksum: int) -> bool:
        """Put a shorter block in the place of one with the checksum ``former``.

        This succeeds only while the caller has its only pin. Other threads wait for the copy.
        """
        self._store.slot_offset(slot)  # this waits for a move that began before the pin
        with self._store.quiet():
            if not shorten(self._store.arrays, slot, former, len(block), checksum):
                return False
            if self._fill(slot, block):
                return True
            keys = self._store.arrays.by_key.keys[[slot]].view(np.uint8)
        self._store.delete(keys)
        return False

    def _fill(self, slot: int, block: NDArray[np.uint8]) -> bool:
        target = self._view(slot, len(block))
        if self._copy is None:
            target[:] = block
            return True
        return bool(self._copy(target.ctypes.data, block.ctypes.data, len(block), 0) >= 0)

    def drop(self, slot: int, keys: KeyArray) -> None:
        """Delete a pinned block from this tier only, so that a persistent one stays in its file."""
        if self.is_published(slot):
            self._store.delete(keys)

    def delete(self, keys: KeyArray, done: Callable[[], None]) -> None:
        """Delete blocks from all tiers, and then call ``done`` in some thread."""
        self.on_deleted(keys)
        self._store.delete(keys)
        if self._lower is None:
            done()
        else:
            self._lower.delete(keys, done)

    def _view(self, slot: int, nbytes: int) -> NDArray[np.uint8]:
        return self._arena.buffer[self._store.slot_offset(slot) :][:nbytes]
