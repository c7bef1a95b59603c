"""KV events between kvlane and vLLM: its types read an agent's, and a router's reader follows its
publisher."""

from __future__ import annotations

from pathlib import Path

import pytest
from vllm.distributed.kv_events import (
    AllBlocksCleared,
    BlockRemoved,
    BlockStored,
    KVEventBatch,
    ZmqEventPublisher,
)

from kvlane.events.hashes import number_of
from kvlane.events.reader import EventReader
from tests.support.agent.event_rig import NAMES
from tests.support.agent.event_subscriber import news_and_replay
from tests.support.waiting import wait_until

HASHES = [b"1" * 32, b"2" * 32, b"3" * 32]


def stored(*hashes: bytes) -> KVEventBatch:
    event = BlockStored(
        block_hashes=list(hashes),
        parent_block_hash=None,
        token_ids=[],
        block_size=16,
        lora_id=None,
        medium="GPU",
        lora_name=None,
    )
    return KVEventBatch(ts=1.0, events=[event])


def test_a_reader_that_comes_late_asks_the_engine(tmp_path: Path) -> None:
    news, replay = f"ipc://{tmp_path}/news", f"ipc://{tmp_path}/replay"
    publisher = ZmqEventPublisher(0, endpoint=news, replay_endpoint=replay, topic="kv-events")
    try:
        publisher.publish(stored(*HASHES[:2]))
        wait_until(lambda: len(publisher._buffer) == 1)
        with EventReader(news, replay) as reader:

            def is_complete() -> bool:
                reader.update()
                return reader.is_complete

            wait_until(is_complete)
            assert reader.blocks.match(HASHES) == 2
    finally:
        publisher.shutdown()


@pytest.mark.parametrize("hashes", ["bytes", "integers"])
def test_vllms_types_read_an_agent(tmp_path: Path, hashes: str) -> None:
    names = NAMES if hashes == "bytes" else [number_of(name) for name in NAMES]
    (stored, removed), (cleared, left) = news_and_replay(tmp_path, KVEventBatch, hashes)
    assert isinstance(stored, BlockStored)
    assert isinstance(removed, BlockRemoved)
    assert isinstance(cleared, AllBlocksCleared)
    assert set(stored.block_hashes) == set(names[:2])
    assert removed.block_hashes == names[:1]
    assert left.block_hashes == names[1:2]
