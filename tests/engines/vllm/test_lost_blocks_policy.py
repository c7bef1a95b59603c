"""vLLM recomputes a lost block even when ``kv_load_failure_policy`` is not set."""

from __future__ import annotations

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from host_driver.integrations.vllm import KvlaneConnector
from tests.engines.vllm.beside_siblings import kvlane, multi, sibling
from tests.engines.vllm.cache_groups import cache_of
from tests.engines.vllm.real_config import config_of
from tests.engines.vllm.without_engine import in_engine


def test_the_plugin_sets_the_policy_before_any_worker_reads_it(model):
    def policy(transfer):
        config = config_of(model, kv_transfer_config=transfer | {"kv_load_failure_policy": "fail"})
        return config.kv_transfer_config.kv_load_failure_policy

    assert policy(kvlane()) == policy(multi(sibling(), multi(kvlane()))) == "recompute"
    assert policy(sibling()) == "fail"


def test_without_the_plugin_the_connector_sets_it_for_the_scheduler(model, caplog):
    config = config_of(model)
    config.kv_transfer_config.kv_load_failure_policy = "fail"
    cache = cache_of("FullAttention", blocks=4, block_tokens=16)
    in_engine(KvlaneConnector, config, KVConnectorRole.SCHEDULER, cache)
    # vLLM's scheduler reads it when it has made its connector.
    assert config.kv_transfer_config.kv_load_failure_policy == "recompute"
    assert "kv_load_failure_policy" in caplog.text
