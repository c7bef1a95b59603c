"""An SSD tier on a real log, whose I/O and reclaiming happen when a test says so."""

import zlib
from functools import partial

import numpy as np

from dpu_agent.cache.policy._persistent_last_kernels import UNPROTECTED
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.policy.tenant_shares import Owner, TenantShares
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cache.store import BlockStore
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.locations import incarnation_of
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.movers.mover import TierMover
from dpu_agent.tiers.ssd.cold_tier import ColdTier
from dpu_agent.tiers.ssd.found_blocks import found_in
from dpu_agent.tiers.ssd.space import LogSpace
from tests.support.storage.segment_blocks import Memory
from tests.support.storage.turns import Turns

TURN_NS = 5_000_000
_MOST_TURNS = 3000


def keys_of(numbers):
    words = np.asarray(numbers, np.int64)[:, None] + np.arange(4)
    return words.view(np.uint8)


class SteppedTier:
    def __init__(
        self, folder, *, policy="lru", directories=1, segments=16, block_bytes=16 << 10, shares=0
    ):
        paths = tuple(folder / str(number) for number in range(directories))
        for path in paths:
            path.mkdir(parents=True, exist_ok=True)
        self.config = SegmentLogConfig(paths, segments << 20, 1 << 20, block_bytes, direct="off")
        self.block_bytes = block_bytes
        self.batch = (256 << 10) // block_bytes
        self.blocks = directories * self.config.capacity_bytes // block_bytes
        self.turns = Turns()
        self.log = SegmentLog.open(self.config, workers=self.turns.workers())
        self.close = self.log.close
        self.store = self._new_store(self.blocks, policy, shares)
        self.tier = ColdTier(self.store, self.log, partial(LogSpace, self.log))
        self.tier.load(found_in(self.log), 0)
        self.reclaimers = self.tier.space.reclaimers
        self.hot = self._new_store(4 * self.batch, "lru", shares)
        self._memory = Memory(4 * self.batch * block_bytes)
        self._memory.bytes[:] = 7
        self._checksum = zlib.crc32(self._memory.bytes[:block_bytes])
        self.mover = TierMover(
            self.hot, self.tier, self._memory.address, has_spare=lambda: self.writes_down
        )
        self.writes_down = False
        self.now = 0
        self.is_late = False
        """Whether the directories reclaim only once the log is full."""

    def _new_store(self, slots, policy, shares):
        owners = [Owner(str(n), slots // shares, make_policy(policy, slots)) for n in range(shares)]
        chosen = TenantShares(slots, owners) if shares else make_policy(policy, slots)
        return BlockStore.lowest(StoreShape.of_equal_slots(slots, self.block_bytes), chosen, 1)

    def store_in_memory(self, keys, owner=0):
        slots, _ = self.hot.reserve(keys, np.full(len(keys), self.block_bytes), owner)
        self.hot.publish(slots, np.full(len(keys), self._checksum, np.uint32), self.now)

    def put(self, numbers, *, persistent=False, owner=0):
        for first in range(0, len(numbers), self.batch):
            keys = keys_of(numbers[first : first + self.batch])
            self.store_in_memory(keys, owner)
            self._await(partial(self.mover.keep, keys, persistent=persistent))
            self.hot.delete(keys)

    def delete(self, numbers):
        assert self._await(partial(self.mover.delete, keys_of(numbers), now=self.now)) == (True,)

    def _await(self, begin):
        told = []
        begin(lambda *result: told.append(result))
        for _ in range(_MOST_TURNS):
            if told:
                return told[0]
            self.turn()
        raise AssertionError("the tier does not answer")

    def turn(self):
        self.now += TURN_NS
        while self.turns.perform():
            pass
        self.mover.step(self.now)
        for reclaimer in self.reclaimers:
            while reclaimer.wakeup.is_set() and not (self.is_late and self.log.has_room()):
                reclaimer.wakeup.clear()
                if reclaimer.step():
                    self.mover.step(self.now)

    def use(self, numbers):
        slots = self.store.pin(keys_of(numbers), self.now)
        self.store.unpin(slots[slots >= 0], self.store.generations(slots[slots >= 0]))

    def has(self, numbers):
        return self.tier.has(keys_of(numbers))

    def unprotected(self):
        """Return the numbers of the unprotected blocks, and check their sums by segment."""
        protection = self.tier.slots.protection
        slots = np.flatnonzero(protection.places == UNPROTECTED)
        segments, counts = np.unique(incarnation_of(self.tier.locations[slots]), return_counts=True)
        assert (protection.unprotected_in(segments) == counts * self.block_bytes).all()
        assert protection.unprotected_bytes == len(slots) * self.block_bytes
        return np.sort(self.store.arrays.by_key.keys[slots, 0])

    def check(self):
        """The index and the log have the same blocks at the same locations."""
        self.unprotected()
        locations = self.tier.locations[self.tier.locations != 0]
        assert sorted(locations) == sorted(each.location for each in self.log.records())
        assert len(locations) == self.store.stats().blocks
        assert self.store.take_policy_fault() is None
