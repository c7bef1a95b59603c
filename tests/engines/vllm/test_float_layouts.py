"""The connector and the tier find NaN in each kind of cache, and take no other bytes for it."""

from __future__ import annotations

import random
from contextlib import closing
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from vllm.v1.kv_cache_interface import KVQuantMode

from host_driver.integrations.vllm.worker.float_layouts import layer_pages
from host_driver.integrations.vllm.worker.paged_cache import PagedCache
from kvlane.errors import ConfigError
from tests.engines.vllm import planned_caches
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.planned_caches import BLOCKS, _full, _latent, allocated
from tests.engines.vllm.simulated_steps import TieredEngine
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

FP8 = {"dtype": torch.uint8, "kv_quant_mode": KVQuantMode.FP8_PER_TENSOR}
SCALED = {"dtype": torch.uint8, "state_content_bytes": 72}
MODELS = {
    "latent fp8 and raw indexer": lambda: [_latent(64, 576, **FP8), _latent(64, 256)],
    "scaled fp8": lambda: [_full(**SCALED, kv_quant_mode=KVQuantMode.FP8_PER_TOKEN_HEAD)],
    "scaled int8": lambda: [_full(**SCALED, kv_quant_mode=KVQuantMode.INT8_PER_TOKEN_HEAD)],
    "fp4 indexer": lambda: [_latent(64, 68)],
    "latent nvfp4": lambda: [_latent(64, 352, kv_quant_mode=KVQuantMode.NVFP4_DS_MLA)],
    "V4.1 nvfp4": lambda: [_latent(64, 288, kv_quant_mode=KVQuantMode.NVFP4_DS_MLA)],
    "nvfp4": lambda: [_full(**SCALED, kv_quant_mode=KVQuantMode.NVFP4)],
    "turboquant": lambda: [_full(**SCALED, kv_quant_mode=KVQuantMode.TURBOQUANT_K8V4)],
    "ultraquant": lambda: [_full(**SCALED, kv_quant_mode=KVQuantMode.ULTRAQUANT_4BIT)],
}


def caches_of(planned, cache_dtype, heads=1):
    planned.engine.cache_config.cache_dtype = cache_dtype
    planned.engine.compilation_config = SimpleNamespace(static_forward_context={})
    pages = layer_pages(planned.engine, planned.config, planned.tensors, heads)
    for group in planned.config.kv_cache_groups:
        tensors = {name: planned.tensors[name] for name in group.layer_names}
        yield PagedCache(tensors, BLOCKS, heads, pages), list(tensors.values())


def is_dropped(cache):
    marks = np.zeros(1, np.bool_)
    cache.gather([1], cache.new_staging(1), marks)
    return bool(marks[0])


def noticed_places(cache, tensor, places):
    """Return the offsets within a block's last token at which four bytes 0xFF drop the block."""
    cell, noticed = tensor.view(torch.uint8).unflatten(0, (BLOCKS, -1))[1, -1, -1, -1], []
    for place in places:
        cell[place : place + 4] = 0xFF
        noticed += [place] * is_dropped(cache)
        cell.zero_()
    return noticed


