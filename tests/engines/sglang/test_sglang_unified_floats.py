"""SGLang's raw bytes of unified memory, of a draft's heads and on ROCm are tested for NaN."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from tests.engines.sglang.host_pools import HEAD_DIM, LAYERS, PAGE, host_pool  # first: a stand-in

# isort: split
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController
from sglang.srt.mem_cache.kv.layout.base import HostPoolOptions
from sglang.srt.mem_cache.kv.layout.mha import MHASubPoolSpec, MHAView
from sglang.srt.mem_cache.kv.memory.arena import ArenaBand, KVArena
from sglang.srt.mem_cache.pool_host.base import host_memory_budget_scope

from host_driver.integrations.sglang import pages
from kvlane.errors import ConfigError


def is_finite(pool, name, kv_dtype, page):
    own = pages.pages_of(pool)
    pairs = zip(own.floats(str(name), kv_dtype), own.split(page), strict=True)
    return all(layout.count_finite([part]) for layout, part in pairs)


def unified_pool(layout, dtype, *, head_dim=2 * HEAD_DIM, is_mxfp8=False):
    """The host pool that SGLang builds for heads in unified memory."""
    spec = MHASubPoolSpec(
        name="full",
        grow_direction="down",
        layer_num=LAYERS,
        head_num=1,
        head_dim=head_dim,
        kv_cache_dtype=dtype,
        store_dtype=dtype if dtype.itemsize > 1 else torch.uint8,
        is_mxfp8=is_mxfp8,
    )
    band = ArenaBand(
        name=spec.name,
        entry_bytes=spec.entry_bytes(),
        unit_entries=PAGE,
        grow_direction=spec.grow_direction,
        zero_on_handout=True,
    )
    page_bytes = band.unit_bytes
    arena = KVArena(bands=[band], total_bytes=4 * page_bytes, sink_bytes=page_bytes, device="cpu")
    view = MHAView(arena=arena, spec=spec, page_size=PAGE, model_layer_ids=tuple(range(LAYERS)))
    options = HostPoolOptions(
        ratio=2.0,
        size=0,
        page_size=PAGE,
        layout=layout,
        allocator_type="default",
        pool_label=spec.name,
        pin_memory=False,
    )
    with host_memory_budget_scope(1 << 30):
        return view.host_layout().build(options)


@pytest.mark.parametrize("layout", ["page_first", "layer_first"])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn])
def test_each_value_of_a_page_of_unified_memory_is_tested(layout, dtype):
    pool = unified_pool(layout, dtype)
    own = pages.pages_of(pool)
    page = pool.get_dummy_flat_data_page()
    values = page.view(dtype).fill_(torch.finfo(dtype).max)
    assert len(values) == 2 * LAYERS * PAGE * 2 * HEAD_DIM
    assert is_finite(pool, PoolName.KV, "fp8_e4m3", page)
    pairs = list(zip(own.floats("kv", "fp8_e4m3"), own.split(page), strict=True))
    for value in values:
        value.fill_(torch.nan)
        assert not all(floats.count_finite([part]) for floats, part in pairs)
        value.fill_(1)


def test_untyped_pages_of_unified_memory_are_refused_by_sglang_and_by_kvlane():
    pool = unified_pool("page_first", torch.float8_e4m3fn, head_dim=128, is_mxfp8=True)
    assert pool.stores_page_envelope
    assert not HybridCacheController.supports_page_envelope_host("dynamic")
    with pytest.raises(ConfigError, match="--enable-unified-memory"):
        pages.pages_of(pool)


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
