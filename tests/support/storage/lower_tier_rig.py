"""Three tiers of their real parts, of which copies and files act when a test says so."""

from __future__ import annotations

import zlib
from collections.abc import Callable

import numpy as np

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers.memory._block_copy_kernels import WITHIN_HOST
from dpu_agent.tiers.memory.memory_tier import BlockCopies, MemoryTier
from dpu_agent.tiers.movers.mover import Pace, TierMover
from dpu_agent.tiers.movers.stacked_mover import StackedMover
from dpu_agent.tiers.ssd.cold_tier import ColdTier
from kvlane.capsule import KeyStatus
from tests.support.agent.capsule_host import key_array
from tests.support.storage.simulated_medium import SimulatedMedium

BLOCK_BYTES = 4096


class HeldJobs:
    """A queue that does nothing before it is told to."""

    def __init__(self) -> None:
        self.jobs: list[Callable[[], None]] = []

    def submit(self, job: Callable[[], None]) -> None:
        self.jobs.append(job)

    def perform_all(self) -> None:
        while self.jobs:
            self.jobs.pop(0)()

    def close(self) -> None:
        self.perform_all()


class StackRig:
    """Fast memory, memory below it, and files."""

    def __init__(
        self,
        *,
        hot: int = 4,
        warm: int = 8,
        cold: int = 64,
        copier: int = 0,
        pace: Pace | None = None,
    ) -> None:
        """``pace`` is that of the files."""
        self.hot, self.warm = new_store(hot, 1), new_store(warm, 2)
        self.cold = new_store(cold, 3)
        self.hot_memory = np.zeros(hot * BLOCK_BYTES, np.uint8)
        self.warm_memory = np.zeros(warm * BLOCK_BYTES, np.uint8)
        self.jobs = HeldJobs()
        self.copies = BlockCopies(copier or WITHIN_HOST.address, self.jobs)
        self.medium = SimulatedMedium()
        below = MemoryTier(self.warm, int(self.warm_memory.ctypes.data), self.copies)
        files = ColdTier(self.cold, self.medium)
        self.upper = TierMover(self.hot, below, int(self.hot_memory.ctypes.data))
        self.lower = TierMover(self.warm, files, int(self.warm_memory.ctypes.data), pace or Pace())
        below.stand_on(self.lower)
        self.mover = StackedMover(self.warm, self.upper, self.lower)
        self.now = 0

    def store(self, *keys: int) -> None:
        for key in keys:
            self.now += 1
            slots, statuses = self.hot.reserve(key_array(key), np.array([BLOCK_BYTES]))
            assert statuses[0] == KeyStatus.OK
            self.payload(int(slots[0]))[:] = key
            checksum = zlib.crc32(bytes([key]) * BLOCK_BYTES)
            self.hot.publish(slots, np.array([checksum], np.uint32), self.now)

    def payload(self, slot: int) -> np.ndarray:
        return self.hot_memory[slot * BLOCK_BYTES : (slot + 1) * BLOCK_BYTES]

    def step(self) -> None:
        """Everything that is due, until nothing is."""
        self.now += 1
        while self.mover.step(self.now) or self.jobs.jobs or self.medium.pending:
            self.jobs.perform_all()
            self.medium.perform_all()

    def content(self, key: int) -> int | None:
        """The byte that fills a block in fast memory."""
        slot = int(self.hot.pin(key_array(key), self.now)[0])
        if slot < 0:
            return None
        self.hot.unpin(np.array([slot]), self.hot.generations(np.array([slot])))
        (value,) = set(self.payload(slot).tolist())
        return int(value)

    def places(self, key: int) -> str:
        """The tiers that have a block, by their first letters."""
        stores = {"h": self.hot, "w": self.warm, "c": self.cold}
        found = (
            name for name, store in stores.items() if store.exist(key_array(key))[0] == KeyStatus.OK
        )
        return "".join(found)

    def sink(self, *keys: int) -> None:
        """Have blocks of fast memory copied to the memory below it, and no further."""
        self.upper.keep(key_array(*keys), lambda: None)
        while self.upper.step(self.now) or self.jobs.jobs:
            self.jobs.perform_all()

    def leave(self, key: int) -> None:
        """Have a block lie in files alone."""
        self.mover.keep(key_array(key), lambda: None)
        self.step()
        self.hot.delete(key_array(key))
        self.warm.delete(key_array(key))
        assert self.places(key) == "c"


def new_store(blocks: int, seed: int) -> BlockStore:
    return BlockStore(
        capacity_blocks=blocks,
        block_bytes=BLOCK_BYTES,
        policy=make_policy("lru", blocks),
        seed=seed,
    )
