"""vLLM recomputes a lost block even when ``kv_load_failure_policy`` is not set."""

from __future__ import annotations

import pytest
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole

from host_driver.integrations.vllm import KvlaneConnector
from tests.engines.vllm.cache_groups import cache_of
from tests.engines.vllm.without_engine import in_engine
from tests.support.engines.vllm_engine_config import engine


def test_vllms_own_default_ends_no_request(caplog: pytest.LogCaptureFixture) -> None:
    transfer = KVTransferConfig(
        kv_connector="KvlaneConnector",
        kv_role="kv_both",
        kv_connector_extra_config={"target": "127.0.0.1:1"},
    )
    config = engine()
    config.kv_transfer_config = transfer
    cache = cache_of("FullAttention", blocks=4, block_tokens=16)
    in_engine(KvlaneConnector, config, KVConnectorRole.SCHEDULER, cache)
    # vLLM's scheduler reads it when it has made its connector.
    assert transfer.kv_load_failure_policy == "recompute"
    assert "kv_load_failure_policy" in caplog.text
