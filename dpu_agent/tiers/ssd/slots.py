"""The SSD tier's slots: the location and retention class of each block, and their eviction.

Invariants: a free slot has no location and the class of cache. A block leaves the index before its
record is deleted, so that no lane counts on a record that is gone.
"""

from __future__ import annotations

from contextlib import ExitStack

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dpu_agent.cache import _eviction_kernels as kernels
from dpu_agent.cache._source_kernels import SHARE_MASK
from dpu_agent.cache.policy._persistent_last_kernels import UNPROTECTED
from dpu_agent.cache.policy._protection_kernels import CACHE_CLASS, PERSISTENT_CLASS
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.policy.persistent_last import protection_of
from dpu_agent.cache.policy.tenant_shares import TenantShares
from dpu_agent.cache.store import BlockStore
from dpu_agent.segments.layout import PAGE_BYTES
from dpu_agent.segments.locations import NOWHERE, ORDINAL_BITS, incarnation_of
from dpu_agent.tiers.lower_tier import Mask
from dpu_agent.tiers.ssd.medium import Medium
from dpu_agent.tiers.ssd.retention import EvictionRule

VICTIMS_AT_ONCE = 8192
"""The most blocks that one call unprotects or evicts, because STOREs wait for the tier thread."""
_NEARLY = 0.95
"""Shares count as equally full down to this part of the fullest."""


