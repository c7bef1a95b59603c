"""SGLang's own pools for DeepSeek-V4 and for MXFP8, whose pages are not plain keys and values."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import torch

from tests.engines.sglang.host_pools import LAYERS, PAGE, PAGES, host_pool  # first: a stand-in

# isort: split
from sglang.srt.mem_cache import memory_pool_host
from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer
from sglang.srt.mem_cache.memory_pool_host import (
    DeepSeekV4PagedHostPool,
    DeepSeekV4StateHostPool,
    LogicalHostPool,
)
from sglang.srt.mem_cache.pool_host.base import host_memory_budget_scope
from sglang.srt.mem_cache.pool_host.mha_mxfp8 import MHATokenToKVPoolMXFP8Host

from host_driver.emulated import EmulatedAgent, EmulatedOptions
from kvlane.errors import ConfigError
from tests.engines.sglang.storages import attach, page_hashes
from tests.support.driver.driver_calls import start_agent

SETTINGS = {"kv_dtype": "fp8_e4m3", "deadline_ms": 60_000}
FIRST, LATER = torch.arange(2 * PAGE), torch.arange(3 * PAGE, 5 * PAGE)
"""The slots of two pages."""
SCALE_BYTES = 8
ROW_BYTES = (PAGE + 1) * 576


@pytest.fixture(scope="module")
def agent() -> Iterator[EmulatedAgent]:
    running = start_agent(EmulatedOptions(capacity=64 << 20))
    yield running
    running.close()


def deepseek_pools(layout: str) -> dict[str, Any]:
    rows = [torch.zeros(PAGES, ROW_BYTES, dtype=torch.uint8) for _ in range(LAYERS)]
    told = {"layout": layout, "pin_memory": False}
    with host_memory_budget_scope(1 << 30):
        pools = {
            name: DeepSeekV4PagedHostPool(name, rows, ROW_BYTES, PAGES, PAGE, **told)
            for name in (PoolName.DEEPSEEK_V4_C4, PoolName.SWA)
        }
        if state := getattr(memory_pool_host, "DSV4StateBufferInfo", None):  # from SGLang 1.0.1 on
            states = [state(pages=each, ring_size=4, dtype=torch.float32) for each in rows]
            pool = DeepSeekV4StateHostPool("state", states, PAGES, PAGE, **told)
            pools[PoolName.DEEPSEEK_V4_C4_STATE] = pool
    return pools


def deepseek_storage(agent: EmulatedAgent, layout: str, pools: dict[str, Any], rank: int) -> Any:
    first = LogicalHostPool(PAGES * PAGE, PAGE, layout)
    storage = attach(agent.control, first, SETTINGS, is_mla_model=True, tp_size=2, tp_rank=rank)
    for name, pool in {PoolName.KV: first, **pools}.items():
        storage.register_mem_host_pool_v2(pool, name)
    return storage


@pytest.mark.parametrize("layout", ["page_first", "page_first_direct", "layer_first"])
def test_deepseek_v4s_pages_come_back_to_another_rank(agent: EmulatedAgent, layout: str) -> None:
    ours, theirs, hashes = deepseek_pools(layout), deepseek_pools(layout), page_hashes(3, layout)
    for pool in ours.values():
        for tensor in pool.get_hybrid_pool_buffer():
            tensor.random_(1, 0x7F)
    wanted = [PoolTransfer(name) for name in ours]
    with (
        closing(deepseek_storage(agent, layout, ours, 0)) as writer,
        closing(deepseek_storage(agent, layout, theirs, 1)) as reader,
    ):
        assert writer.batch_set_v1(hashes[:1], FIRST[:PAGE]) == [True]
        assert writer.set(hashes[1], writer.mem_pool_host.get_data_page(PAGE))
        assert reader.batch_exists_v2(hashes, wanted).kv_hit_pages == 0
        writer.batch_set_v2([PoolTransfer(name, FIRST, keys=hashes[:2]) for name in ours])
        assert reader.batch_exists_v2(hashes, wanted).kv_hit_pages == 2
        assert reader.batch_get_v1(hashes[1:], LATER) == [True, False]
        fetched = reader.batch_get_v2([PoolTransfer(name, LATER, keys=hashes[:2]) for name in ours])
    assert fetched == {name: [True, True] for name in ours}
    for name in ours:
        for stored, loaded in zip(FIRST[::PAGE], LATER[::PAGE], strict=True):
            assert torch.equal(theirs[name].get_data_page(loaded), ours[name].get_data_page(stored))


def with_scales(pool: Any) -> Any:
    shape = (pool.page_num, LAYERS, SCALE_BYTES)
    pool.k_scale_host, pool.v_scale_host = (torch.zeros(shape, dtype=torch.uint8) for _ in "kv")
    pool.k_sf_page_bytes = pool.v_sf_page_bytes = SCALE_BYTES
    return pool


def mxfp8_pool() -> Any:
    """The class's constructor needs a GPU, so a plain pool gets its scales and its methods."""
    pool = with_scales(host_pool(dtype=torch.uint8))
    pool.__class__ = MHATokenToKVPoolMXFP8Host
    return pool


def test_mxfp8_pages_come_back_with_their_scales_if_sglang_offers_them(
    agent: EmulatedAgent,
) -> None:
    ours, theirs, hashes = mxfp8_pool(), mxfp8_pool(), page_hashes(2, "mxfp8")
    if "get_hybrid_pool_buffer" not in vars(MHATokenToKVPoolMXFP8Host):  # before SGLang 1.0.1
        with pytest.raises(ConfigError, match=r"MXFP8Host; use SGLang 1\.0\.1"):
            attach(agent.control, ours, SETTINGS)
        return
    ours.kv_buffer.random_(1, 0x7F)  # which is NaN here, and 1.0 in a scale
    ours.k_scale_host.random_(0x7E, 0x81)
    ours.v_scale_host.random_(0x7E, 0x81)
    with (
        closing(attach(agent.control, ours, SETTINGS)) as writer,
        closing(attach(agent.control, theirs, SETTINGS)) as reader,
    ):
        assert writer.batch_set_v1(hashes, FIRST) == [True, True]
        assert reader.batch_get_v1(hashes, LATER) == [True, True]
        ours.v_scale_host[3, -1, -1] = 0xFF
        assert writer.batch_set_v1(page_hashes(2, "nan scale"), LATER) == [False, False]
    assert torch.equal(theirs.kv_buffer[:, LATER], ours.kv_buffer[:, FIRST])
    assert torch.equal(theirs.k_scale_host[3:5], ours.k_scale_host[:2])
    assert torch.equal(theirs.v_scale_host[3:5], ours.v_scale_host[:2])


def test_a_pool_whose_pages_omit_its_scales_is_refused(agent: EmulatedAgent) -> None:
    with pytest.raises(ConfigError, match="lack their scales"):
        attach(agent.control, with_scales(host_pool(dtype=torch.uint8)), SETTINGS)