@pytest.mark.parametrize(
    ("model", "cache_dtype", "places", "expected"),
    [
        ("dense", "auto", [0, 124], [[0, 124]] * 4),
        ("fp8", "fp8", [0, 60], [[0, 60]] * 3),
        ("fp8", "fp8_e5m2", [0], [[0]] * 3),
        ("fp8", "turboquant_k8v4", [0], [[]] * 3),
        ("latent", "fp8_ds_mla", [0, 512, 652], [[0, 512, 652]] * 3),
        ("DeepSeek-V3.2", "fp8", [0, 128], [[0, 128], [0, 128]] * 3),
        ("fp4 indexer", "fp8", [64], [[64]]),
        ("latent nvfp4", "nvfp4_ds_mla", [0, 256, 348], [[256, 348]]),
        ("V4.1 nvfp4", "nvfp4_ds_mla", [284], [[284]]),
        ("latent fp8 and raw indexer", "fp8", [0], [[0], []]),
        ("scaled fp8", "fp8_per_token_head", [0, 32, 36, 68], [[0, 32, 36, 68]]),
        ("scaled int8", "int8_per_token_head", [0, 32, 36, 68], [[32, 68]]),
        ("nvfp4", "nvfp4", [0, 68], [[0, 68]]),
        ("turboquant", "turboquant_k8v4", [0, 64, 68], [[68]]),
        ("recurrent", "auto", [0, 124], [[0, 124]] * 4),
    ],
)
def test_values_are_tested_and_packed_bytes_spared(
    monkeypatch, model, cache_dtype, places, expected
):
    monkeypatch.setattr(planned_caches, "MODELS", planned_caches.MODELS | MODELS)
    with allocated(model, "BLHNC") as planned:
        noticed = [
            noticed_places(cache, tensor, places)
            for cache, tensors in caches_of(planned, cache_dtype)
            for tensor in tensors
        ]
    assert noticed == expected


@pytest.mark.parametrize(("heads", "pieces"), [(2, 1), (1, 2), (2, 2)])
def test_split_heads_and_kernel_blocks_are_tested_to_their_end(heads, pieces):
    with allocated("fp8", "LBHNC", pieces=pieces) as planned:
        ((cache, tensors),) = caches_of(planned, "fp8", heads)
        assert noticed_places(cache, tensors[-1], [60]) == [60]


def test_v41s_scales_follow_each_token_from_vllm_035_on(monkeypatch):
    monkeypatch.setattr(planned_caches, "MODELS", MODELS)
    with allocated("V4.1 nvfp4", "BLHNC") as planned:
        ((cache, (tensor,)),) = caches_of(planned, "nvfp4_ds_mla")
        tensor[1, 0, 0, 256:] = 0xFF  # in earlier releases, FP4 values of the second token
        assert is_dropped(cache) == planned_caches.HAS_MANAGERS


def test_a_cache_without_values_of_a_known_type_is_refused(monkeypatch):
    monkeypatch.setattr(planned_caches, "MODELS", MODELS)
    with allocated("ultraquant", "BLHNC") as planned, pytest.raises(ConfigError, match="dtype"):
        list(caches_of(planned, "ultraquant_4bit"))


def test_with_drafts_the_spare_columns_of_a_convolution_may_hold_anything():
    with allocated("recurrent", "BLHNC") as planned:
        planned.engine.speculative_config = object()
        pairs = caches_of(planned, "auto")
        ((cache, tensors),) = [each for each in pairs if each[1][0].element_size() == 1]
        assert noticed_places(cache, tensors[0], [0, 476, 480, 988]) == [480, 988]


@pytest.mark.parametrize("kinds", ["FullAttention", "Mamba FullAttention"])
def test_the_tier_stores_no_row_with_nan_and_no_later_one_of_its_request(model, kinds):
    prompt = random.Random(0).choices(range(1, 100), k=8 * BLOCK_TOKENS + 1)
    with AgentProcess() as agent:
        engine = TieredEngine(model, random.Random(0), kinds.split(), agent.control)
        with closing(SimpleNamespace(close=engine.scheduler.shutdown)):
            jobs, stored = engine.tier._jobs, []
            wait_until(lambda: jobs._link.is_up)
            submit = jobs.submit

            def with_nan_in_the_first_row(job):
                if not stored:
                    engine._rows()[job.row_ids[0], -1] = np.nan
                stored.extend(job.names)
                submit(job)

            jobs.submit = with_nan_in_the_first_row
            engine.add("sick", prompt)
            wait_until(lambda: engine.step() or not engine.scheduler.has_requests())
            jobs.wait_for_jobs()
            assert jobs.nonfinite_drops.blocks == len(stored) >= 8
            assert not jobs._are_stored(stored).any()
