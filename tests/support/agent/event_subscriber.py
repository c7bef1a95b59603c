"""An agent's events, read by the types of an engine."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import zmq

from dpu_agent.config import EventsConfig
from dpu_agent.telemetry.events.publisher import EventPublisher
from tests.support.agent.event_rig import KEYS, Rig

TOPIC = "kv-events"


def news_and_replay(folder: Path, batches: type[Any], hashes: str) -> tuple[list[Any], list[Any]]:
    """An agent's events when two blocks have come and one of them has gone, and what it answers
    who asks for everything then.

    As vLLM's example of a subscriber does it: three parts from a SUB socket, and from a REQ socket.
    """
    decoder = msgspec.msgpack.Decoder(batches)
    news, replay = f"ipc://{folder}/news", f"ipc://{folder}/replay"
    config = EventsConfig(endpoint=news, replay_endpoint=replay, topic=TOPIC, interval_ms=5)
    rig = Rig(hashes=hashes)
    publisher = EventPublisher(config, rig.teller)
    told: list[Any] = []
    try:
        with zmq.Context() as context, context.socket(zmq.SUB) as subscriber:
            subscriber.subscribe(TOPIC)
            subscriber.connect(news)

            def hear(count: int) -> None:
                while len(told) < count:
                    _, _, batch = subscriber.recv_multipart()
                    told.extend(decoder.decode(batch).events)

            subscriber.recv_multipart()  # the subscription has arrived
            rig.put(0, 2)
            hear(1)
            rig.store.delete(KEYS[:1])
            hear(2)
            with context.socket(zmq.REQ) as requests:
                requests.connect(replay)
                requests.send(bytes(8))
                _, _, batch = requests.recv_multipart()
                return told, decoder.decode(batch).events
    finally:
        publisher.close()
