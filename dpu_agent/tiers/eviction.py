"""A pair of neighbouring tiers, and eviction from the upper one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._demotion_kernels import Victims, choose_victims, peek, unpin_held
from dpu_agent.cache._source_kernels import SHARE_BITS
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers import _rule_kernels as rules
from dpu_agent.tiers.figures import TierFigures
from dpu_agent.tiers.lower_tier import LowerTier, Mask
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES

_RESERVE_PART, _MOST_RESERVED = 16, 256
"""The reserve of free slots is 1/16 of the tier, up to this maximum."""
_CHOICE = 64
"""Extra victims to consider, so that blocks with a lower copy go first. More would hold the store's
lock longer and report more false moves to the policy."""
_KEPT_PART = 2
"""Half of the reserve is set aside for promotions; STOREs can wait instead."""


def reserve_blocks(capacity_blocks: int) -> int:
    """Return the number of slots that demotion keeps free in a tier of this size."""
    return max(1, min(capacity_blocks // _RESERVE_PART, _MOST_RESERVED))


def select(blocks: Victims, which: Mask | NDArray[np.intp]) -> Victims:
    """Return some of the blocks, chosen by a mask or by positions."""
    return Victims(*(column[which] for column in blocks))


def keys_of(blocks: Victims) -> KeyArray:
    """Return the blocks' keys as rows of bytes."""
    return blocks.keys.view(np.uint8).reshape(-1, KEY_BYTES)


def _shares_of(store: BlockStore, slots: SlotArray) -> NDArray[np.int64]:
    return store.owners(slots) % (1 << SHARE_BITS)


class TierPair:
    """The tiers and counters that a mover's parts share. It frees slots without copying."""

    def __init__(self, upper: BlockStore, lower: LowerTier, address: int) -> None:
        self.upper, self.lower, self._address = upper, lower, address
        self.figures = TierFigures()
        self._kept = reserve_blocks(upper.capacity_blocks) // _KEPT_PART
        self._displaced = 0
        upper.keep_free(self._kept)

    @contextmanager
    def room_for(self, keys: KeyArray, *, may_drop: bool) -> Iterator[None]:
        """Free slots for lower blocks, and keep STOREs from taking them inside the block."""
        self.upper.keep_free(self._kept + len(keys))
        try:
            self.make_room(len(keys), None if may_drop else keys)
            yield
        finally:
            self.upper.keep_free(self._kept)

    def make_room(self, blocks: int, promoted: KeyArray | None = None) -> None:
        """Evict until ``blocks`` slots are free; blocks without a copy go last.

        For ``promoted`` keys, which can wait, no block is dropped and no other share is touched.
        """
        missing = rules.victims_needed(blocks, self.upper.free_blocks, 0)
        if missing == 0:
            return
        most = min(missing + _CHOICE, self.upper.capacity_blocks)
        spare = {} if promoted is None else self._spare_of_others(promoted)
        victims = choose_victims(self.upper.arrays, most)
        has_copy = self.lower.keeps(keys_of(victims))
        order = np.argsort(~has_copy, kind="stable")  # ties keep the policy's order
        victims, may_stay = select(victims, order), promoted is not None
        fates = np.array([rules.victim_fate(each, False, may_stay) for each in has_copy[order]])
        for share, count in spare.items():
            fates[np.flatnonzero(_shares_of(self.upper, victims.slots) == share)[count:]] = (
                rules.STAY
            )
        fates[np.cumsum(fates != rules.STAY) > missing] = rules.STAY
        self.apply(victims, fates)

    def _spare_of_others(self, keys: KeyArray) -> dict[int, int]:
        """Return the upper blocks beyond each share, except the shares of these lower blocks."""
        if not (figures := self.upper.owner_figures()):
            return {}
        slots = peek(self.lower.store.arrays, key_words(keys))[:, 0]
        own = _shares_of(self.lower.store, slots[slots >= 0])
        return {
            share: max(0, each.blocks - each.entitled)
            for share, each in enumerate(figures)
            if share not in own
        }

    def apply(self, victims: Victims, fates: NDArray[np.int64]) -> None:
        """Carry out the victims' fates, except DEMOTE: those victims stay pinned."""
        self.unpin(victims, fates == rules.EVICT, evict=True)
        self.figures.dropped += self.unpin(victims, fates == rules.DROP, evict=True)
        self.unpin(victims, fates == rules.STAY, evict=False)

    def unpin(self, blocks: Victims, which: Mask, *, evict: bool) -> int:
        """Unpin blocks and return how many were evicted; a block with other pins stays."""
        return unpin_held(self.upper.arrays, blocks.slots[which], blocks.generations[which], evict)

    def addresses(self, slots: SlotArray) -> NDArray[np.int64]:
        """Return the memory addresses of upper slots."""
        return self._address + self.upper.slot_offset(slots)

    def count_displaced(self) -> None:
        """Count blocks that ``reserve`` evicted as dropped; their lower copies were not checked."""
        displaced = self.upper.displaced_blocks
        self.figures.dropped += displaced - self._displaced
        self._displaced = displaced
