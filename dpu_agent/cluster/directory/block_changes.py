"""Keeps a publisher's fingerprints equal to the blocks of all tiers, with 8 bytes for each slot.

A lost block's key is gone with it, so no store can be asked for a further copy. Copies are counted
instead: the publisher's entry stands for one, and the others are surplus.

Invariants:
- The queue of losses has whole words, each a bare fingerprint without the bit ``_FILLED``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.cursor import ChangedSlots
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.store import BlockStore
from dpu_agent.cluster.protocol.limits import FINGERPRINT_BITS
from dpu_agent.cluster.protocol.placement.homes import Words, fingerprints_of

STEP_SLOTS = 2048
_FILLED = 1 << FINGERPRINT_BITS
"""Tells the fingerprint 0 from an empty slot."""
_LOSS_BYTES = 8
_MOST_WAITING_LOSSES = 1 << 20
_NONE: Words = np.zeros(0, np.int64)


class _SeenTier:
    """A store's slots as they were last read."""

    def __init__(self, store: BlockStore) -> None:
        self.store, self.changed = store, ChangedSlots(store)
        self.seen: Words = np.zeros(store.capacity_blocks, np.int64)
        self.needs_walk = True
        self.unwalked_slots = 0

    def walk_on(self) -> SlotArray:
        """Return the next slots. A walk ends before another begins, so that all slots come."""
        if self.needs_walk and not self.unwalked_slots:
            self.needs_walk, self.unwalked_slots = False, len(self.store.used_table)
        end, self.unwalked_slots = self.unwalked_slots, max(self.unwalked_slots - STEP_SLOTS, 0)
        return np.arange(self.unwalked_slots, end)

    def read(self, slots: SlotArray) -> Words:
        """Return what some ascending slots have now, in the form of ``seen``."""
        blocks = self.store.describe(slots)
        found = np.zeros(len(slots), np.int64)
        fingerprints = fingerprints_of(blocks.keys.view(np.uint8))
        found[np.searchsorted(slots, blocks.slots)] = fingerprints | _FILLED
        return found


class BlockChanges:
    """Lives on the agent's loop. A block is published in the step that reads it, so none is
    published after its deletion."""

    def __init__(
        self,
        stores: Sequence[BlockStore],
        holds: Callable[[Words], NDArray[np.bool_]],
        publish: Callable[[Words, Words], None],
    ) -> None:
        """``publish`` takes stored and removed fingerprints. ``holds`` says which are published,
        and none may be at first."""
        self._tiers = [_SeenTier(store) for store in stores]
        self._holds, self._publish = holds, publish
        self._surplus = Counter[int]()
        self._losses = bytearray()
        """The fingerprints of the copies that are gone and still count, oldest first."""

    def _assert_invariants(self, losses: Words) -> None:
        assert len(self._losses) % _LOSS_BYTES == 0
        assert not (losses >> FINGERPRINT_BITS).any()

    @property
    def is_walking(self) -> bool:
        """True until all slots are read: at first, and after more changes than a store notes."""
        return any(tier.needs_walk or tier.unwalked_slots for tier in self._tiers)

    @property
    def unread_changes(self) -> int:
        """The gains and losses of all tiers since the last look."""
        return sum(tier.changed.untaken_changes for tier in self._tiers)

    @property
    def has_changed(self) -> bool:
        """True when ``look`` may have work."""
        return bool(self.unread_changes or self._losses) or self.is_walking

    def look(self, *, may_walk: bool) -> Iterator[None]:
        """Publish the latest changes and a piece of each walk. Yield after each short step.

        A lost copy counts until the next look and until walks end, because the block may have moved
        to a slot that is not read yet. A look may be given up, but two must not overlap.
        """
        due_bytes = len(self._losses)
        for tier in self._tiers if may_walk else ():
            if len(slots := tier.walk_on()):
                self._compare(tier, slots)
                yield
        for tier in self._tiers:
            if tier.changed.has_any:
                yield from self._follow(tier)
        if self.is_walking:
            due_bytes -= _LOSS_BYTES * _MOST_WAITING_LOSSES
        while due_bytes > 0:
            due = self._losses[: min(due_bytes, _LOSS_BYTES * STEP_SLOTS)]
            del self._losses[: len(due)]
            due_bytes -= len(due)
            self._count_out(np.frombuffer(due, np.int64))
            yield

    def retract(self, fingerprints: Words) -> None:
        """Remove blocks that no tier has, without waiting for a look at their slots."""
        if len(held := np.unique(fingerprints[self._holds(fingerprints)])):
            self._surplus.update(held.tolist())
            self._publish(_NONE, held)

    def _follow(self, tier: _SeenTier) -> Iterator[None]:
        needed_walk, tier.needs_walk = tier.needs_walk, True  # unless all changed slots get read
        if (slots := tier.changed.take()) is not None:
            for first in range(0, len(slots), STEP_SLOTS):
                self._compare(tier, slots[first : first + STEP_SLOTS])
                yield
            tier.needs_walk = needed_walk

    def _compare(self, tier: _SeenTier, slots: SlotArray) -> None:
        before, found = tier.seen[slots], tier.read(slots)
        tier.seen[slots] = found
        is_filled, fingerprints = found != 0, found & _FILLED - 1
        is_held = is_filled & self._holds(fingerprints)
        has_stayed = is_held & (found == before)  # a retracted block may be back in its slot
        self._losses += (before[(before != 0) & ~has_stayed] ^ _FILLED).tobytes()
        self._surplus.update(fingerprints[is_held & ~has_stayed].tolist())
        if len(new := fingerprints[is_filled & ~is_held]):
            self._publish(new, _NONE)

    def _count_out(self, fingerprints: Words) -> None:
        self._assert_invariants(fingerprints)
        last = []
        for fingerprint in fingerprints.tolist():
            if (surplus := self._surplus.pop(fingerprint, 0)) > 1:
                self._surplus[fingerprint] = surplus - 1
            elif not surplus:
                last.append(fingerprint)
        if last:
            self._publish(_NONE, np.array(last, np.int64))
