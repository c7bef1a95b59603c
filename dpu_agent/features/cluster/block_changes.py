"""The blocks that an agent has gained and lost, which its member announces."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from dpu_agent.cache._presence_kernels import Changes
from dpu_agent.cache.index import SEED_BYTES
from dpu_agent.cache.presence import PresentBlocks
from dpu_agent.cache.store import BlockStore
from kvlane.seams import Rng


class BlockChanges:
    """Follows all tiers. Lives on the agent's loop."""

    def __init__(self, stores: Sequence[BlockStore], random: Rng) -> None:
        self._present = PresentBlocks(stores, random.getrandbits(8 * SEED_BYTES))
        self._looking = asyncio.Lock()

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
