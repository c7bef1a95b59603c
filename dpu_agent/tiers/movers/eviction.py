"""A pair of neighbouring tiers, and eviction from the upper one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._demotion_kernels import (
    ALL_BYTES,
    Victims,
    choose_victims,
    peek,
    spare_blocks,
    unpin_held,
)
from dpu_agent.cache._slot_kernels import are_spared
from dpu_agent.cache._source_kernels import SHARE_MASK
from dpu_agent.cache._use_kernels import renew_copies
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers.figures import TierFigures
from dpu_agent.tiers.lower_tier import LowerTier, Mask
from dpu_agent.tiers.movers import _rule_kernels as rules
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES

_RESERVE_PART, _MOST_RESERVED = 16, 256
"""The reserve of free room is 1/16 of the tier, up to so many nominal blocks."""
_CHOICE = 64
"""Extra victims to consider, so that blocks with a lower copy go first. More would hold the store's
lock longer and report more false moves to the policy."""
_MOST_VICTIMS = 256
"""The most victims that one hold of the store's lock chooses for a promotion."""
_KEPT_PART = 2
"""Half of the reserve is set aside for promotions; STOREs can wait instead."""


def reserve_blocks(capacity_blocks: int) -> int:
    """Return the number of blocks whose room demotion keeps free in a tier of this size."""
    return max(1, min(capacity_blocks // _RESERVE_PART, _MOST_RESERVED))


def reserve_bytes(store: BlockStore) -> int:
    """Return the room that demotion keeps free in a store."""
    return reserve_blocks(store.shape.nominal_blocks) * store.shape.nominal_bytes


def kept_bytes(store: BlockStore) -> int:
    """Return the part of the reserve that only promotions may take."""
    return reserve_blocks(store.shape.nominal_blocks) // _KEPT_PART * store.shape.nominal_bytes


def rooms_in(store: BlockStore, source: BlockStore, keys: KeyArray) -> NDArray[np.int64]:
    """Return the room that blocks of ``source`` would take in ``store``; the least for others."""
    return store.shape.rooms_of(peek(source.arrays, key_words(keys))[:, 1])


def select(blocks: Victims, which: Mask | NDArray[np.intp]) -> Victims:
    """Return some of the blocks, chosen by a mask or by positions."""
    if which.dtype == np.bool_ and which.all():
        return blocks
    return Victims(*(column[which] for column in blocks))


def keys_of(blocks: Victims) -> KeyArray:
    """Return the blocks' keys as rows of bytes."""
    return blocks.keys.view(np.uint8).reshape(-1, KEY_BYTES)


def _shares_of(store: BlockStore, slots: SlotArray) -> NDArray[np.int64]:
    return store.owners(slots) & SHARE_MASK


class TierPair:
    """The tiers and counters that a mover's parts share. It frees room without copying."""

    def __init__(self, upper: BlockStore, lower: LowerTier, address: int) -> None:
        self.upper, self.lower, self._address = upper, lower, address
        self.figures = TierFigures()
        self._kept = kept_bytes(upper)
        self._displaced = 0
        upper.keep_bytes_free(self._kept)

    @contextmanager
    def room_for(self, keys: KeyArray, nbytes: int) -> Iterator[None]:
        """Free room for lower blocks, and keep STOREs from taking it inside the block."""
        self.upper.keep_bytes_free(self._kept + nbytes)
        try:
            self.make_room(nbytes, keys)
            yield
        finally:
            self.upper.keep_bytes_free(self._kept)

    def drop_for(self, nbytes: int) -> None:
        """Free so much room for waiters beside the kept room, dropping blocks if necessary."""
        self.make_room(self._kept + nbytes)

    def make_room(self, nbytes: int, promoted: KeyArray | None = None) -> None:
        """Evict until ``nbytes`` are free; blocks without a copy go last.

        For ``promoted`` keys, which can wait, no block is dropped and no other share is touched.
        """
        while missing := rules.victims_needed(nbytes, self.upper.free_bytes, 0):
            spare = {} if promoted is None else self._spare_of_others(promoted)
            needed = choose_victims(self.upper.arrays, _MOST_VICTIMS, missing)
            extra = choose_victims(self.upper.arrays, _CHOICE, ALL_BYTES)
            victims = Victims(*map(np.concatenate, zip(needed, extra, strict=True)))
            has_evicted = self._evict(victims, missing, spare, may_stay=promoted is not None)
            if not has_evicted or len(needed.slots) < _MOST_VICTIMS:
                return

    def _evict(
        self, victims: Victims, missing: int, spare: dict[int, int], *, may_stay: bool
    ) -> bool:
        """Evict ``missing`` bytes of the victims and unpin the rest; return whether any went."""
        has_copy = self.lower.keeps(keys_of(victims))
        order = np.argsort(~has_copy, kind="stable")  # ties keep the policy's order
        victims = select(victims, order)
        fates = np.array([rules.victim_fate(each, False, may_stay) for each in has_copy[order]])
        rooms, shares = (
            self.upper.shape.rooms_of(victims.lengths),
            _shares_of(self.upper, victims.slots),
        )
        for share, nbytes in spare.items():
            theirs = np.flatnonzero(shares == share)
            # Only its last block may take a tenant below its share, as for any eviction.
            fates[theirs[np.cumsum(rooms[theirs]) - rooms[theirs] >= nbytes]] = rules.STAY
        freed = rooms * (fates != rules.STAY)
        fates[np.cumsum(freed) - freed >= missing] = rules.STAY
        self.apply(victims, fates)
        renew_copies(self.lower.store.arrays, victims.keys[fates == rules.EVICT])
        return bool((fates != rules.STAY).any())

    def _spare_of_others(self, keys: KeyArray) -> dict[int, int]:
        """Return the upper bytes beyond each share, except the shares of these lower blocks."""
        if not (figures := self.upper.shares()):
            return {}
        slots = peek(self.lower.store.arrays, key_words(keys))[:, 0]
        own = _shares_of(self.lower.store, slots[slots >= 0])
        return {
            share: max(0, each.used_bytes - each.share_bytes)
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
        if not which.any():
            return 0
        if evict and self.lower.store.extents is not None:  # a tier in memory, which may skip too
            is_spared = which & are_spared(self.upper.table[blocks.slots])
            spare_blocks(self.lower.store.arrays, blocks.keys[is_spared])
        return unpin_held(self.upper.arrays, blocks.slots[which], blocks.generations[which], evict)

    def addresses(self, slots: SlotArray) -> NDArray[np.int64]:
        """Return the memory addresses of upper slots."""
        return self._address + self.upper.slot_offset(slots)

    def count_displaced(self) -> None:
        """Count blocks that ``reserve`` evicted as dropped; their lower copies were not checked."""
        displaced = self.upper.displaced_blocks
        self.figures.dropped += displaced - self._displaced
        self._displaced = displaced
