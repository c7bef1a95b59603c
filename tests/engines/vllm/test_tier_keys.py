"""The tier's keys cover what vLLM does not tell a tier."""

from __future__ import annotations

import random
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save_file
from vllm import platforms
from vllm.lora.request import LoRARequest
from vllm.sampling_params import SamplingParams
from vllm.v1.request import Request

from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.real_config import changed, config_of, folders_key, tier_key
from tests.engines.vllm.simulated_steps import TieredEngine
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def plain(model):
    return config_of(model)


@pytest.fixture
def in_folder(plain, tmp_path):
    """An engine whose files are the same with every release of transformers."""
    (folder := tmp_path / "model").mkdir()
    (folder / "config.json").write_text("{}")
    (folder / "model.safetensors").write_text("weights")
    return changed(plain, "model_config.model", str(folder))


def test_a_local_models_namespace_is_stable(in_folder, monkeypatch):
    monkeypatch.setattr("vllm.__version__", "1")
    assert tier_key(in_folder).name == "vllm-tier llama 78987d58"
    assert tier_key(in_folder, weights_version="1").name == "vllm-tier llama f4054d25"


def test_a_named_hub_model_has_the_key_of_earlier_releases(plain, monkeypatch):
    monkeypatch.setattr("vllm.__version__", "1")
    config = changed(plain, "model_config.model", "somebody/model")
    config = changed(config, "model_config.revision", SimpleNamespace(initial=None, resolved="c0"))
    assert tier_key(config, weights_version="1").name == "vllm-tier somebody/model af740fd6"


def test_an_engine_whose_weights_were_replaced_during_its_start_has_its_own_keys(
    in_folder, tmp_path
):
    """The fixture has written the files after vLLM's configuration was made."""
    assert folders_key(in_folder) != folders_key(in_folder)
    written_ns = (tmp_path / "model/model.safetensors").stat().st_ctime_ns
    restarted = changed(in_folder, "instance_id", f"{written_ns}_dp1")
    assert folders_key(restarted) == folders_key(restarted)


def test_the_scales_of_a_quantised_cache_are_in_the_key(in_folder, tmp_path):
    config = changed(in_folder, "cache_config.cache_dtype", "fp8")
    keys = set()
    for scale in (0.5, 0.25):
        save_file({"attn.k_scale": torch.tensor(scale)}, tmp_path / "model/model.safetensors")
        keys.add(tier_key(config, weights_version="1"))
    assert len(keys) == 2


def test_the_models_type_is_in_the_key_of_a_quantised_cache(plain):
    config = changed(plain, "cache_config.cache_dtype", "fp8")
    assert tier_key(config) != tier_key(changed(config, "model_config.dtype", torch.float16))


@pytest.mark.parametrize(
    ("layout", "block_tokens", "devices", "is_shared"),
    [
        ("LBHNC", 64, ("cuda 9", "cuda 10"), True),
        ("LBNHC", 128, ("cuda 9", "cuda 10"), True),
        ("LBHNC", 128, ("cuda 9", "cuda 10"), False),
        ("LBNHC", 64, ("cuda 9", "rocm 9"), False),
    ],
)
def test_devices_share_rows_unless_their_kernels_order_them(
    plain, monkeypatch, layout, block_tokens, devices, is_shared
):
    config = changed(plain, "cache_config.kv_cache_layout", layout)
    config = changed(config, "cache_config.block_size", block_tokens)
    keys = set()
    for name, generation in map(str.split, devices):
        platform = SimpleNamespace(
            device_name=name,
            is_cpu=lambda: False,
            is_cuda=lambda name=name: name == "cuda",
            get_device_capability=lambda generation=generation: generation,
        )
        monkeypatch.setattr(platforms, "current_platform", platform)
        keys.add(tier_key(config))
    assert (len(keys) == 1) == is_shared


@pytest.fixture
def loaded_blocks(model, agent, tmp_path):
    """Answers one prompt in a new engine, and counts the blocks that it has loaded."""
    prompt = random.Random(0).choices(range(1, 100), k=3 * BLOCK_TOKENS + 1)

    def count(arguments=None, **fields):
        settings = {"deadline_ms": 60_000, "salt": tmp_path.name}
        with ExitStack() as stack:
            engine = TieredEngine(
                model, random.Random(0), ["FullAttention"], agent.control, **settings
            )
            stack.callback(engine.scheduler.shutdown)
            sampling = SamplingParams(max_tokens=2, ignore_eos=True, extra_args=arguments)
            request = Request("a", prompt, sampling, None, block_hasher=engine._hasher, **fields)
            engine.requests["a"] = request
            engine.scheduler.add_request(request)
            wait_until(lambda: engine.step() or not engine.scheduler.has_requests(), 120)
        return engine.loaded_blocks

    return count


def test_a_request_with_an_adapter_is_not_stored(loaded_blocks):
    adapter = LoRARequest("adapter", 1, "/adapter")
    assert [loaded_blocks(lora_request=adapter) for _ in range(2)] == [0, 0]


def test_a_request_that_is_not_cacheable_is_neither_stored_nor_loaded(loaded_blocks):
    masked = {"prefix_lm_len": 40}
    counts = [loaded_blocks(arguments=each) for each in (masked, None, None, masked)]
    assert counts == [0, 0, 3, 0]