class SsdSlots:
    """Belongs to the tier thread. Other threads may read the arrays."""

    def __init__(self, store: BlockStore, medium: Medium) -> None:
        self.store = store
        self._medium = medium
        self.locations = np.zeros(store.capacity_blocks, np.int64)
        """0 is ``NOWHERE``, so slots that were never used take no memory."""
        self.unreadable = np.zeros(store.capacity_blocks, np.bool_)
        """Marks the copies that count as none, until they are read or written again."""
        self.protection = protection_of(store.policy, store.capacity_blocks)
        self.protection.attach(store.table, self.locations, ORDINAL_BITS)
        self.classes = self.protection.classes
        self._persistent_lengths = np.zeros(store.capacity_blocks, np.uint32)
        """A slot may have its next block by the time that an evicted one is cleared."""
        shares = len(store.owner_figures())
        self._persistent_shares = np.zeros(store.capacity_blocks if shares else 0, np.int8)
        self.persistent_bytes = 0
        self.persistent_blocks = 0
        self.persistent_by_share = np.zeros(max(shares, 1), np.int64)
        """The sums of ``file_rooms_of``. A tier without shares has one element."""
        self.evicted_persistent = 0
        self.evicted_protected = 0
        self._writers = np.zeros(0, np.int64)
        self._next_swept = 0

    def are_persistent(self, slots: SlotArray) -> Mask:
        """Return which slots have a persistent block; none of -1 has."""
        found: Mask = (slots >= 0) & (self.classes[slots] == PERSISTENT_CLASS)
        return found

    def set_persistent(self, slots: SlotArray, *, is_persistent: bool) -> None:
        """Change the class of slots. Those that become persistent are reserved or published."""
        if not (is_persistent or self.persistent_bytes):
            return
        if not len(slots := slots[self.are_persistent(slots) != is_persistent]):
            return
        slots = np.unique(slots)
        shares = self.store.share_column
        if is_persistent:
            self._persistent_lengths[slots] = self.store.lengths(slots)
            if shares is not None:
                self._persistent_shares[slots] = shares[slots]
        self.classes[slots] = PERSISTENT_CLASS if is_persistent else CACHE_CLASS
        sign, lengths = 1 if is_persistent else -1, self._persistent_lengths[slots]
        self.persistent_bytes += sign * int(self.store.shape.rooms_of(lengths).sum())
        self.persistent_blocks += sign * len(slots)
        if shares is None:
            self.persistent_by_share[0] += sign * self.file_rooms_of(lengths).sum()
        else:
            rows = self._persistent_shares[slots]
            np.add.at(self.persistent_by_share, rows, sign * self.file_rooms_of(lengths))
        assert self.persistent_bytes >= 0

    def file_rooms_of(self, lengths: ArrayLike) -> NDArray[np.int64]:
        """Return the room of blocks in the index, in the whole pages that files give them."""
        rooms = self.store.shape.rooms_of(lengths)
        return rooms + -rooms % PAGE_BYTES

    def note_write(self, owners: NDArray[np.int64]) -> None:
        """Remember the owners of the latest write."""
        self._writers = owners

    def protect(self, slots: SlotArray, now: int) -> None:
        """Protect those of these blocks again that are not protected."""
        self._evict_listed(slots, np.zeros(len(slots), np.bool_), EvictionRule(0), now)

    def relocate(self, slots: SlotArray, moves: NDArray[np.int64]) -> None:
        """Follow rows of old and new location, one for each slot."""
        kernels.relocate(self.store.arrays, self.protection.address, slots.copy(), moves)

    def clear(self, slots: SlotArray) -> NDArray[np.int64]:
        """Reset slots, and return the locations that they referred to."""
        places = self.locations[slots]
        self.locations[slots] = NOWHERE
        self.set_persistent(slots, is_persistent=False)
        self.classes[slots] = CACHE_CLASS
        self.unreadable[slots] = False
        return places.compress(places != NOWHERE)

    def discard(self, slots: SlotArray) -> None:
        """Clear the slots of evicted blocks, and delete their records without a sync."""
        self.evicted_persistent += int(self.are_persistent(slots).sum())
        if locations := list(dict.fromkeys(self.clear(slots).tolist())):
            self._medium.delete(locations, durable=False)

    def take_victims(
        self, nbytes: int, rule: EvictionRule, owners: NDArray[np.int64] | None, *, is_late: bool
    ) -> bool:
        """Evict the policy's victims for so many bytes, or if ``is_late`` only unprotect the cache.

        A share whose next victim must stay is passed over, and the next one loses its cache. That
        ends once the ``owners`` of the new blocks are passed over. Return whether any was taken.
        """
        policy = self.store.policy
        passed: set[int] = set()
        left_bytes = nbytes
        with ExitStack() as undo:
            while left_bytes > 0:
                evicted, taken_bytes, spared = kernels.take_victims(
                    self.store.arrays,
                    self.protection.address,
                    VICTIMS_AT_ONCE,
                    left_bytes,
                    rule.victims,
                    is_late,
                )
                left_bytes -= int(taken_bytes)
                if len(evicted):
                    self.discard(evicted)
                if spared < 0 or not isinstance(policy, TenantShares):
                    break
                if (share := int(policy.owner_column[spared])) in passed:
                    break
                passed.add(share)
                is_own_turn = owners is not None and passed.issuperset(
                    (owners & SHARE_MASK).tolist()
                )
                if is_own_turn and not rule.crosses_shares:
                    break
                undo.enter_context(policy.passing_over([share], self.store.quiet))
        return left_bytes < nbytes

    def evict_unprotected(self, nbytes: int, rule: EvictionRule, now: int) -> bool:
        """Free about so much of the index from unprotected blocks; return whether to go on."""
        if nbytes <= 0 or not (before := self.protection.unprotected_bytes):
            return False
        count = -(-nbytes // self.store.usual_bytes)
        used = len(self.store.used_table)
        slots = kernels.next_unprotected(self.protection.address, used, self._next_swept, count)
        self._next_swept = int(slots[-1]) if len(slots) else 0
        self.discard(self._evict_listed(slots, np.zeros(len(slots), np.bool_), rule, now))
        return self.protection.unprotected_bytes < before

    def slots_in(self, segment: int, most: int) -> SlotArray:
        """Return up to so many slots whose blocks lie in a segment. Any thread may call."""
        return kernels.slots_in(self.protection.address, len(self.store.used_table), segment, most)

    def evict_from(
        self, segment: int, slots: SlotArray, rule: EvictionRule, now: int, *, is_forced: bool
    ) -> NDArray[np.int64]:
        """Evict a segment's unprotected blocks, and return their locations.

        If ``is_forced``, protected cache goes too, but only of the fullest shares, if they write.
        """
        slots = slots[incarnation_of(self.locations[slots]) == segment]
        are_forced = np.full(len(slots), is_forced)
        if is_forced and isinstance(policy := self.store.policy, TenantShares):
            entitled = [max(each.entitled, 1) for each in policy.figures()]
            fills = np.divide(policy.counted(), entitled)
            are_forced = fills[policy.owners_of(slots)] >= min(1, _NEARLY * fills.max())
            are_forced &= np.isin(policy.owners_of(slots), self._writers & SHARE_MASK)
        protected = slots[are_forced & (self.protection.places[slots] != UNPROTECTED)]
        locations = self.clear(self._evict_listed(slots, are_forced, rule, now))
        self.evicted_protected += int(np.count_nonzero(self.locations[protected] == NOWHERE))
        return locations

    def _evict_listed(
        self, slots: SlotArray, are_forced: Mask, rule: EvictionRule, now: int
    ) -> SlotArray:
        address = self.protection.address
        return kernels.evict_listed(
            self.store.arrays, address, slots, are_forced, rule.victims, now
        )
