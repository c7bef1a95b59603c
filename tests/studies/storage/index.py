"""``index``: the agent's memory use per block, excluding the payload."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np

from dpu_agent.cache._extent_kernels import Extents
from dpu_agent.cache.policy.classic import LruPolicy
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cache.store import BlockStore
from kvlane.errors import KvlaneError
from kvlane.limits import KEY_BYTES, MIN_BLOCK_BYTES
from kvlane_tools.bench.report import Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress

NAME = "index"
BLOCKS = 10_000_000
GOAL = Goal(100, Better.LOWER)
_BATCH_KEYS = 4096
"""Keys per batch; few enough that temporary arrays do not affect the result."""
_SEED = 1


def resident_bytes() -> int:
    """Memory of this process that is in use, and not shared with a file."""
    pages, shared = Path("/proc/self/statm").read_text(encoding="ascii").split()[1:3]
    return (int(pages) - int(shared)) * os.sysconf("SC_PAGE_SIZE")


def filled_store(blocks: int) -> BlockStore:
    """Return a store without payload that has a published block in every slot."""
    shape = StoreShape.of_equal_slots(blocks, MIN_BLOCK_BYTES)
    store = BlockStore.of_shape(
        shape, LruPolicy(blocks), _SEED, Extents(blocks, shape.capacity_bytes)
    )
    rng = np.random.default_rng(_SEED)
    for first in range(0, blocks, _BATCH_KEYS):
        count = min(_BATCH_KEYS, blocks - first)
        keys = rng.integers(0, 256, (count, KEY_BYTES), np.uint8)
        slots, _ = store.reserve(keys, np.full(count, MIN_BLOCK_BYTES))
        store.publish(slots, np.zeros(count, np.uint32), now=first)
        if store.match(keys) != count:
            raise KvlaneError(f"{count} keys were stored, but not all of them are found")
    if store.stats().blocks != blocks:
        raise KvlaneError(f"the store holds {store.stats().blocks} blocks of {blocks}")
    return store


def bytes_per_block(blocks: int) -> float:
    """Return the process's growth per block: index, slots, extents, policy and allocator overhead.

    Use millions of blocks, because small arrays may reuse freed memory.
    """
    filled_store(1)  # Compile or load the kernels before measuring.
    before = resident_bytes()
    store = filled_store(blocks)
    grown = resident_bytes() - before
    return grown / store.capacity_blocks


def run(rounds: int, progress: Progress, link: str, blocks: int = BLOCKS) -> Report:  # noqa: ARG001
    """Fill one store; the result depends on neither round nor link."""
    progress(f"filling a store of {blocks} blocks")
    value = bytes_per_block(blocks)
    return Report([summarise(NAME, "bytes", [value], "one block", [1.0], GOAL)])
