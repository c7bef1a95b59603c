"""Caches and models of transformers that kvlane does not keep, and how it says so."""

from __future__ import annotations

import importlib
import re
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh
from transformers import (
    DynamicCache,
    EncoderDecoderCache,
    Gemma3Config,
    LlamaConfig,
    LlamaForCausalLM,
    MambaConfig,
    PretrainedConfig,
    QuantizedCache,
    StaticCache,
    T5Config,
    cache_utils,
)
from transformers.cache_utils import DynamicSlidingWindowLayer

from host_driver.integrations.transformers.model import describe_model
from kvlane.errors import ConfigError

SIZES: dict[str, Any] = {
    "vocab_size": 32,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "dtype": torch.float32,
}


def filled(cache: Any, *, prompts: int = 1, dtype: torch.dtype = torch.float32) -> Any:
    for layer in range(2):
        cache.update(*(torch.zeros(prompts, 2, 5, 8, dtype=dtype) for _ in "kv"), layer)
    return cache


def windowed() -> DynamicCache:
    cache = DynamicCache()
    cache.layer_class_to_replicate = None
    cache.layers = [DynamicSlidingWindowLayer(sliding_window=4) for _ in range(2)]
    return cache


@pytest.mark.parametrize(
    ("make", "named"),
    [
        (lambda config: filled(StaticCache(config, max_cache_len=8)), "StaticCache"),
        (lambda config: filled(windowed()), "DynamicSlidingWindowLayer"),
        (lambda config: EncoderDecoderCache(DynamicCache(), DynamicCache()), "EncoderDecoderCache"),
        (lambda config: filled(DynamicCache(), prompts=2), "one prompt a cache"),
        (lambda config: filled(DynamicCache(), dtype=torch.float16), "torch.float16"),
        (lambda config: None, "NoneType"),
    ],
    ids=["static", "sliding window", "encoder-decoder", "two prompts", "another dtype", "none"],
)
def test_a_cache_of_another_kind_is_refused_by_name(make: Any, named: str) -> None:
    config = LlamaConfig(**SIZES)
    _, form = describe_model(config, "1", 16)
    with pytest.raises(ConfigError, match=named):
        form.states_of(make(config))


def test_a_quantized_cache_is_refused_by_name() -> None:
    _, form = describe_model(LlamaConfig(**SIZES), "1", 16)
    # Its layers need a package for quantisation; the class alone is enough to be refused.
    with pytest.raises(ConfigError, match="QuantizedCache"):
        form.states_of(QuantizedCache.__new__(QuantizedCache))


@pytest.mark.parametrize(
    ("config", "named"),
    [
        (MambaConfig(dtype=torch.float32), "mamba has recurrent layers"),
        (T5Config(dtype=torch.float32), "t5"),
        # Row 5: tokens do not tell one image from another.
        (Gemma3Config(dtype=torch.float32), "image"),
        (LlamaConfig(**{**SIZES, "dtype": torch.float64}), "float64"),
        (
            LlamaConfig(**SIZES, rope_parameters={"rope_type": "dynamic", "factor": 2.0}),
            "dynamic positions",
        ),
    ],
    ids=["untested states", "encoder", "images", "dtype", "positions"],
)
def test_a_model_whose_blocks_tokens_do_not_tell_is_refused(
    config: PretrainedConfig, named: str
) -> None:
    with pytest.raises(ConfigError, match=named):
        describe_model(config, "1", 16)


def test_a_configuration_alone_does_not_name_the_weights() -> None:
    with pytest.raises(ConfigError, match="weights_version"):
        describe_model(LlamaConfig(**SIZES), "", 16)
    with torch.device("meta"):
        model = LlamaForCausalLM(LlamaConfig(**SIZES))
    with pytest.raises(ConfigError, match="not in memory"):
        describe_model(model, "", 16)


def test_a_block_of_a_known_model() -> None:
    namespace, _ = describe_model(LlamaConfig(**SIZES), "1", 16)
    assert namespace.block_bytes == 2 * 2 * 2 * 16 * 8 * 4
    assert (namespace.num_layers, namespace.num_kv_heads, namespace.head_dim) == (2, 2, 8)
    assert (namespace.kv_dtype, namespace.weights_version) == ("float32", "1")
    assert namespace.name.startswith("transformers llama ")


def test_a_release_without_what_kvlane_reads_is_refused_by_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(cache_utils, "DynamicLayer")
    monkeypatch.delitem(sys.modules, describe_model.__module__)
    refused = rf"transformers {re.escape(version('transformers'))} .*DynamicLayer.*5\.27\.1"
    with pytest.raises(ConfigError, match=refused):
        importlib.import_module(describe_model.__module__)


def test_a_model_whose_weights_lie_in_several_processes_needs_a_version(tmp_path: Path) -> None:
    model = LlamaForCausalLM(LlamaConfig(**SIZES))
    torch.distributed.init_process_group("gloo", f"file://{tmp_path}/ranks", rank=0, world_size=1)
    try:
        mlp = model.model.layers[0].mlp.up_proj
        mesh = init_device_mesh("cpu", (1,))
        mlp.weight = torch.nn.Parameter(distribute_tensor(mlp.weight.detach(), mesh, [Shard(0)]))
        with pytest.raises(ConfigError, match=r"other processes hold a part.*weights_version"):
            describe_model(model, "", 16)
        assert describe_model(model, "1", 16)[0].weights_version == "1"
    finally:
        torch.distributed.destroy_process_group()
