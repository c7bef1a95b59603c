"""A reader, and publishers that speak in more than one form: engines and agents, old and new."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
import zmq

from kvlane.events.reader import EventReader
from kvlane.events.wire import END_OF_REPLAY, encode_batch, stored_event
from tests.support.blocks import random_keys
from tests.support.waiting import wait_until

KEYS = random_keys(2)
STORED = stored_event(KEYS, "GPU", "", 16)
AS_ARRAY = encode_batch(1.0, [STORED])
AS_MAP = msgspec.msgpack.encode({"ts": 1.0, "events": [STORED], "data_parallel_rank": 0})
"""As agents before this release write it."""


@pytest.mark.parametrize("batch", [AS_ARRAY, AS_MAP], ids=["array", "map"])
@pytest.mark.parametrize("topic", [[], [b"kv-events"]], ids=["number first", "topic first"])
def test_replays_of_all_forms_are_read(tmp_path: Path, topic: list[bytes], batch: bytes) -> None:
    # vLLM sends a topic before each batch, as in its news; older agents of kvlane did not.
    news, replay = f"ipc://{tmp_path}/news", f"ipc://{tmp_path}/replay"
    with zmq.Context() as context, context.socket(zmq.ROUTER) as engine:
        engine.bind(replay)
        with EventReader(news, replay) as reader:
            address, delimiter, _ = engine.recv_multipart()
            engine.send_multipart([address, delimiter, *topic, bytes(8), batch])
            engine.send_multipart([address, delimiter, *topic, END_OF_REPLAY, b""])

            def is_complete() -> bool:
                reader.update()
                return reader.is_complete

            wait_until(is_complete)
            assert reader.blocks.match([key.tobytes() for key in KEYS]) == 2
