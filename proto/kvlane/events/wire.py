"""Batches of KV events in msgpack, as vLLM and SGLang publish them.

A batch is an array ``[ts, events, rank]``; an event is a map with its name under ``type``. The
decoder also accepts events as arrays with the name first, and batches as maps, which older
publishers write. It ignores unknown events and fields.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np

from kvlane.capsule import KeyArray
from kvlane.errors import ProtocolError
from kvlane.events.hashes import HASH_FORMS, Hash, HashForm

NUMBER_BYTES = 8
"""The size of a batch's big-endian number."""
END_OF_REPLAY = (-1).to_bytes(NUMBER_BYTES, "big", signed=True)
"""The number that follows the last batch of a replay."""

_BATCH = ("ts", "events", "data_parallel_rank")
_STORED = (
    "block_hashes",
    "parent_block_hash",
    "token_ids",
    "block_size",
    "lora_id",
    "medium",
    "lora_name",
    "extra_keys",
)
_REMOVED = ("block_hashes", "medium")
_POSITIONS: Mapping[str, Sequence[str]] = {
    "BlockStored": _STORED,
    "BlockRemoved": _REMOVED,
    "AllBlocksCleared": (),
}
_ARRAY32 = 0xDD
_BYTES = HASH_FORMS["bytes"]
_64_BITS = (1 << 64) - 1


@dataclass(frozen=True, slots=True)
class BlocksStored:
    """The publisher has stored these blocks."""

    hashes: Sequence[Hash]
    medium: str | None = None
    """The blocks' location: ``GPU``, or a store's own name."""
    namespace: str | None = None
    """The namespace's name; only kvlane sends it."""
    lora_name: str | None = None
    parent: Hash | None = None
    """The hash of the first block's parent."""
    token_ids: Sequence[int] = ()
    """The tokens of all blocks; empty if the publisher is a store."""
    block_tokens: int = 0
    group: int | None = None
    """The KV group of a hybrid model; 0 or None for the main one."""


@dataclass(frozen=True, slots=True)
class BlocksRemoved:
    """The publisher has removed these blocks."""

    hashes: Sequence[Hash]
    medium: str | None = None
    group: int | None = None


@dataclass(frozen=True, slots=True)
class AllCleared:
    """The publisher has removed all its blocks."""


type Event = BlocksStored | BlocksRemoved | AllCleared


@dataclass(frozen=True, slots=True)
class EventBatch:
    """Events of one moment, in their order."""

    time_s: float
    """Seconds since 1970, by the publisher's clock."""
    events: Sequence[Event]
    rank: int | None = None
    """The engine's data-parallel rank."""


def stored_event(
    keys: KeyArray, medium: str, namespace: str, block_tokens: int, form: HashForm = _BYTES
) -> dict[str, Any]:
    """Build a ``BlockStored`` event; an empty ``namespace`` is left out."""
    event: dict[str, Any] = {
        "type": "BlockStored",
        "block_hashes": _packed(keys, form),
        "parent_block_hash": None,
        "token_ids": [],
        "block_size": block_tokens,
        "lora_id": None,
        "medium": medium,
        "lora_name": None,
    }
    return event | {"namespace": namespace} if namespace else event


def removed_event(keys: KeyArray, medium: str, form: HashForm = _BYTES) -> dict[str, Any]:
    """Build a ``BlockRemoved`` event."""
    return {"type": "BlockRemoved", "block_hashes": _packed(keys, form), "medium": medium}


def cleared_event() -> dict[str, Any]:
    """Build an ``AllBlocksCleared`` event."""
    return {"type": "AllBlocksCleared"}


def encode_batch(time_s: float, events: Sequence[Mapping[str, Any]]) -> bytes:
    """Encode events as one batch."""
    return msgspec.msgpack.encode([time_s, events, 0])


def _packed(keys: KeyArray, form: HashForm) -> msgspec.Raw:
    """An array of hashes, made without an object for each: a snapshot may have millions."""
    mark = np.frombuffer(form.mark, np.uint8)
    rows = np.empty((len(keys), len(mark) + form.key_bytes), np.uint8)
    rows[:, : len(mark)], rows[:, len(mark) :] = mark, keys[:, -form.key_bytes :]
    return msgspec.Raw(struct.pack(">BI", _ARRAY32, len(keys)) + rows.tobytes())


def decode_batch(payload: bytes) -> EventBatch:
    """Decode a batch in either encoding, or raise ``ProtocolError``."""
    try:
        fields = _by_name(msgspec.msgpack.decode(payload), _BATCH)
        events = [_event_of(event) for event in fields["events"]]
        return EventBatch(
            time_s=float(fields["ts"]),
            events=[event for event in events if event is not None],
            rank=fields.get("data_parallel_rank"),
        )
    except (msgspec.DecodeError, LookupError, TypeError, ValueError) as error:
        raise ProtocolError(f"malformed batch of KV events: {error!r}") from error


def _by_name(encoded: Any, names: Sequence[str]) -> Mapping[str, Any]:
    if isinstance(encoded, Mapping):
        return encoded
    if not isinstance(encoded, list):
        raise TypeError(f"{type(encoded).__name__} is neither a map nor an array")
    return dict(zip(names, encoded, strict=False))


def _event_of(encoded: Any) -> Event | None:
    """An event, or None where its kind is not known."""
    kind = encoded["type"] if isinstance(encoded, Mapping) else encoded[0]
    if kind not in _POSITIONS:
        return None
    if isinstance(encoded, Mapping):
        fields, group = encoded, encoded.get("group_idx")
    else:
        positions = _POSITIONS[kind]
        fields = _by_name(encoded[1:], positions)
        # Publishers differ after the common fields; the group is the first integer there.
        rest = encoded[1 + len(positions) :]
        group = next((value for value in rest if type(value) is int), None)
    if kind == "AllBlocksCleared":
        return AllCleared()
    hashes = _hashes_of(fields["block_hashes"])
    if kind == "BlockRemoved":
        return BlocksRemoved(hashes, fields.get("medium"), group)
    parent = fields.get("parent_block_hash")
    return BlocksStored(
        hashes,
        medium=fields.get("medium"),
        namespace=fields.get("namespace"),
        lora_name=fields.get("lora_name"),
        parent=None if parent is None else _hashes_of([parent])[0],
        token_ids=fields.get("token_ids") or (),
        block_tokens=fields.get("block_size") or 0,
        group=group,
    )


def _hashes_of(encoded: Iterable[Any]) -> list[Hash]:
    """Make integer hashes unsigned; raise ``TypeError`` unless a hash is bytes or an integer."""
    return [each if type(each) is bytes else each & _64_BITS for each in encoded]
