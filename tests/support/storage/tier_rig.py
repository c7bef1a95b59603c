"""A hot store, a colder tier on a simulated medium, and what moves blocks between them."""

from __future__ import annotations

import zlib
from collections.abc import Callable

import numpy as np

from dpu_agent.cache.policy.base import ANYBODY, EvictionPolicy
from dpu_agent.cache.policy.classic import LruPolicy
from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers.movers.mover import Pace, TierMover
from dpu_agent.tiers.ssd.cold_tier import ColdTier
from dpu_agent.tiers.ssd.medium import Space
from kvlane.capsule import KeyStatus
from tests.support.agent.capsule_host import key_array
from tests.support.storage.simulated_medium import SimulatedMedium

BLOCK_BYTES = 4096
HOT_BLOCKS = 8


class RigSpace(Space):
    """While the rig is short, each write is two of its lengths too much."""

    def __init__(self, rig):
        self._rig = rig
        self._expected_bytes = 0

    def has_room(self):
        return not self._rig.medium.is_full

    def expect(self, nbytes):
        self._expected_bytes = nbytes

    def look(self):
        self._expected_bytes = 0
        self._rig.full += 1

    def excess_bytes(self):
        return 2 * self._expected_bytes * self._rig.is_short

    def is_short(self):
        return self._rig.is_short


class Rig:
    """A hot store with memory, a colder tier, and what moves blocks between them."""

    def __init__(
        self,
        *,
        hot: int = HOT_BLOCKS,
        cold: int = 64,
        pace: Pace | None = None,
        new_policy: Callable[[int], EvictionPolicy] = LruPolicy,
    ) -> None:
        self._new_policy = new_policy
        self.hot = self._store(hot, seed=1)
        self.cold = self._store(cold, seed=2)
        self.memory = np.zeros(hot * BLOCK_BYTES, np.uint8)
        self.medium = SimulatedMedium()
        self.full = 0
        self.is_short = False
        self.tier = ColdTier(self.cold, self.medium, lambda *_: RigSpace(self))
        self.mover = TierMover(self.hot, self.tier, int(self.memory.ctypes.data), pace or Pace())
        self.now = 0

    def _store(self, blocks: int, seed: int) -> BlockStore:
        return BlockStore(
            capacity_blocks=blocks,
            block_bytes=BLOCK_BYTES,
            policy=self._new_policy(blocks),
            seed=seed,
        )

    def store(self, *keys: int, owner: int = ANYBODY) -> None:
        for key in keys:
            self.now += 1
            slots, statuses = self.hot.reserve(key_array(key), np.array([BLOCK_BYTES]), owner)
            assert statuses[0] == KeyStatus.OK
            self._payload(int(slots[0]))[:] = key
            checksum = zlib.crc32(bytes([key]) * BLOCK_BYTES)
            self.hot.publish(slots, np.array([checksum], np.uint32), self.now)

    def leave(self, key: int) -> None:
        """Have a block lie colder alone."""
        self.store(key)
        self.mover.keep(key_array(key), lambda: None)
        self.step()
        self.hot.delete(key_array(key))

    def _payload(self, slot: int) -> np.ndarray:
        return self.memory[slot * BLOCK_BYTES : (slot + 1) * BLOCK_BYTES]

    def step(self) -> None:
        """Everything that is due, until nothing is."""
        self.now += 1
        while self.mover.step(self.now) or self.medium.pending:
            self.medium.perform_all()

    def content(self, key: int) -> int | None:
        """The byte that fills a block in memory."""
        slot = int(self.hot.pin(key_array(key), self.now)[0])
        if slot < 0:
            return None
        self.hot.unpin(np.array([slot]), self.hot.generations(np.array([slot])))
        (value,) = set(self._payload(slot).tolist())
        return int(value)

    def places(self, key: int) -> tuple[bool, bool]:
        """Whether a key is in memory, and whether it lies colder."""
        in_memory, colder = self.hot.exist(key_array(key)), self.cold.exist(key_array(key))
        return bool(in_memory[0] == KeyStatus.OK), bool(colder[0] == KeyStatus.OK)

    def free(self) -> int:
        return self.hot.free_blocks
