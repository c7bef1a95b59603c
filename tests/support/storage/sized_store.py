"""A store for blocks of any size, with its memory. A block is filled with its number."""

from __future__ import annotations

import numpy as np

from dpu_agent.cache._extent_kernels import Extents
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers.lower_tiers import published_keys
from kvlane.capsule import KeyStatus

PAGE = 4096


class SizedStore:
    def __init__(self, pages, policy="lru", *, copier=0, may_refuse=True):
        shape = StoreShape.of_tier(pages * PAGE, pages * PAGE)
        self.memory = np.zeros(pages * PAGE, np.uint8)
        extents = Extents(pages, pages * PAGE, self.memory.ctypes.data, copier)
        made = make_policy(policy, pages) if isinstance(policy, str) else policy
        self.store = BlockStore.of_shape(shape, made, 1, extents, may_refuse=may_refuse)

    def key(self, number):
        return np.array([[number, 0, 0, 0]], np.int64).view(np.uint8)

    def held(self):
        return sorted(published_keys(self.store).view(np.int64)[:, 0].tolist())

    def _bytes_in(self, slot):
        return self.memory[self.store.slot_offset(slot) :][: self.store.lengths(slot)]

    def _payload(self, number, length):
        return (np.arange(length // 4 + 1, dtype=np.uint32) + number * 7919).view(np.uint8)[:length]

    def put(self, number, length, *, owner=0, reserved=0, evicts=True):
        lengths = np.array([reserved or length])
        slots, (status,) = self.store.reserve(self.key(number), lengths, owner, evicts=evicts)
        if status == KeyStatus.OK:
            self.store.trim(int(slots[0]), length)
            self._bytes_in(int(slots[0]))[:] = self._payload(number, length)
            self.store.publish(slots, np.zeros(1, np.uint32), number)
        return status

    def pin(self, number):
        return int(self.store.pin(self.key(number), 0)[0])

    def check_and_unpin(self, number, slot):
        found = self._bytes_in(slot)
        assert np.array_equal(found, self._payload(number, len(found))), f"block {number} is wrong"
        assert self.store.unpin(np.array([slot]), self.store.generations(np.array([slot]))).all()

    def read(self, number):
        if (slot := self.pin(number)) >= 0:
            self.check_and_unpin(number, slot)
        return slot >= 0
