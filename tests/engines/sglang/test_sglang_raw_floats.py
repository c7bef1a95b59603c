"""SGLang's indexers and DeepSeek-V4's pools store no NaN, and no other byte is taken for it."""

from __future__ import annotations

from contextlib import closing
from types import SimpleNamespace

import pytest
import torch

from tests.engines.sglang.host_pools import LAYERS  # first: a stand-in

# isort: split
from sglang.kernels.ops.attention.dsv4.kv_layout import KVLayout
from sglang.srt.mem_cache import device_pool_info, memory_pool_host
from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer
from sglang.srt.mem_cache.memory_pool_host import (
    DeepSeekV4PagedHostPool,
    DeepSeekV4StateHostPool,
    LogicalHostPool,
)
from sglang.srt.mem_cache.pool_host.base import host_memory_budget_scope
from sglang.srt.mem_cache.pool_host.dsa import DSAIndexerPoolHost

from host_driver.emulated import EmulatedOptions
from kvlane.errors import ConfigError
from tests.engines.sglang.storages import attach, page_hashes
from tests.support.driver.driver_calls import start_agent

PAGE = 256
LAYOUTS = pytest.mark.parametrize("layout", ["page_first", "page_first_direct", "layer_first"])
SETTINGS = {"kv_dtype": "fp8_e4m3", "deadline_ms": 60_000}


@pytest.fixture(scope="module")
def stores():
    """Give a function that saves a sound row and then another, and tells if that was stored."""

    def is_stored(name, pool, sound, other):
        for number, last in enumerate((sound, other)):
            page = torch.stack([*[sound] * (LAYERS - 1), last]).view(torch.uint8)
            pool.set_from_flat_data_page(number * pool.page_size, page.flatten())
        first = LogicalHostPool(2 * pool.page_size, pool.page_size, pool.layout)
        with closing(attach(agent.control, first, SETTINGS, is_mla_model=True)) as storage:
            storage.register_mem_host_pool_v2(pool, name)
            keys = page_hashes(2, str(next(numbers)))
            transfer = PoolTransfer(name, torch.arange(2 * pool.page_size), keys=keys)
            has_first, has_second = storage.batch_set_v2([transfer])[name]
            assert has_first
            assert storage.batch_get_v2([transfer])[name] == [True, has_second]
            assert bool(storage.nonfinite.blocks) != has_second
            return has_second

    numbers = iter(range(1000))
    with closing(start_agent(EmulatedOptions(capacity=128 << 20))) as agent:
        yield is_stored


def paged_pool(name, row, layout="page_first"):
    rows = [torch.stack([row, row]) for _ in range(LAYERS)]
    with host_memory_budget_scope(1 << 30):
        return DeepSeekV4PagedHostPool(name, rows, row.nbytes, 2, PAGE, layout, pin_memory=False)


def noise(*shape, dtype=torch.float8_e4m3fn):
    """Return the bytes of finite values; all bytes for FP4, which torch.uint8 stands for."""
    generator = torch.Generator().manual_seed(1)
    if dtype == torch.uint8:
        return torch.randint(256, shape, generator=generator, dtype=dtype)
    return torch.randn(shape, generator=generator).to(dtype).view(torch.uint8)


def with_nan(row, start, nbytes):
    row = row.clone()
    row[start:][:nbytes] = 0xFF
    return row


