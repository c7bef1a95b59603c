"""A way to run vLLM that kvlane cannot serve stops the start, and its neighbours start."""

from __future__ import annotations

import random
from dataclasses import replace
from unittest.mock import patch

import pytest
from vllm.config import CUDAGraphMode
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.engine.arg_utils import EngineArgs

from host_driver.integrations.releases import VLLM
from host_driver.integrations.vllm import KvlaneConnector
from kvlane.errors import ConfigError
from tests.engines.vllm.beside_siblings import MultiEngine, kvlane, multi
from tests.engines.vllm.cache_groups import cache_of
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.real_config import changed, config_of
from tests.engines.vllm.simulated_steps import ConnectedEngine, TieredEngine
from tests.engines.vllm.without_engine import in_engine

BACKEND = "parallel_config.distributed_executor_backend"
RANKS = "parallel_config.world_size"
GRAPHS = "compilation_config.cudagraph_mode"
KINDS = ("FullAttention",)


def configured(values):
    """Change the next configuration, since a CPU refuses or overrides most of these values."""
    create = EngineArgs.create_engine_config

    def create_and_change(arguments):
        config = create(arguments)
        for path, value in values.items():
            config = changed(config, path, value)
        return config

    return patch.object(EngineArgs, "create_engine_config", create_and_change)


def connected(model, **settings):
    return ConnectedEngine(model, random.Random(0), KINDS, 8, **settings)


def test_the_connector_takes_one_rank_of_an_external_launcher(model):
    with configured({BACKEND: "external_launcher"}):
        connected(model)
    with configured({BACKEND: "mp", RANKS: 2}):
        connected(model)
    with (
        configured({BACKEND: "external_launcher", RANKS: 2}),
        pytest.raises(ConfigError, match="give each engine one rank"),
    ):
        connected(model)


@pytest.mark.parametrize(
    ("values", "told"),
    [
        ({BACKEND: "external_launcher", RANKS: 2}, "give each engine one rank"),
        ({"parallel_config.nnodes": 2}, "only on its own machine"),
        ({BACKEND: "ray", RANKS: 2}, "Ray may put ranks on others"),
    ],
)
def test_the_tier_refuses_ranks_that_it_cannot_serve(model, values, told, monkeypatch):
    monkeypatch.setattr(type(VLLM), "version", "0.32.0")
    with configured(values), pytest.raises(ConfigError, match=told):
        TieredEngine(model, random.Random(0), KINDS, "127.0.0.1:0")


@pytest.mark.parametrize("mode", CUDAGraphMode)
def test_by_layer_takes_no_full_graphs(model, mode):
    with configured({GRAPHS: mode}):
        connected(model)
        if "FULL" in mode.name:
            with pytest.raises(ConfigError, match="full CUDA graph cannot wait"):
                connected(model, by_layer=True)
        else:
            connected(model, by_layer=True)


def test_by_layer_takes_no_overlapping_steps(model):
    with (
        configured({"scheduler_config.async_scheduling": True}),
        pytest.raises(ConfigError, match=r"steps overlap.*--no-async-scheduling"),
    ):
        connected(model, by_layer=True)


def test_by_layer_with_prompt_embeddings_needs_the_policy_before_the_workers_start(model):
    transfer = multi(kvlane(by_layer=True))
    MultiEngine(model, transfer, enable_prompt_embeds=True)
    with (
        configured({"kv_transfer_config.kv_load_failure_policy": "fail"}),  # as without the plugin
        pytest.raises(ConfigError, match='"kv_load_failure_policy": "recompute"'),
    ):
        MultiEngine(model, transfer, enable_prompt_embeds=True)


def test_a_hash_that_differs_between_processes_is_refused(model, monkeypatch):
    """LMCache#2979, LMCache#2136: with such a hash ranks and servers never had a hit."""
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    with configured({"cache_config.prefix_caching_hash_algo": "xxhash"}):
        with pytest.raises(ConfigError, match=r"xxhash .*PYTHONHASHSEED"):
            connected(model)
        monkeypatch.setenv("PYTHONHASHSEED", "7")
        connected(model)


def test_a_stage_without_a_layer_of_some_group_is_refused(model):
    cache = cache_of("FullAttention", "SlidingWindow", blocks=4, block_tokens=BLOCK_TOKENS)
    group = cache.kv_cache_groups[0]
    is_new = hasattr(group, "for_layers")
    cache.kv_cache_groups[0] = group.for_layers(()) if is_new else replace(group, layer_names=[])
    with pytest.raises(ConfigError, match="use fewer stages"):
        in_engine(KvlaneConnector, config_of(model), KVConnectorRole.WORKER, cache)
