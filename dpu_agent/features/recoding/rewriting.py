"""Replaces a block by a shorter form of itself in all tiers. No reader misses it meanwhile."""

from __future__ import annotations

import asyncio

from dpu_agent.cache._demotion_kernels import hold
from dpu_agent.cache.index import key_words
from dpu_agent.features.conversations.blocks import ConversationBlocks
from dpu_agent.offload.frames import Bytes
from dpu_agent.offload.summing import crc32_of
from dpu_agent.tiers.access import OK
from kvlane.capsule import KeyArray, Opcode

_PAUSES_S = 0, 0.001, 0.005, 0.025
"""Other pins must end first, such as that of the promotion."""


class RewrittenBlocks(ConversationBlocks):
    """All methods belong to the agent's loop."""

    async def rewrite(self, keys: KeyArray, former_checksum: int, block: Bytes) -> bool:
        """Replace one block, unless it is in use, has gone, or has another checksum by now.

        It changes in the top tier, and stays pinned there until the lower ones have the new bytes.
        """
        was_below = self.store.exist(keys)[0] != OK
        if was_below and self._lower is not None:
            await self._ask_lower(Opcode.RETRIEVE, keys)
        slots = hold(self.store.arrays, key_words(keys))
        try:
            for pause_s in _PAUSES_S if slots[0] >= 0 else ():
                await asyncio.sleep(pause_s)
                if self._slots.rewrite(int(slots[0]), former_checksum, block, crc32_of(block.data)):
                    if self._lower is not None:
                        await asyncio.wrap_future(self._lower.renew(keys))
                    return True
            return False
        finally:
            self.unpin(slots)
            if was_below and self._lower is not None:
                self.demote(keys)
