"""Models with several pools of pages: what SGLang's own file storage finds, kvlane finds too."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheFile,
    PoolHitPolicy,
    PoolName,
    PoolTransfer,
)

from host_driver.emulated import EmulatedAgent, EmulatedOptions
from tests.engines.sglang.host_pools import PAGE, host_pool, page
from tests.engines.sglang.storages import attach, page_hashes, storage_config
from tests.support.driver.driver_calls import start_agent

SIDES = {PoolName.INDEXER: PoolHitPolicy.ALL_PAGES, PoolName.SWA: PoolHitPolicy.TRAILING_PAGES}
LENGTH = 8


@pytest.fixture(scope="module")
def agent() -> Iterator[EmulatedAgent]:
    running = start_agent(EmulatedOptions(capacity=64 << 20))
    yield running
    running.close()


def with_sides(storage: Any, main: Any) -> dict[str, Any]:
    """Register the other pools as SGLang does, the main one again among them."""
    pools = {PoolName.KV: main, **{name: host_pool(layers=1) for name in SIDES}}
    for name, pool in pools.items():
        storage.register_mem_host_pool_v2(pool, name)
    return pools


def test_the_usable_prefix_is_that_of_sglangs_own_storage(
    agent: EmulatedAgent, tmp_path: Path
) -> None:
    # Rows 13 and 14.
    main = host_pool()
    ours, theirs = attach(agent.control, main), HiCacheFile(storage_config({}), str(tmp_path))
    theirs.register_mem_pool_host(main)
    pools = with_sides(ours, main)
    for name, pool in pools.items():
        theirs.register_mem_host_pool_v2(pool, name)
    slots = {name: pool.alloc(LENGTH * PAGE) for name, pool in pools.items()}
    rng, lengths = Random(11), set()
    for case in range(40):
        hashes = page_hashes(LENGTH, f"sides {case}")
        for name in pools:
            kept = [i for i in range(LENGTH) if rng.random() < 0.8]
            chosen = torch.cat([slots[name][i * PAGE : (i + 1) * PAGE] for i in kept or [0]])
            transfer = PoolTransfer(name, chosen, keys=[hashes[i] for i in kept or [0]])
            assert ours.batch_set_v2([transfer]) == theirs.batch_set_v2([transfer])
        window = hashes[-rng.randint(1, 3) :]
        asked = [PoolTransfer(name, keys=window, hit_policy=SIDES[name]) for name in SIDES]
        found, expected = (each.batch_exists_v2(hashes, asked) for each in (ours, theirs))
        assert found.kv_hit_pages == expected.kv_hit_pages
        assert found.restorable_prefix_pages == expected.restorable_prefix_pages
        lengths.add(found.kv_hit_pages)
    assert len(lengths) > 3
    ours.close()


def test_pages_of_other_pools_come_back(agent: EmulatedAgent) -> None:
    main = host_pool()
    storage = attach(agent.control, main)
    pools, hashes = with_sides(storage, main), page_hashes(2, "back")
    side = pools[PoolName.SWA]
    slots, there = side.alloc(2 * PAGE), side.alloc(2 * PAGE)
    stored = storage.batch_set_v2([PoolTransfer(PoolName.SWA, slots, keys=hashes)])
    assert stored == {PoolName.SWA: [True, True]}
    fetched = storage.batch_get_v2(
        [
            PoolTransfer(PoolName.SWA, there, keys=hashes),
            PoolTransfer(PoolName.INDEXER, slots, keys=hashes),
            PoolTransfer(PoolName.MAMBA, slots, keys=hashes),
        ]
    )
    assert fetched == {
        PoolName.SWA: [True, True],
        PoolName.INDEXER: [False, False],
        PoolName.MAMBA: [False, False],  # which was never registered
    }
    assert torch.equal(page(side, there, 1), page(side, slots, 1))
    storage.close()


def test_ranks_share_latent_pages_and_not_states(agent: EmulatedAgent) -> None:
    hashes, found = page_hashes(1, "states"), {}
    for rank in (0, 1):
        storage = attach(agent.control, host_pool(), tp_rank=rank, tp_size=2, is_mla_model=True)
        states = host_pool(layers=1)
        storage.register_mem_host_pool_v2(states, PoolName.MAMBA)
        slots = states.alloc(PAGE)
        if rank == 0:
            storage.batch_set_v1(hashes, slots)
            storage.batch_set_v2([PoolTransfer(PoolName.MAMBA, slots, keys=hashes)])
        wanted = [PoolTransfer(PoolName.MAMBA, keys=hashes)]
        result = storage.batch_exists_v2(hashes, wanted)
        found[rank] = (storage.batch_exists(hashes), result.kv_hit_pages)
        storage.close()
    assert found == {0: (1, 1), 1: (1, 0)}
