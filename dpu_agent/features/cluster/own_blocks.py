"""The agent's own tiers as the cluster uses them: their spare room, and lists of their blocks."""

from __future__ import annotations

import asyncio
import secrets

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._demotion_kernels import peek
from dpu_agent.cache._presence_kernels import Changes
from dpu_agent.cache.index import SEED_BYTES, key_words
from dpu_agent.cache.presence import PresentBlocks
from dpu_agent.data.blocks import Blocks
from dpu_agent.tiers.access import NOT_FOUND as NOT_FOUND
from dpu_agent.tiers.access import OK as OK
from dpu_agent.tiers.access import TierAccess
from dpu_agent.tiers.lower_tier import Mask
from dpu_agent.tiers.lower_tiers import LowerTiers, published_keys
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.errors import StorageError
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_MOST_PERSISTENT = 0.9


class OwnBlocks(TierAccess):
    """All methods belong to the agent's loop."""

    def __init__(self, blocks: Blocks, lower: LowerTiers | None) -> None:
        super().__init__(blocks, lower)
        self._present = PresentBlocks(self.stores, secrets.randbits(8 * SEED_BYTES))
        self._looking = asyncio.Lock()
        self._files = lower.nvme if lower is not None else None
        self.files_id = int.from_bytes(self._files.log_id[:8], "big") or 1 if self._files else 0
        self.may_return = self._files.may_return if self._files else None

    @property
    def spare_blocks(self) -> int:
        """The number of copies that fit without an eviction. Files evict before they are full."""
        lowest = self.stores[-1]
        held_back = lowest.shape.capacity_bytes // 2 if self._files else 0
        return min(max(0, lowest.free_bytes - held_back) // self.usual_bytes, lowest.free_slots)

    async def persistent_bytes(self) -> int:
        """The bytes of the persistent blocks."""
        return await asyncio.to_thread(self._files.persistent_bytes) if self._files else 0

    async def spare_persistent_blocks(self) -> int:
        """The number of further persistent blocks that displace none of the present ones."""
        room = int(_MOST_PERSISTENT * self._files.usable_bytes()) if self._files else 0
        return max(0, room - await self.persistent_bytes()) // self.usual_bytes

    def keeps(self, keys: KeyArray) -> Mask:
        """True for each block that the files have as persistent, and can read."""
        return self.may_be_persistent(keys) & self.is_in_files(keys)

    async def delete_all(self) -> int:
        """Delete and count all blocks, or raise ``StorageError``."""
        count = 0
        for store in self.stores:
            keys = published_keys(store)
            for first in range(0, len(keys), MAX_KEYS_PER_CAPSULE):
                statuses = await self.delete(keys[first : first + MAX_KEYS_PER_CAPSULE])
                if (statuses == KeyStatus.ABORTED).any():
                    raise StorageError("the files take no deletion; see the conditions")
                count += int(np.count_nonzero(statuses == OK))
        return count

    @property
    def usual_bytes(self) -> int:
        """The mean room of a block in the tier that has the most."""
        return max(self.stores, key=lambda store: store.evictable_blocks).usual_bytes

    def lengths(self, keys: KeyArray) -> NDArray[np.int64]:
        """The bytes of each block, or 0 if it has gone. This counts no use."""
        words = key_words(keys)
        by_tier = [peek(store.arrays, words)[:, 1] for store in self.stores]
        lengths: NDArray[np.int64] = np.max(by_tier, axis=0, initial=0)
        return lengths

    def may_be_persistent(self, keys: KeyArray) -> Mask:
        """True for each block that was stored as persistent, or stems from files of version 1."""
        return self._files.may_be_persistent(keys) if self._files else np.zeros(len(keys), np.bool_)

    @property
    def has_changed(self) -> bool:
        """True when ``changes`` may find something."""
        return self._present.has_changed

    async def changes(self) -> list[Changes]:
        """The blocks that have come and gone since the last call."""
        if not self.has_changed:
            return []
        async with self._looking:
            return await asyncio.to_thread(list, self._present.changes())

    async def everything(self) -> Changes:
        """All blocks that ``changes`` has told of."""
        async with self._looking:
            return await asyncio.to_thread(self._present.everything)
