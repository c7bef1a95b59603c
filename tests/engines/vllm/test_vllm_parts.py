"""A start refuses a vLLM that lacks one of the private parts, and the plugin stops no engine."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.structured_output import StructuredOutputManager

from host_driver.integrations.private_parts.vllm import VllmPart
from host_driver.integrations.vllm import KvlaneConnector, KvlaneTier, plugin
from kvlane.errors import ConfigError
from tests.engines.removed_parts import each_part, refused_without, removed
from tests.engines.vllm.cache_groups import cache_of
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.engines.vllm.real_config import config_of


@pytest.fixture(scope="module")
def engine(model):
    cache = cache_of("FullAttention", blocks=4, block_tokens=BLOCK_TOKENS)
    return SimpleNamespace(config=config_of(model), cache=cache)


@each_part(VllmPart)
def test_a_release_without_a_part_is_refused_by_name(part, engine):
    for role in KVConnectorRole:
        with refused_without(part):
            KvlaneConnector(engine.config, role, engine.cache)
    with refused_without(part):
        KvlaneTier(None)


@each_part(VllmPart)
def test_the_plugin_stops_no_engine_that_lacks_a_part(part, monkeypatch):
    for each in VllmPart.LOAD_PLUGINS, VllmPart.CONFIGURE, VllmPart.OPEN_EMBEDDINGS:
        monkeypatch.setattr(each.owner(), each.member, each.get())  # undoes the plugin's wrappers
    with removed(part):
        assert plugin.register() is None


def test_a_connector_without_a_scheduler_is_refused(engine):
    with pytest.raises(ConfigError, match=r"vLLM 0\.\d+.* without its SchedulerInterface"):
        KvlaneConnector(engine.config, KVConnectorRole.SCHEDULER, engine.cache)


def test_a_scheduler_without_a_core_is_refused(engine):
    engine.config.cache_config.num_gpu_blocks = engine.cache.num_blocks
    outputs = StructuredOutputManager(engine.config)
    with pytest.raises(ConfigError, match=r"vLLM 0\.\d+.* without its EngineCore"):
        Scheduler(engine.config, engine.cache, outputs, block_size=BLOCK_TOKENS)


def test_a_cache_without_a_worker_is_refused(engine):
    connector = KvlaneConnector(engine.config, KVConnectorRole.WORKER, engine.cache)
    with pytest.raises(ConfigError, match=r"vLLM 0\.\d+.* without its WorkerBase"):
        connector.register_kv_caches({})