def index_row(tokens, *, is_fp4=False):
    keys = noise(64 * 64, dtype=torch.uint8) if is_fp4 else noise(64 * 128)
    scales = torch.full((256,), 0x7F).byte() if is_fp4 else noise(64, dtype=torch.float32)
    return torch.cat([keys, scales]).repeat(tokens // 64)


@LAYOUTS
@pytest.mark.parametrize("form", [each for each in KVLayout if "uniform" not in each.value])
@pytest.mark.parametrize(("name", "tokens"), [("deepseek_v4_c4", 64), ("deepseek_v4_c128", 2)])
def test_each_of_sglangs_formats_of_keys_is_tested(stores, layout, form, name, tokens):
    is_fp4, is_by_token = "fp4" in form.value, form.value.endswith("new")
    values = noise(tokens, form.data_bytes, dtype=torch.uint8 if is_fp4 else torch.float8_e4m3fn)
    if form is KVLayout.V4:
        values[:, 448:] = noise(tokens, 64, dtype=torch.bfloat16)
    scales = torch.full((tokens, form.scale_bytes), 0x38 if is_fp4 else 0x7F).byte()
    used = torch.cat([values, scales] if is_by_token else [values.flatten(), scales.flatten()], -1)
    row = torch.full((form.page_bytes(tokens),), 0xFF).byte()
    row[: used.numel()] = used.flatten()
    pool = paged_pool(name, row, layout)
    assert not stores(PoolName(name), pool, row, with_nan(row, used.numel() - 2, 1))
    assert stores(PoolName(name), pool, row, with_nan(row, 0, 1)) == is_fp4


@pytest.mark.parametrize(
    ("name", "row", "start", "nbytes"),
    [
        ("deepseek_v4_c4_indexer", index_row(64), 64 * 128 - 1, 1),
        ("deepseek_v4_c4_indexer", index_row(64), -2, 2),
        ("deepseek_v4_c4_indexer", index_row(64, is_fp4=True), -1, 1),
        ("deepseek_v4_c1_indexer", index_row(256), -2, 2),
        ("deepseek_v4_c2_indexer", index_row(128, is_fp4=True), 64 * 64, 1),
        ("deepseek_v4_c4_indexer_scale", torch.full((256,), 0x7F).byte(), -1, 1),
        ("deepseek_v4_c4_rope", noise(64 * 64, dtype=torch.bfloat16), -2, 2),
        ("deepseek_v4_c4", noise(64 * 512, dtype=torch.bfloat16), -2, 2),
        ("deepseek_v4_c4", noise(64 * 512), 447, 1),
        ("swa", noise(PAGE * 576, dtype=torch.bfloat16), -2, 2),
        ("swa", torch.zeros(PAGE * 656).byte(), -2, 2),
    ],
)
def test_indexers_and_plain_rows_are_tested(stores, name, row, start, nbytes):
    assert not stores(PoolName(name), paged_pool(name, row), row, with_nan(row, start, nbytes))


def test_rows_that_keep_their_type_are_tested_to_their_end(stores):
    row = noise(PAGE * 512)
    pool = paged_pool("swa", row.view(torch.float8_e4m3fn))
    assert not stores(PoolName.SWA, pool, row, with_nan(row, -1, 1))


def test_a_pool_of_an_unknown_format_is_refused(stores):
    row = noise(96)
    with pytest.raises(ConfigError, match="96 bytes of a page in SGLang's pool swa"):
        stores(PoolName.SWA, paged_pool("swa", row), row, row)


@LAYOUTS
@pytest.mark.parametrize(("start", "nbytes"), [(0, 1), (-2, 2)])
def test_deepseek_v32s_indexer_is_tested(stores, layout, start, nbytes):
    if not hasattr(DSAIndexerPoolHost, "_initialize_host_buffers"):
        pytest.skip("before SGLang 1.0.1 this pool needs a device's pool")
    row = index_row(64)
    described = device_pool_info.IndexKeyBufferInfo(
        page_size=64,
        buffers=tuple(torch.stack([row, row]) for _ in range(LAYERS)),
        compress_ratio=1,
        key_layout=device_pool_info.IndexKeyLayout.PAGED_FP8_KEYS_WITH_SCALES,
    )
    with host_memory_budget_scope(1 << 30):
        pool = DSAIndexerPoolHost(
            described,
            layer_mapping={n: n for n in range(LAYERS)},
            target_device_layer_num=LAYERS,
            num_host_pages=2,
            transfer_page_size=64,
            layout=layout,
            buffer_device="cpu",
            dtype=torch.bfloat16,
            pin_memory=False,
        )
    assert not stores(PoolName.INDEXER, pool, row, with_nan(row, start, nbytes))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("row", "column", "value", "is_stored"),
    [
        (4, 0, "nan", False),
        (7, 15, "-inf", False),
        (7, 31, "nan", False),
        (7, 16, "inf", False),
        (7, 16, "-inf", True),  # an empty score
        (3, 0, "nan", True),  # a row that may be unwritten, and is not read
    ],
)
def test_a_compressors_state_is_tested(stores, dtype, row, column, value, is_stored):
    ring = noise(8, 32, dtype=dtype).view(dtype)
    if info := getattr(memory_pool_host, "DSV4StateBufferInfo", None):  # from SGLang 1.0.1 on
        state = info(pages=ring.view(torch.uint8).view(1, -1), ring_size=8, dtype=dtype)
    else:
        state = SimpleNamespace(kv_score_buffer=SimpleNamespace(kv_score=ring), ring_size=8)
    with host_memory_budget_scope(1 << 30):
        pool = DeepSeekV4StateHostPool("state", [state] * LAYERS, 2, PAGE, pin_memory=False)
    other = ring.clone()
    other[row, column] = float(value)
    assert stores(PoolName.DEEPSEEK_V4_C4_STATE, pool, ring, other) == is_stored
