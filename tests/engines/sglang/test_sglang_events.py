"""SGLang's types read an agent's KV events, and its reducer takes those of the backend."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from sglang.srt.disaggregation.kv_events import (
    AllBlocksCleared,
    BlockRemoved,
    BlockStored,
    KVEventBatch,
)
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, HiCacheStorageExtraInfo

from kvlane.errors import ConfigError
from kvlane.events.hashes import number_of
from tests.engines.sglang.host_pools import PAGE, host_pool
from tests.engines.sglang.storages import attach, page_hashes
from tests.support.agent.event_rig import NAMES
from tests.support.agent.event_subscriber import news_and_replay
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until


def test_sglangs_types_read_an_agent_whose_hashes_are_integers(tmp_path: Path) -> None:
    numbers = [number_of(name) for name in NAMES]
    (stored, removed), (cleared, left) = news_and_replay(tmp_path, KVEventBatch, "integers")
    assert isinstance(stored, BlockStored)
    assert isinstance(removed, BlockRemoved)
    assert isinstance(cleared, AllBlocksCleared)
    assert set(stored.block_hashes) == set(numbers[:2])
    assert removed.block_hashes == numbers[:1]
    assert left.block_hashes == numbers[1:2]


def test_the_backend_announces_a_page_while_the_agent_has_the_parts_of_all_ranks() -> None:
    pool, hashes, settings = host_pool("page_first"), page_hashes(3, "events"), {"kv_events": True}
    if not hasattr(HiCacheStorage, "take_kv_events"):
        with pytest.raises(ConfigError, match=r"kv_events needs SGLang 1\.0\.1"):
            attach("127.0.0.1:1", pool, settings)
        return
    from sglang.srt.mem_cache.storage_events import StorageEventReducer, page_rows

    pages = [BlockStored([n + 1], n or None, [n] * PAGE, PAGE, None) for n in range(3)]
    told = HiCacheStorageExtraInfo(
        extra_info={"kv_event_metadata": dict(zip(hashes, pages, strict=True))}
    )
    reducer, published = StorageEventReducer(2), []

    def count_published():
        rows = {1: page_rows(second.take_kv_events())}
        published.extend(reducer.update(rows, local_shard=0, local_events=first.take_kv_events()))
        return len(published)

    with (
        AgentProcess() as agent,
        closing(attach(agent.control, pool, settings, tp_size=2)) as first,
        closing(attach(agent.control, pool, settings, tp_size=2, tp_rank=1)) as second,
    ):
        assert first.publishes_kv_events
        assert (second.kv_event_shard, second.kv_event_shard_count) == (1, 2)
        slots = pool.alloc(3 * PAGE)
        assert all(first.batch_set_v1(hashes, slots, told))
        assert first.pending_kv_events()
        assert all(second.batch_set_v1(hashes, slots, told))
        wait_until(lambda: count_published() == 3)
        assert [(e.token_ids, e.medium) for e in published] == [
            (p.token_ids, "EXTERNAL") for p in pages
        ]
        second._link.call(lambda dpu: dpu.delete(second._keys("kv", hashes[1:2])[:1]), None)
        wait_until(lambda: count_published() == 4)
        assert published[3] == BlockRemoved([2], "EXTERNAL")
