"""SGLang's raw bytes of unified memory, of a draft's heads and on ROCm are tested for NaN."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from tests.engines.sglang.host_pools import HEAD_DIM, LAYERS, PAGE, host_pool  # first: a stand-in

# isort: split
from sglang.srt.mem_cache import unified_memory_pool as unified
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.mem_cache.pool_host.base import host_memory_budget_scope
from sglang.srt.mem_cache.pool_host.unified import UnifiedPageEnvelopeHostPool

from host_driver.integrations.sglang import pages
from kvlane.errors import ConfigError


def is_finite(pool, name, kv_dtype, page):
    own = pages.pages_of(pool)
    pairs = zip(own.floats(str(name), kv_dtype), own.split(page), strict=True)
    return all(layout.count_finite([part]) for layout, part in pairs)


@pytest.mark.parametrize("layout", ["page_first", "layer_first"])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn])
def test_unified_memory_is_tested_without_its_padding(layout, dtype):
    form = {"layer_num": LAYERS, "head_num": 1, "head_dim": 2 * HEAD_DIM, "kv_cache_dtype": dtype}
    form["store_dtype"] = dtype if dtype.itemsize > 1 else torch.uint8
    specs = [unified.MHASubPoolSpec(name=way, grow_direction=way, **form) for way in ("up", "down")]
    memory = unified.UnifiedKVPool(
        total_bytes=1 << 16,
        sub_pool_specs=specs,
        device="cpu",
        enable_memory_saver=False,
        page_size=PAGE,
    )
    device = unified.UnifiedMHATokenToKVPool(
        unified_buffer=memory, sub_pool_name="up", page_size=PAGE, enable_alt_stream=False
    )
    with host_memory_budget_scope(1 << 30):
        pool = UnifiedPageEnvelopeHostPool(device, 2.0, 0, PAGE, layout, pin_memory=False)
    page = device.get_page_envelope_buffer()[1].fill_(0xFF)
    for layer in (*device.k_buffer, *device.v_buffer):
        layer[PAGE : 2 * PAGE] = 0
    assert is_finite(pool, PoolName.KV, "fp8_e4m3", page)
    device.v_buffer[-1][2 * PAGE - 1].view(torch.uint8).fill_(0xFF)
    assert not is_finite(pool, PoolName.KV, "fp8_e4m3", page)


@pytest.mark.parametrize(
    ("own", "byte", "expected"),
    [(None, 0x7C, True), (None, 0x7F, False), ("fp8_e5m2", 0x7C, False)],
)
def test_a_drafts_heads_have_its_own_type_or_the_servers(monkeypatch, own, byte, expected):
    told = {"speculative_draft_kv_cache_dtype": own, "kv_cache_dtype": "fp8_e4m3"}
    monkeypatch.setattr(pages, "argument", told.get)
    pool = host_pool(dtype=torch.uint8)
    page = pool.get_dummy_flat_data_page().fill_(byte)
    assert is_finite(pool, PoolName.DRAFT, "", page) == expected


@pytest.mark.parametrize(
    ("chip", "nan", "number"), [("gfx942", 0x80, 0x7F), ("gfx950", 0x7F, 0x80)]
)
def test_fp8_on_rocm_has_the_variant_of_the_device(monkeypatch, chip, nan, number):
    pool = host_pool(dtype=torch.uint8)
    page = pool.get_dummy_flat_data_page()
    monkeypatch.setattr(torch.version, "hip", "7.0")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    device = SimpleNamespace(gcnArchName=chip)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: device)
    assert is_finite(pool, PoolName.KV, "fp8_e4m3", page.fill_(number))
    assert not is_finite(pool, PoolName.KV, "fp8_e4m3", page.fill_(nan))


def test_fp4_heads_are_refused():
    with pytest.raises(ConfigError, match="--kv-cache-dtype"):
        pages.pages_of(host_pool(dtype=torch.uint8)).floats("kv", "nvfp4")
