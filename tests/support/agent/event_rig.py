"""A block store, and who tells of its blocks."""

from __future__ import annotations

import numpy as np

from dpu_agent.cache.policy.classic import LruPolicy
from dpu_agent.cache.presence import PresentBlocks
from dpu_agent.cache.store import BlockStore
from dpu_agent.telemetry.events.teller import EventTeller
from dpu_agent.tenants.sources import Sources
from kvlane.namespace import Namespace
from tests.support.blocks import random_keys

KEYS = random_keys(12)
NAMES = [key.tobytes() for key in KEYS]
LLAMA = Namespace(name="llama", block_tokens=16)


class Rig:
    """A store of 8 blocks; its clock goes on by a millisecond a look."""

    def __init__(self, most_batches: int = 100, hashes: str = "bytes") -> None:
        self.store = BlockStore(capacity_blocks=8, block_bytes=128, policy=LruPolicy(8), seed=1)
        self.store.note_sources()
        self.sources = Sources()
        self.now_s = 1_000_000.0
        self.teller = EventTeller(
            PresentBlocks([self.store], 1),
            self.sources,
            medium="KVLANE",
            most_batches=most_batches,
            wall_clock=self.clock,
            hashes=hashes,
        )

    def clock(self) -> float:
        self.now_s += 0.001
        return self.now_s

    def put(self, first: int, end: int, namespace: Namespace = LLAMA) -> None:
        owner = self.sources.owner_of(namespace)
        slots, _ = self.store.reserve(KEYS[first:end], np.full(end - first, 128), owner)
        self.store.publish(slots, np.zeros(len(slots), np.uint32), 0)
