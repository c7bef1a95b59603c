"""The GPU and the compiler's passes are in a key where they change the bytes, and only there."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from vllm import platforms
from vllm.config import CompilationMode
from vllm.platforms.interface import DeviceCapability
from vllm.v1.kv_cache_interface import KVQuantMode

from host_driver.integrations.vllm.keys.device import device_departures
from tests.engines.vllm import planned_caches
from tests.engines.vllm.real_config import changed, config_of, connector_key, tier_key
from tests.support.engines.vllm_engine_config import describe, engine

GPUS = {"H100": (9, 0), "B200": (10, 0), "B300": (10, 3), "MI300": (9, 4), "MI355": (9, 5)}
BY_FAMILY = ["H100", "B200 B300", "MI300", "MI355"]
FUSION = "compilation_config.pass_config.fuse_qk_norm_rope_kvcache"


def platform_of(gpu):
    is_amd = gpu.startswith("MI")
    return SimpleNamespace(
        device_name="rocm" if is_amd else "cuda",
        is_cuda=lambda: not is_amd,
        fp8_dtype=lambda: torch.float8_e4m3fnuz if gpu == "MI300" else torch.float8_e4m3fn,
        get_device_capability=lambda: DeviceCapability(*GPUS[gpu]),
    )


def quantised(mode):
    return lambda: [planned_caches._full(dtype=torch.uint8, kv_quant_mode=mode)]


@pytest.mark.parametrize(
    ("layers", "sharing"),
    [
        (planned_caches.MODELS["dense"], [" ".join(GPUS)]),
        (planned_caches.MODELS["recurrent"], [" ".join(GPUS)]),
        (quantised(KVQuantMode.FP8_PER_TENSOR), ["H100 B200 B300 MI355", "MI300"]),
        (quantised(KVQuantMode.NVFP4), BY_FAMILY),
        (planned_caches.MODELS["DeepSeek-V3.2"], BY_FAMILY),
    ],
    ids=["16 bits", "states", "fp8", "nvfp4", "indexer"],
)
def test_gpus_share_the_caches_whose_bytes_they_write_alike(monkeypatch, layers, sharing):
    monkeypatch.setitem(planned_caches.MODELS, "tried", layers)
    by_key = {}
    with planned_caches.allocated("tried", "LBHNC") as planned:
        for gpu in GPUS:
            with monkeypatch.context() as patch:
                patch.setattr(platforms, "current_platform", platform_of(gpu))
                by_key.setdefault(describe(engine(), planned.config), []).append(gpu)
    assert list(map(" ".join, by_key.values())) == sharing


@pytest.fixture(scope="module")
def compiled(model):
    config = changed(config_of(model), "compilation_config.mode", CompilationMode.VLLM_COMPILE)
    return changed(config, FUSION, False)


def with_backend(config, name):
    backend = SimpleNamespace(get_name=lambda: name)
    layers = {"any": SimpleNamespace(get_attn_backend=lambda: backend)}
    return changed(config, "compilation_config.static_forward_context", layers)


@pytest.mark.parametrize(
    ("key", "backend", "is_shared"),
    [
        (connector_key, "ROCM_ATTN", False),
        (connector_key, "ROCM_AITER_UNIFIED_ATTN", True),
        (tier_key, "unseen", False),
    ],
)
def test_the_pass_that_interleaves_values_is_in_the_key(compiled, key, backend, is_shared):
    plain = with_backend(compiled, backend)
    fused = changed(plain, FUSION, True)
    assert (key(fused) == key(plain)) == is_shared
    assert key(changed(fused, "compilation_config.mode", CompilationMode.NONE)) == key(plain)


def test_the_pass_with_aiter_differs_from_that_without(compiled, monkeypatch):
    fused = changed(compiled, FUSION, True)
    without = device_departures(fused, [], {"ROCM_ATTN"})
    monkeypatch.setenv("VLLM_ROCM_USE_AITER", "1")
    assert device_departures(fused, [], {"ROCM_ATTN"}) != without
