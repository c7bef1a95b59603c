"""Ranks of a server: which pages they share, and that each finds what it needs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorage,
    HiCacheStorageConfig,
    PoolName,
    PoolTransfer,
)

from host_driver.emulated import EmulatedAgent, EmulatedOptions
from kvlane.errors import ConfigError
from tests.engines.sglang.host_pools import PAGE, host_pool, latent_pool, page
from tests.engines.sglang.storages import attach, page_hashes
from tests.support.driver.driver_calls import start_agent
from tests.support.waiting import wait_until

# isort: split
# After ``host_pools``, without which it cannot be imported here.
from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController

SAYS_WHO_STORES_DRAFTS = hasattr(HiCacheStorage, "rank_keyed_mha_drafts")
RANKS = 2


@pytest.fixture(scope="module")
def agent() -> Iterator[EmulatedAgent]:
    running = start_agent(EmulatedOptions(capacity=64 << 20))
    yield running
    running.close()


@pytest.fixture
def attached(agent: EmulatedAgent) -> Iterator[Callable[..., Any]]:
    storages: list[Any] = []

    def make(pool: Any, **changed: Any) -> Any:
        storages.append(attach(agent.control, pool, **changed))
        return storages[-1]

    yield make
    for storage in storages:
        storage.close()


def latent_rank(rank: int, **changed: Any) -> dict[str, Any]:
    """The storage settings of a rank whose model has a latent cache."""
    return {"tp_rank": rank, "tp_size": RANKS, "is_mla_model": True, **changed}


def stores(storage: Any, name: str, pool: Any) -> bool:
    """Whether SGLang has this rank store pages of a side pool."""
    controller = HybridCacheController.__new__(HybridCacheController)
    controller.storage_backend, controller.storage_config = storage, storage._config
    controller.storage_backend_type = "dynamic"
    entries = {name: SimpleNamespace(host_pool=pool)}
    controller.mem_pool_host = SimpleNamespace(entry_map=entries)
    return bool(controller.should_backup(PoolTransfer(name)))


@pytest.mark.skipif(not SAYS_WHO_STORES_DRAFTS, reason="this release of SGLang is refused")
@pytest.mark.parametrize("name", [PoolName.DRAFT, PoolName.DRAFT_SWA, PoolName.MAMBA])
def test_every_rank_finds_the_side_pages_that_sglang_has_it_store(
    attached: Callable[..., Any], name: PoolName
) -> None:
    hashes, restored = page_hashes(2, f"side {name}"), []
    sides = [host_pool(layers=1) for _ in range(RANKS)]
    storages = [attached(latent_pool(), **latent_rank(rank)) for rank in range(RANKS)]
    for rank, (storage, side) in enumerate(zip(storages, sides, strict=True)):
        side.kv_buffer.fill_(rank + 1)
        storage.register_mem_host_pool_v2(side, name)
        slots = side.alloc(2 * PAGE)
        if stores(storage, name, side):
            assert (
                storage.batch_set_v2([PoolTransfer(name, slots, keys=hashes)])[name] == [True] * 2
            )
    storages[0].batch_set_v1(hashes, torch.arange(2 * PAGE))
    for storage, side in zip(storages, sides, strict=True):
        assert storage.batch_exists_v2(hashes, [PoolTransfer(name)]).kv_hit_pages == 2
        there = side.alloc(2 * PAGE)
        storage.batch_get_v2([PoolTransfer(name, there, keys=hashes)])
        restored.append(page(side, there, 1).unique().tolist())
    assert restored == [[1.0], [2.0]]


@pytest.mark.skipif(SAYS_WHO_STORES_DRAFTS, reason="this release of SGLang stores all of them")
@pytest.mark.parametrize("name", [PoolName.DRAFT, PoolName.DRAFT_SWA])
def test_drafts_of_which_one_rank_alone_is_stored_are_refused(
    attached: Callable[..., Any], name: PoolName
) -> None:
    storage = attached(latent_pool(), **latent_rank(1))
    with pytest.raises(ConfigError, match=r"SGLang 0\.5\.23 .*SGLang 1\.0\.1"):
        storage.register_mem_host_pool_v2(host_pool(layers=1), name)
    # Pools that all ranks have in common, or SGLang stores for each, are taken.
    storage.register_mem_host_pool_v2(latent_pool(), name)
    storage.register_mem_host_pool_v2(host_pool(layers=1), PoolName.MAMBA)
    attached(latent_pool(), is_mla_model=True).register_mem_host_pool_v2(host_pool(), name)


@pytest.mark.skipif(
    not hasattr(HiCacheStorageConfig, "is_rank_replicated"),
    reason="this release of SGLang tells it by the kind of the model",
)
@pytest.mark.parametrize("is_replicated", [True, False])
@pytest.mark.parametrize("is_latent", [True, False])
def test_ranks_share_pages_if_these_are_equal_whatever_the_model(
    attached: Callable[..., Any], is_latent: bool, is_replicated: bool
) -> None:
    told = {"is_mla_model": is_latent, "rank_replicated": is_replicated}
    first, second = (attached(latent_pool(), **latent_rank(rank, **told)) for rank in range(RANKS))
    hashes = page_hashes(1, f"equal {is_latent} {is_replicated}")
    first.batch_set_v1(hashes, torch.arange(PAGE))
    assert second.batch_exists(hashes) == is_replicated
    for storage in (first, second):  # as all ranks do, when the weights change
        storage.clear()
    wait_until(lambda: all(first.batch_set_v1(hashes, torch.arange(PAGE))))
    assert second.batch_exists(hashes) == is_replicated


@pytest.mark.parametrize("layout", ["page_first", "page_first_direct", "layer_first"])
def test_each_rank_gets_its_own_share_of_the_tokens(
    attached: Callable[..., Any], layout: str
) -> None:
    """Decode context parallelism: of each page a rank has the tokens of every second place."""
    pools = [latent_pool(layout, ranks=2, rank=rank % 2) for rank in range(4)]
    storages = [
        attached(
            pool,
            **latent_rank(rank, tp_size=4, dcp_size=2, dcp_rank=rank % 2, logical_page_size=PAGE),
        )
        for rank, pool in enumerate(pools)
    ]
    hashes, slots = page_hashes(3, f"share {layout}"), torch.arange(3 * PAGE)
    expected = [pool.get_data_page(PAGE).clone() for pool in pools]
    assert storages[0].batch_set_v1(hashes, slots) == [True] * 3
    assert [storage.batch_exists(hashes) for storage in storages] == [3, 0, 3, 0]
    assert storages[1].batch_set_v1(hashes, slots) == [True] * 3
    for storage, pool, own in zip(storages, pools, expected, strict=True):
        pool.kv_buffer.zero_()
        assert storage.batch_get_v1(hashes, slots) == [True] * 3
        assert torch.equal(pool.get_data_page(PAGE), own)
