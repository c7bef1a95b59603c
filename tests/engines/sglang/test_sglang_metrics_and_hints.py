"""SGLang's storage metrics get the transfers, and a request's hints are followed."""

from __future__ import annotations

from contextlib import closing

import pytest
from sglang.srt.managers.kv_hints import decode_kv_hints_envelope
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageExtraInfo
from sglang.srt.observability.metrics_collector import StorageMetrics

from host_driver.emulated import EmulatedOptions
from tests.engines.sglang.host_pools import PAGE, host_pool
from tests.engines.sglang.storages import attach, page_hashes
from tests.support.driver.driver_calls import start_agent


@pytest.fixture(scope="module")
def agent():
    with closing(start_agent(EmulatedOptions(capacity=64 << 20))) as running:
        yield running


def test_each_transfer_is_reported_once_with_its_pages_and_its_rate(agent):
    pool, hashes = host_pool(), page_hashes(4, "metrics")
    slots = pool.alloc(4 * PAGE)
    with closing(attach(agent.control, pool)) as storage:
        storage.batch_get_v1(hashes, slots)
        storage.batch_set_v1(hashes[:3], slots[: 3 * PAGE])
        storage.batch_get_v1(hashes[1:], slots[PAGE:])
        told = storage.get_stats()
        assert (told.backup_pgs, told.prefetch_pgs) == ([3], [2])
        assert [rate > 0 for rate in told.backup_bandwidth + told.prefetch_bandwidth] == [True] * 2
        assert storage.get_stats() == StorageMetrics()


@pytest.mark.parametrize(
    ("kind", "version", "pages"),
    [("kvlane.skip_load", "1.0", 0), ("kvlane.skip_load", "2.0", 2), ("kv.fetch", "1.0", 2)],
)
def test_a_hint_has_a_prompt_computed_and_others_are_ignored(agent, kind, version, pages):
    action = {"action_id": "1", "action_type": kind, "action_version": version}
    hints = {"protocol_version": "0.1", "message_id": "1", "actions": [action]}
    extra = HiCacheStorageExtraInfo(extra_info={"kv_hints": decode_kv_hints_envelope(hints)})
    pool, hashes = host_pool(), page_hashes(2, "hints")
    with closing(attach(agent.control, pool)) as storage:
        storage.batch_set_v1(hashes, pool.alloc(2 * PAGE))
        assert storage.consumes_kv_hints()
        assert storage.batch_exists(hashes, extra) == pages
        assert storage.batch_exists_v2(hashes, [], extra).kv_hit_pages == pages
        assert storage.batch_exists(hashes) == 2
