"""The thread that publishes KV events, and a reader at the other end of the wire."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import zmq

from dpu_agent.config import EventsConfig
from dpu_agent.telemetry.events.publisher import EventPublisher
from kvlane.errors import ConfigError, ProtocolError
from kvlane.events.reader import EventReader
from kvlane.events.wire import END_OF_REPLAY, decode_batch
from tests.support.agent.event_rig import KEYS, NAMES, Rig
from tests.support.waiting import wait_until


@pytest.fixture
def config(tmp_path: Path) -> EventsConfig:
    return EventsConfig(
        endpoint=f"ipc://{tmp_path}/news", replay_endpoint=f"ipc://{tmp_path}/replay", interval_ms=5
    )


@pytest.fixture
def rig(config: EventsConfig) -> Iterator[Rig]:
    rig = Rig()
    publisher = EventPublisher(config, rig.teller)
    yield rig
    publisher.close()


def follow(reader: EventReader, holds: Callable[[], bool]) -> None:
    """Until something holds of what the reader knows."""

    def is_so() -> bool:
        reader.update()
        return reader.is_complete and holds()

    wait_until(is_so)


def test_who_comes_late_is_right_at_once_and_stays_so(config: EventsConfig, rig: Rig) -> None:
    rig.put(0, 4)
    with EventReader(config.endpoint, config.replay_endpoint) as early:
        follow(early, lambda: early.blocks.match(NAMES) == 4)
        with EventReader(config.endpoint, config.replay_endpoint) as late:
            follow(late, lambda: len(late.blocks) > 0)
            assert late.blocks.match(NAMES) == 4
            rig.store.delete(KEYS[:1])
            rig.put(4, 6)
            for reader in (early, late):
                follow(reader, lambda blocks=reader.blocks: blocks.match(NAMES[1:]) == 5)
                assert NAMES[0] not in reader.blocks


def test_a_hanging_zmq_does_not_hold_up_the_stop(config, monkeypatch) -> None:
    released = threading.Event()
    term = zmq.Context.term
    monkeypatch.setattr(zmq.Context, "term", lambda context: released.wait() and term(context))
    monkeypatch.setattr("dpu_agent.telemetry.events.publisher._END_WITHIN_S", 0)
    publisher = EventPublisher(config, Rig().teller)
    try:
        publisher.close()
        assert not publisher._context.closed
    finally:
        released.set()
    wait_until(lambda: publisher._context.closed)


async def test_changes_that_a_failure_has_lost_follow_the_restart(config, monkeypatch) -> None:
    rig = Rig()
    rig.put(0, 4)
    with monkeypatch.context() as patches:
        patches.setattr(rig.teller, "_events_of", None)
        publisher = EventPublisher(config, rig.teller)
        with pytest.raises(TypeError):
            await publisher.thread.watch()
    watching = asyncio.create_task(publisher.thread.watch())
    with EventReader(config.endpoint, config.replay_endpoint) as reader:
        await asyncio.to_thread(follow, reader, lambda: reader.blocks.match(NAMES) == 4)
    publisher.close()
    await watching


@pytest.mark.slow
def test_a_reader_that_cannot_ask_learns_what_is_new(config: EventsConfig, rig: Rig) -> None:
    with EventReader(config.endpoint) as reader:
        # A sign of life shows that the subscription has arrived.
        follow(reader, lambda: reader.blocks.wanted > 0)
        rig.put(0, 2)
        follow(reader, lambda: reader.blocks.match(NAMES) == 2)


@pytest.mark.slow
def test_a_reader_knows_when_the_publisher_has_stopped(config: EventsConfig) -> None:
    rig = Rig()
    rig.put(0, 2)
    publisher = EventPublisher(config, rig.teller)
    with EventReader(config.endpoint, config.replay_endpoint) as reader:
        follow(reader, lambda: len(reader.blocks) == 2)
        follow(reader, lambda before=reader.blocks.wanted: reader.blocks.wanted > before)
        publisher.close()
        follow(reader, lambda: len(reader.blocks) == 0)


@pytest.mark.slow
def test_news_and_replays_are_unpacked_alike(config: EventsConfig) -> None:
    """Three parts, as vLLM's example of a subscriber takes them from a SUB and a REQ socket."""
    rig, topic = Rig(), "kv-événements <b>"
    rig.put(0, 2)
    publisher = EventPublisher(replace(config, topic=topic), rig.teller)
    try:
        with zmq.Context() as context, context.socket(zmq.SUB) as news:
            news.subscribe(topic)
            news.connect(config.endpoint)
            # Batches published before the subscription came are missed.
            told, number, _ = news.recv_multipart()
            first = int.from_bytes(number, "big")
            _, number, _ = news.recv_multipart()
            assert (told.decode(), int.from_bytes(number, "big")) == (topic, first + 1)
            with context.socket(zmq.REQ) as replay:
                replay.connect(config.replay_endpoint)
                replay.send(first.to_bytes(8, "big"))
                told, number, batch = replay.recv_multipart()
                assert (told.decode(), int.from_bytes(number, "big")) == (topic, first)
                decode_batch(batch)
            # A REQ socket would take a late batch of its last answer for the next answer.
            with context.socket(zmq.REQ) as replay:
                replay.connect(config.replay_endpoint)
                replay.send(bytes(8))
                _, _, everything = replay.recv_multipart()
                assert len(decode_batch(everything).events) == 2
            with context.socket(zmq.DEALER) as replay:
                replay.connect(config.replay_endpoint)
                replay.send_multipart([b"", bytes(8)])
                _, told, _, _ = replay.recv_multipart()
                assert told.decode() == topic
                assert replay.recv_multipart() == [b"", b"", END_OF_REPLAY, b""]
    finally:
        publisher.close()


def test_a_publisher_of_something_else_is_refused(tmp_path: Path) -> None:
    endpoint = f"ipc://{tmp_path}/other"
    with zmq.Context() as context, context.socket(zmq.XPUB) as other:
        other.bind(endpoint)
        with EventReader(endpoint) as reader:
            other.recv()  # the subscription
            other.send_multipart([b"", bytes(8), b"hello"])
            with pytest.raises(ProtocolError):
                wait_until(lambda: reader.update(0.1) is not None)


def test_an_endpoint_that_cannot_be_had_is_said_by_name(config: EventsConfig) -> None:
    with pytest.raises(ConfigError, match=r"events\.endpoint"):
        EventPublisher(EventsConfig(endpoint="tcp://192.0.2.1:5557"), Rig().teller)
