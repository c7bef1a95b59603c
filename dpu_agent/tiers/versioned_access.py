"""An agent's tiers with the version of each block, by which a cluster orders its writes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

import numpy as np

from dpu_agent.cache.cursor import pieces
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.stamps import Stamps
from dpu_agent.cache.store import BlockStore, Statuses
from dpu_agent.tiers.access import TierAccess
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.stamps import ABSENT, VERSION, Versions


class VersionedAccess(TierAccess):
    """A block has the checksum of its highest copy, and the highest stamp of its equal copies."""

    def versions(self, keys: KeyArray) -> Versions:
        """Return each key's version. Any thread may call."""
        found, words = np.zeros(len(keys), VERSION), key_words(keys)
        found["stamp"] = ABSENT
        for store in self.stores:
            slots, _, checksums = store.peek(keys).T
            if not len(rows := np.flatnonzero(slots >= 0)):
                continue
            stamps = store.stamps.of(slots[rows])
            # Without a pin, another key may have taken the slot by now.
            stamps *= (store.arrays.by_key.keys[slots[rows]] == words[rows]).all(axis=1)
            is_first = found["stamp"][rows] == ABSENT
            found["checksum"][rows[is_first]] = checksums[rows[is_first]]
            stamps[found["checksum"][rows] != checksums[rows]] = ABSENT
            found["stamp"][rows] = np.maximum(found["stamp"][rows], stamps)
        return found

    @property
    def highest_stamp(self) -> int:
        """The highest stamp that any block has had since the start."""
        return max(store.stamps.highest for store in self.stores)

    def stamp(self, keys: KeyArray, stamps: Stamps | int) -> None:
        """Raise the stamps of blocks in memory. ``persist`` and ``sync_stamps`` make them last."""
        versions = self.versions(keys)
        versions["stamp"] = stamps
        self.adopt(keys, versions)

    def adopt(self, keys: KeyArray, versions: Versions) -> None:
        """Do the same for the blocks that have the checksums of these versions."""
        for store in self.stores:
            with _pinned(store, keys) as slots:
                rows = np.flatnonzero(slots >= 0)
                rows = rows[store.checksums(slots[rows]) == versions["checksum"][rows]]
                if store is self._blocks.cold:  # one that is being replaced may have that checksum
                    rows = rows[self.is_in_files(keys[rows])]
                store.stamps.lift(slots[rows], versions["stamp"][rows])

    def stamp_unstamped(self, stamp: int) -> None:
        """Give a stamp to the blocks in files that have none, until the agent ends."""
        if (files := self._blocks.cold) is None:
            return
        for piece in pieces([files]):
            with _pinned(files, piece.keys[files.stamps.of(piece.slots) == 0]) as slots:
                unstamped = slots[(slots >= 0) & (files.stamps.of(slots) == 0)]
                files.stamps.assign(unstamped, np.full(len(unstamped), stamp))

    async def sync_stamps(self, keys: KeyArray) -> Mask:
        """Give the files the stamps that their blocks have now; return where that has failed."""
        has_failed, files = np.zeros(len(keys), np.bool_), self._blocks.cold
        if files is None or self._lower is None or not self.highest_stamp:
            return has_failed
        self.adopt(keys, self.versions(keys))  # a write may have ended since they were raised
        slots = files.peek(keys)[:, 0]
        if len(rows := np.flatnonzero((slots >= 0) & files.stamps.are_unsynced(slots))):
            has_failed[rows] = not await asyncio.wrap_future(self._lower.sync_stamps(keys[rows]))
        return has_failed

    async def persist(self, keys: KeyArray) -> Statuses:
        """Sync blocks with their stamps; each is then OK, NOT_PERSISTENT or NOT_FOUND."""
        statuses = await super().persist(keys)
        statuses[await self.sync_stamps(keys)] = KeyStatus.NOT_PERSISTENT
        return statuses

    @asynccontextmanager
    async def superseding(self, keys: KeyArray) -> AsyncIterator[None]:
        """Let STOREs inside replace blocks. Files keep a block until its successor is written.

        A read that is under way may bring a block back, so that its STORE answers EXISTS.
        """
        if (lower := self._lower) is None or not len(keys):
            self.store.delete(keys)
            yield
            return
        replacement = lower.new_replacement(keys)
        try:
            await asyncio.wrap_future(lower.run(replacement.begin))
            yield
        finally:
            await asyncio.wrap_future(lower.run(replacement.end))


@contextmanager
def _pinned(store: BlockStore, keys: KeyArray) -> Iterator[SlotArray]:
    slots = store.hold(keys)
    try:
        yield slots
    finally:
        pinned = slots[slots >= 0]
        store.unpin(pinned, store.generations(pinned))
