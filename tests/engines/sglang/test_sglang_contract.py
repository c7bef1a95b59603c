"""``KvlaneHiCache`` keeps SGLang's storage contract, with SGLang's own classes and a real agent.

The real host pools need a stand-in for torchvision; ``host_pools`` says why. Row numbers refer to
docs/internals/published-faults.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from importlib.metadata import version
from typing import Any

import pytest
import torch
from sglang.srt.environ import envs
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, HiCacheStorageFailureInjector

from host_driver.emulated import EmulatedAgent, EmulatedOptions
from kvlane.errors import ConfigError
from tests.engines.new_methods import NEW_METHOD, one_more_method
from tests.engines.sglang.host_pools import PAGE, host_pool, page
from tests.engines.sglang.storages import attach, page_hashes
from tests.support.driver.driver_calls import freeze, start_agent
from tests.support.waiting import wait_until

LAYOUTS = ("page_first", "page_first_direct", "page_head", "layer_first")


@pytest.fixture(scope="module")
def agent() -> Iterator[EmulatedAgent]:
    running = start_agent(EmulatedOptions(capacity=64 << 20))
    yield running
    running.close()


@pytest.fixture
def attached(agent: EmulatedAgent) -> Iterator[Any]:
    """``attach`` to the agent; what it returns is closed at the end."""
    storages: list[Any] = []

    def make(pool: Any, extra: dict[str, Any] | None = None, **changed: Any) -> Any:
        storages.append(attach(agent.control, pool, extra, **changed))
        return storages[-1]

    yield make
    for storage in storages:
        storage.close()


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_pages_come_back_to_other_places_of_another_server(
    attached: Any, layout: str, dtype: torch.dtype
) -> None:
    first, second = host_pool(layout, dtype=dtype), host_pool(layout, dtype=dtype)
    hashes, slots = page_hashes(3, f"{layout} {dtype}"), first.alloc(3 * PAGE)
    storage, other = attached(first), attached(second)
    assert isinstance(storage, HiCacheStorage)
    assert storage.batch_exists(hashes) == 0
    assert storage.batch_set_v1(hashes, slots) == [True] * 3
    second.kv_buffer.zero_()
    second.alloc(2 * PAGE)
    there = second.alloc(3 * PAGE)
    assert other.batch_exists(hashes) == 3
    assert other.batch_get_v1(hashes, there) == [True] * 3
    for index in range(3):
        assert torch.equal(page(second, there, index), page(first, slots, index))
        second.set_from_flat_data_page(
            int(there[index * PAGE]), torch.zeros_like(second.get_dummy_flat_data_page())
        )
    assert not second.kv_buffer.any(), "other pages were touched"


def test_a_page_that_is_missing_ends_the_prefix_and_is_false(attached: Any) -> None:
    pool = host_pool()
    storage, hashes, slots = attached(pool), page_hashes(5, "gap"), pool.alloc(5 * PAGE)
    kept = [0, 1, 3]
    for index in kept:
        assert storage.batch_set_v1([hashes[index]], slots[index * PAGE : (index + 1) * PAGE])
    assert storage.batch_exists(hashes) == 2
    assert storage.batch_exists(hashes[3:]) == 1
    assert storage.batch_get_v1(hashes, slots) == [True, True, False, True, False]
    assert [storage.exists(name) for name in hashes] == [True, True, False, True, False]


def test_a_page_of_which_one_half_is_gone_is_missing(attached: Any) -> None:
    # Row 14: keys without values would be garbage.
    pool = host_pool()
    storage, hashes, slots = attached(pool), page_hashes(2, "half"), pool.alloc(2 * PAGE)
    storage.batch_set_v1(hashes, slots)
    values_of_second = storage._keys("kv", hashes)[3]
    storage._link.call(lambda dpu: dpu.delete([values_of_second]), otherwise=None)
    assert storage.batch_exists(hashes) == 1
    assert storage.batch_get_v1(hashes, slots) == [True, False]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_copying_interface_has_the_same_pages(attached: Any, layout: str) -> None:
    pool = host_pool(layout)
    storage, hashes, slots = attached(pool), page_hashes(2, f"v0 {layout}"), pool.alloc(2 * PAGE)
    assert storage.batch_set_v1(hashes[:1], slots[:PAGE]) == [True]
    assert storage.set(hashes[1], page(pool, slots, 1))
    fetched = storage.batch_get(hashes, [pool.get_dummy_flat_data_page() for _ in hashes])
    assert all(torch.equal(found, page(pool, slots, i)) for i, found in enumerate(fetched))
    assert storage.get("missing", pool.get_dummy_flat_data_page()) is None


def test_ranks_keep_their_pages_apart_but_for_replicated_ones(attached: Any) -> None:
    pool, hashes = host_pool(), page_hashes(1, "ranks")
    slots = pool.alloc(PAGE)
    attached(pool, tp_size=2).batch_set_v1(hashes, slots)
    for other in ({"tp_rank": 1, "tp_size": 2}, {"tp_size": 4}, {"pp_size": 2, "tp_size": 2}):
        assert attached(host_pool(), **other).batch_exists(hashes) == 0
    assert attached(host_pool(), tp_size=2).batch_exists(hashes) == 1
    replicated = page_hashes(1, "latent")
    attached(host_pool(), tp_size=2, is_mla_model=True).batch_set_v1(replicated, slots)
    second = attached(host_pool(), tp_rank=1, tp_size=2, is_mla_model=True)
    assert second.batch_exists(replicated) == 1


def test_nothing_is_shared_across_types_layouts_models_weights_or_tenants(attached: Any) -> None:
    # Rows 3, 4, 6 and 28.
    pool, hashes = host_pool(), page_hashes(1, "apart")
    attached(pool).batch_set_v1(hashes, pool.alloc(PAGE))
    others = [
        attached(host_pool(dtype=torch.float16)),
        attached(host_pool("page_head")),
        attached(host_pool(layers=2)),
        attached(host_pool(), model_name="other"),
        attached(host_pool(), {"weights_version": "2"}),
        attached(host_pool(), {"salt": "another tenant"}),
    ]
    assert [other.batch_exists(hashes) for other in others] == [0] * len(others)
    assert attached(host_pool()).batch_exists(hashes) == 1


def test_what_was_stored_before_a_clear_is_not_found(attached: Any) -> None:
    pool, hashes = host_pool(), page_hashes(1, "clear")
    storage, slots = attached(pool), pool.alloc(PAGE)
    storage.batch_set_v1(hashes, slots)
    storage.clear()
    assert storage.batch_exists(hashes) == 0
    assert storage.batch_set_v1(hashes, slots) == [True]
    assert storage.batch_exists(hashes) == 1


def test_what_others_stored_before_a_clear_is_not_found(attached: Any) -> None:
    # Row 28: servers clear when their weights change, each in its own time.
    pool, hashes = host_pool(), page_hashes(1, "clear here and there")
    first, second, slots = attached(pool), attached(host_pool()), pool.alloc(PAGE)
    first.clear()
    assert first.batch_set_v1(hashes, slots) == [True]
    second.clear()
    assert second.batch_exists(hashes) == 0


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"layout": "page_diagonal"}, "page_diagonal"),
        ({"dtype": torch.uint8}, "kv-cache-dtype"),
        ({"size_per_token": 0}, "MHATokenToKVPoolHost"),
    ],
    ids=["layout", "raw bytes", "no bytes"],
)
def test_a_pool_that_nobody_knows_is_refused_by_name(
    agent: EmulatedAgent, change: dict[str, Any], named: str
) -> None:
    # Rows 3 and 6.
    pool = host_pool()
    for name, value in change.items():
        setattr(pool, name, value)
    with pytest.raises(ConfigError, match=named):
        attach(agent.control, pool)


@pytest.mark.parametrize(
    ("extra", "changed", "named"),
    [
        ({"target": ""}, {}, "target"),
        ({"targt": "a:1"}, {}, "targt"),
        ({}, {"model_name": None}, "served-model-name"),
        ({}, {"should_split_heads": True}, "tp_lcm_size"),
    ],
)
def test_settings_that_cannot_be_used_are_named(
    agent: EmulatedAgent, extra: dict[str, Any], changed: dict[str, Any], named: str
) -> None:
    with pytest.raises(ConfigError, match=named):
        attach(agent.control, host_pool(), extra, **changed)


def test_a_release_that_asks_for_more_is_refused_by_name(agent: EmulatedAgent) -> None:
    refused = rf"SGLang {re.escape(version('sglang'))} .*{NEW_METHOD}.*1\.0\.1"
    with (
        one_more_method(HiCacheStorage, "host_driver.integrations.sglang.backend"),
        pytest.raises(ConfigError, match=refused),
    ):
        attach(agent.control, host_pool())


def test_a_release_whose_pools_are_others_is_refused_by_name(agent: EmulatedAgent) -> None:
    pool = host_pool()
    del pool.layout
    with pytest.raises(ConfigError, match=rf"SGLang {re.escape(version('sglang'))} .*layout"):
        attach(agent.control, pool)


@pytest.mark.parametrize("layout", ["page_first", "layer_first"])
def test_slots_that_are_no_pages_are_false_and_no_exception(attached: Any, layout: str) -> None:
    # Row 20.
    storage, hashes = attached(host_pool(layout)), page_hashes(2, "slots")
    for slots in (None, torch.arange(PAGE), torch.arange(10**6, 10**6 + 2 * PAGE)):
        assert storage.batch_get_v1(hashes, slots) == [False, False]
    assert storage.batch_set(hashes, [None, None]) is False
    assert storage._link.is_up


@pytest.mark.parametrize("end", ["dies", "freezes"])
def test_an_agent_that_is_lost_is_a_storage_without_pages(end: str) -> None:
    # Rows 15, 20, 21 and 22.
    agent, pool = start_agent(EmulatedOptions(capacity=16 << 20)), host_pool()
    storage = attach(agent.control, pool, {"deadline_ms": 500})
    hashes, slots = page_hashes(2, "lost"), pool.alloc(2 * PAGE)
    assert storage.batch_set_v1(hashes, slots) == [True, True]
    if end == "freezes":
        freeze(agent.pid)
    else:
        agent.close()
    assert storage.batch_get_v1(hashes, slots) == [False, False]
    assert storage.batch_exists(hashes) == 0
    assert storage.batch_set_v1(hashes, slots) == [False, False]
    assert storage.batch_get(hashes) == [None, None]
    assert storage.batch_set(hashes, [page(pool, slots, 0)] * 2) is False
    storage.close()
    agent.close()


def test_failures_that_sglang_injects_look_like_missing_pages(agent: EmulatedAgent) -> None:
    pool, hashes = host_pool(), page_hashes(2, "injected")
    slots = pool.alloc(2 * PAGE)
    with envs.SGLANG_TEST_HICACHE_BACKEND_RANDOM_FAILURE.override(0.5):
        storage = attach(agent.control, pool)
    assert isinstance(storage, HiCacheStorageFailureInjector)
    stores = [storage.batch_set_v1(hashes, slots) for _ in range(50)]
    counts = [storage.batch_exists(hashes) for _ in range(50)]
    loads = [storage.batch_get_v1(hashes, slots) for _ in range(50)]
    for results in (stores, loads):
        assert {tuple(result) for result in results} == {(True, True), (False, False)}
    assert set(counts) == {0, 2}
    storage._backend.close()


def test_quantised_pages_come_back_close_and_stay_apart(attached: Any) -> None:
    pool, hashes = host_pool(), page_hashes(1, "quantised")
    slots, there = pool.alloc(PAGE), pool.alloc(PAGE)
    storage = attached(pool, {"pipeline": "int8,zstd"})
    wait_until(lambda: all(storage.batch_set_v1(hashes, slots)))
    assert storage.batch_get_v1(hashes, there) == [True]
    assert 0 < (page(pool, there, 0) - page(pool, slots, 0)).abs().max() < 0.05
    assert attached(host_pool()).batch_exists(hashes) == 0
    storage.register_mem_host_pool_v2(host_pool(layers=1), "swa")
    with pytest.raises(ConfigError, match="remove int8"):
        storage.register_mem_host_pool_v2(host_pool(dtype=torch.float16), "draft")
    with pytest.raises(ConfigError, match="kv_dtype is float32"):
        attached(host_pool(dtype=torch.float32), {"pipeline": "int8"})


def test_the_driver_takes_pages_over_shared_memory() -> None:
    pool, hashes = host_pool(), page_hashes(1, "shared")
    slots, there = pool.alloc(PAGE), pool.alloc(PAGE)
    driver = {"driver": {"device_options": {"link": "pcie"}}}
    with (
        closing(start_agent(EmulatedOptions(capacity=16 << 20, link="pcie"))) as local,
        closing(attach(local.control, pool, driver)) as storage,
    ):
        wait_until(lambda: all(storage.batch_set_v1(hashes, slots)))
        assert storage.batch_get_v1(hashes, there) == [True]
    assert torch.equal(page(pool, there, 0), page(pool, slots, 0))
