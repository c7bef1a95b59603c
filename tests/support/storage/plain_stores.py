"""Block stores without payload."""

from collections.abc import Iterable

import numpy as np

from dpu_agent.cache._source_kernels import owner_number
from dpu_agent.cache.policy.classic import LruPolicy
from dpu_agent.cache.store import BlockStore
from kvlane.capsule import KeyArray


def make_store(capacity: int = 8, *, notes: bool = True) -> BlockStore:
    store = BlockStore(
        capacity_blocks=capacity, block_bytes=128, policy=LruPolicy(capacity), seed=7
    )
    if notes:
        store.note_sources()
    return store


def put(store: BlockStore, keys: KeyArray, source: int = 0) -> None:
    slots, _ = store.reserve(keys, np.full(len(keys), 128), owner_number(0, source))
    slots = slots[slots >= 0]
    store.publish(slots, np.zeros(len(slots), np.uint32), 0)


def names(keys: Iterable[np.ndarray]) -> set[bytes]:
    return {key.tobytes() for key in keys}
