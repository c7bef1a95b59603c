"""Batches of KV events in the encodings that publishers use."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pytest

from kvlane.errors import ProtocolError
from kvlane.events.hashes import HASH_FORMS, number_of
from kvlane.events.wire import (
    AllCleared,
    BlocksRemoved,
    BlocksStored,
    cleared_event,
    decode_batch,
    encode_batch,
    removed_event,
    stored_event,
)
from tests.support.blocks import random_keys

KEYS = random_keys(3)
NAMES = [key.tobytes() for key in KEYS]
STORED = {
    "type": "BlockStored",
    "block_hashes": [b"a" * 32, b"b" * 32],
    "parent_block_hash": b"p" * 32,
    "token_ids": [1, 2, 3, 4],
    "block_size": 2,
    "lora_id": None,
    "medium": "GPU",
    "lora_name": "poet",
}


def encoded(events: list[Any], *, as_array: bool = False) -> bytes:
    batch = [1.5, events, 3] if as_array else {"ts": 1.5, "events": events, "later": {}}
    return msgspec.msgpack.encode(batch)


def only(payload: bytes) -> Any:
    (event,) = decode_batch(payload).events
    return event


def test_what_is_written_is_read() -> None:
    events = [
        cleared_event(),
        removed_event(KEYS[:1], "KVLANE"),
        stored_event(KEYS[1:], "KVLANE", "llama", 16),
        stored_event(KEYS[:0], "KVLANE", "", 0),
    ]
    batch = decode_batch(encode_batch(2.5, events))
    assert (batch.time_s, batch.rank) == (2.5, 0)
    assert batch.events == [
        AllCleared(),
        BlocksRemoved(NAMES[:1], "KVLANE"),
        BlocksStored(NAMES[1:], "KVLANE", "llama", token_ids=(), block_tokens=16),
        BlocksStored([], "KVLANE"),
    ]


class Event(msgspec.Struct, tag=True, omit_defaults=True):
    """As engines declare theirs."""


class AllBlocksCleared(Event):
    pass


class VllmStored(Event, tag="BlockStored"):
    block_hashes: list[bytes | int]
    parent_block_hash: bytes | int | None
    token_ids: list[int]
    block_size: int
    lora_id: int | None
    medium: str | None
    lora_name: str | None


class VllmRemoved(Event, tag="BlockRemoved"):
    block_hashes: list[bytes | int]
    medium: str | None


class VllmBatch(msgspec.Struct, array_like=True):
    ts: float
    events: list[VllmStored | VllmRemoved | AllBlocksCleared]
    data_parallel_rank: int | None = None


class SglangStored(Event, tag="BlockStored"):
    block_hashes: list[int]
    parent_block_hash: int | None
    token_ids: list[int]
    block_size: int
    lora_id: int | None
    medium: str | None = None


class SglangRemoved(Event, tag="BlockRemoved"):
    block_hashes: list[int]
    medium: str | None = None


class SglangBatch(msgspec.Struct, array_like=True):
    ts: float
    events: list[SglangStored | SglangRemoved | AllBlocksCleared]
    attn_dp_rank: int | None = None


@pytest.mark.parametrize(
    ("consumer", "form"),
    [(VllmBatch, "bytes"), (VllmBatch, "integers"), (SglangBatch, "integers")],
)
def test_a_consumer_of_an_engine_reads_ours(consumer: type[Any], form: str) -> None:
    hashes = HASH_FORMS[form]
    events = [
        stored_event(KEYS[:2], "KVLANE", "llama", 16, hashes),
        removed_event(KEYS[2:], "KVLANE", hashes),
        cleared_event(),
    ]
    batch = msgspec.msgpack.decode(encode_batch(1.0, events), type=consumer)
    stored, removed, cleared = batch.events
    names = NAMES if form == "bytes" else [number_of(name) for name in NAMES]
    assert (batch.ts, stored.medium, stored.block_size) == (1.0, "KVLANE", 16)
    assert (stored.block_hashes, removed.block_hashes) == (names[:2], names[2:])
    assert isinstance(cleared, AllBlocksCleared)


@pytest.mark.parametrize(
    "text", ["[/red]model[bold]", "a\x1b[31m\x00\n\tb", "\"it's\\", "модель 模型 🦙", "<b>&amp;"]
)
def test_text_of_users_stays_as_it_is(text: str) -> None:
    event = stored_event(KEYS, medium=text, namespace=text, block_tokens=16)
    read = only(encode_batch(1.0, [event]))
    assert (read.medium, read.namespace) == (text, text)


@pytest.mark.parametrize("batch_as_array", [False, True])
@pytest.mark.parametrize("event_as_array", [False, True])
def test_maps_and_arrays_say_the_same(batch_as_array: bool, event_as_array: bool) -> None:
    event: Any = list(STORED.values()) if event_as_array else STORED
    assert only(encoded([event], as_array=batch_as_array)) == BlocksStored(
        [b"a" * 32, b"b" * 32],
        medium="GPU",
        lora_name="poet",
        parent=b"p" * 32,
        token_ids=[1, 2, 3, 4],
        block_tokens=2,
    )


def test_short_and_long_arrays_are_read() -> None:
    short = list(STORED.values())[:5]
    assert only(encoded([short])).medium is None
    long = [*STORED.values(), None, [None], 1, "full_attention", 4096, "anything"]
    assert only(encoded([long])).group == 1
    assert only(encoded([["BlockRemoved", [7], "GPU", 2]])) == BlocksRemoved([7], "GPU", 2)
    assert only(encoded([["AllBlocksCleared"]])) == AllCleared()


def test_what_is_not_known_is_passed_over() -> None:
    known = {**STORED, "locality": "REMOTE", "group_idx": 2}
    events = decode_batch(encoded([{"type": "BlockMoved"}, ["BlockMoved", 1], known])).events
    assert [event.group for event in events if isinstance(event, BlocksStored)] == [2]
    assert len(events) == 1


@pytest.mark.parametrize("number", [-1, -(1 << 63), 5, (1 << 64) - 1])
def test_signed_and_unsigned_hashes_are_equal(number: int) -> None:
    event = {"type": "BlockRemoved", "block_hashes": [number], "medium": None}
    assert only(encoded([event])).hashes == [
        int(np.int64(number).astype(np.uint64)) if number < 0 else number
    ]


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\xc1",
        msgspec.msgpack.encode(7),
        msgspec.msgpack.encode({"ts": 1.0}),
        encoded([{"type": "BlockStored"}]),
        encoded([{"type": "BlockRemoved", "block_hashes": ["text"]}]),
        encoded([{"type": "BlockRemoved", "block_hashes": 7}]),
        encoded([[]]),
        encoded([7]),
        encoded([{"type": ["BlockStored"]}]),
    ],
)
def test_what_is_no_batch_is_refused(payload: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode_batch(payload)
