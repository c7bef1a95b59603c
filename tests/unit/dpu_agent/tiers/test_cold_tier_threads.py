"""The figures of the lowest tier may be read while its own thread changes it."""

import threading
from types import SimpleNamespace

import numpy as np

from dpu_agent.cache.policy.classic import LruPolicy
from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers.cold_tier import ColdTier

BLOCKS, BLOCK_BYTES = 1 << 17, 4096


def test_kept_bytes_counts_whole_blocks_while_blocks_become_persistent():
    store = BlockStore(
        capacity_blocks=BLOCKS, block_bytes=BLOCK_BYTES, policy=LruPolicy(BLOCKS), seed=1
    )
    keys = np.random.default_rng(1).integers(0, 256, (BLOCKS, 32), np.uint8)
    for some in np.split(keys, BLOCKS // 1024):
        store.reserve(some, np.full(len(some), BLOCK_BYTES))
    promised, done = np.zeros(BLOCKS, np.bool_), threading.Event()
    tier = ColdTier(store, SimpleNamespace(bury=None, mark=None), promised=promised)

    def change():
        while not done.is_set():
            np.logical_not(promised, out=promised)

    (thread := threading.Thread(target=change)).start()
    try:
        counted = [tier.kept_bytes() for _ in range(200)]
    finally:
        done.set()
        thread.join()
    assert set(counted) <= set(range(0, (BLOCKS + 1) * BLOCK_BYTES, BLOCK_BYTES))
    promised[:] = True
    assert tier.kept_bytes() == BLOCKS * BLOCK_BYTES
