"""The block store with shares of tenants as its rules read; LRU for each of them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction

from tests.support.storage.store_model import ModelBlock, StoreModel


class SharesModel(StoreModel):
    """The tenant furthest above its share is evicted from. A tenant above its share takes nothing
    from a tenant within its share."""

    def __init__(self, capacity_blocks: int, block_bytes: int, entitled: Sequence[int]) -> None:
        super().__init__(capacity_blocks, block_bytes)
        self.entitled = entitled
        self.leaving: list[ModelBlock] = []

    def held(self) -> list[int]:
        """Slots that count for each owner."""
        staying = [block for block in self.published.values() if block not in self.leaving]
        held = [*staying, *self.writing.values()]
        return [sum(block.owner == owner for block in held) for owner in range(len(self.entitled))]

    def victim(self, spared: set[bytes], owner: int | None) -> ModelBlock | None:
        held = self.held()
        if owner is not None:
            held[owner] += 1

        def excess(each: int) -> tuple[Fraction | float, bool]:
            if self.entitled[each] == 0:
                return (math.inf if held[each] else 0), each == owner
            return Fraction(held[each], self.entitled[each]), each == owner

        def is_above(each: int) -> bool:
            return held[each] > self.entitled[each]

        # A sort that keeps the order of equals.
        for giver in sorted(range(len(held)), key=excess, reverse=True):
            is_for_one_beyond = any(map(is_above, range(len(held)) if owner is None else [owner]))
            if is_for_one_beyond and not is_above(giver):
                return None
            theirs = (block for block in self.evictable(spared) if block.owner == giver)
            if (block := next(theirs, None)) is not None:
                return block
        return None

    def choose_victims(self, most: int) -> list[ModelBlock]:
        """Pinned from now on."""
        chosen: list[ModelBlock] = []
        while len(chosen) < most and (block := self.victim(set(), None)) is not None:
            block.pins += 1
            self.leaving.append(block)
            chosen.append(block)
        return chosen

    def unpin_held(self, blocks: Sequence[ModelBlock], *, evict: bool) -> None:
        """Remove the blocks, unless they are being read."""
        self.unpin(blocks)
        for block in blocks:
            self.leaving.remove(block)
            if evict and not block.pins and self.published.get(block.key) is block:
                self.evict(block)
