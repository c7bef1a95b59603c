"""vLLM's own configuration of an engine that is never started, and the keys that it would get."""

from __future__ import annotations

import copy
from types import SimpleNamespace
from unittest.mock import patch

from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.engine.arg_utils import EngineArgs

from host_driver.integrations.vllm.keys.model_identity import folder_name_of
from host_driver.integrations.vllm.tier.describe import describe_tier
from host_driver.integrations.vllm.tier.manager import TierSettings
from tests.engines.vllm.cache_groups import cache_of
from tests.engines.vllm.engines import BLOCK_TOKENS, connector_options
from tests.support.engines.vllm_engine_config import describe
from tests.support.waiting import wait_until


def config_of(model, **options):
    """Return the ``VllmConfig`` that these options of vLLM give."""
    usual = {"block_size": BLOCK_TOKENS, "max_model_len": 512, "dtype": "bfloat16"}
    usual |= connector_options("nowhere:1")
    arguments = EngineArgs(model=str(model), skip_tokenizer_init=True, **usual | options)
    # Since 0.35 vLLM refuses a processor without Triton, which only its kernels need.
    # With AVX512-BF16 it changes the type of the SSM cache, so keys would depend on the machine.
    with (
        patch("vllm.triton_utils.HAS_TRITON", True),
        patch("torch.cpu._is_avx512_bf16_supported", return_value=False),
    ):
        config = arguments.create_engine_config()
    config.cache_config.kv_cache_layout = "LBHNC"
    return config


def changed(config, path, value):
    """Return a copy of a configuration with another value at a dotted path."""
    name, _, rest = path.partition(".")
    assert hasattr(config, name), f"{type(config).__name__} has no {name}"
    other = copy.copy(config)
    object.__setattr__(other, name, changed(getattr(config, name), rest, value) if rest else value)
    return other


def connector_key(config, **settings):
    """Return the namespace of the connector's first rank."""
    return describe(config, _cache(config), settings)


def tier_key(config, **settings):
    """Return the namespace of the tier."""
    cache = _cache(config)
    spec = SimpleNamespace(config=build_offloading_config(config, cache))
    return describe_tier(config, cache, spec, 4096, TierSettings(target="nowhere:1", **settings))


def folders_key(config, weights_version=""):
    """Return the name of the model's folders, which connector and tier add to each key."""
    name = folder_name_of(config, weights_version)
    wait_until(lambda: name.value is not None)
    return name.value


def _cache(config):
    return cache_of("FullAttention", blocks=0, block_tokens=config.cache_config.block_size)
