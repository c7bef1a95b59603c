"""The known trace formats: their field names, units, and nesting of requests."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

TIME, INPUT, OUTPUT, BLOCKS = "timestamp", "input_length", "output_length", "hash_ids"
DELAY, SESSION, SCOPE = "delay", "session_id", "hash_id_scope"
RECORDING, RECORDING_VERSION, BLOCK_BYTES = "kvlane_recording", 2, "block_bytes"
_CHUNKS = "chunk_hashes"
_LMCACHE_BLOCK_TOKENS = 256
"""The default of LMCache, whose log within an engine's process states no size."""

_OTHER_NAMES: Mapping[str, str] = {
    "created_time": TIME,
    "arrival_time": TIME,
    "arrived_at": TIME,
    "time": TIME,
    "t": TIME,
    "input_tokens": INPUT,
    "prompt_tokens": INPUT,
    "in": INPUT,
    "seq_len": INPUT,
    "output_tokens": OUTPUT,
    "completion_tokens": OUTPUT,
    "out": OUTPUT,
    "block_hashes": BLOCKS,
    "block_ids": BLOCKS,
    _CHUNKS: BLOCKS,
    "input_sequence_hashes": BLOCKS,
    "delay_ms": DELAY,
    "conversation_id": SESSION,
}
"""Mooncake's name for each field name of Dynamo, aiperf, LMCache and the engines."""
_WORDS = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|[^A-Za-z0-9]+")
MILLISECONDS, SECONDS = "ms", "s"
_BAILIAN = frozenset({"chat_id", "parent_chat_id"})
_BAILIAN_BLOCK_TOKENS = 16
_BLOCK_TOKENS = ("block_size", "trace_block_size", "block_tokens", "chunk_size")
_NESTED = ("requests", "turns", "data", "records", "traces")
_REQUEST_ENDED = "request_end"
_ONLY_LENGTHS = (
    "It has prompt lengths but no block ids (hash_ids), so there is no hit rate. Use a trace with "
    "block ids, such as Mooncake's or Bailian's"
)
_ONLY_TEXTS = (
    "It has texts but no block ids (hash_ids), so there is no hit rate yet. Cut the "
    "tokens of each prompt into blocks, and name each block by a hash of it and all before it"
)
_FORMATS = (
    ({"context_tokens", "generated_tokens"}, "a trace of Azure's LLM inference", _ONLY_LENGTHS),
    ({"request_tokens", "response_tokens"}, "a trace of BurstGPT", _ONLY_LENGTHS),
    ({"conversations"}, "a file of conversations, as ShareGPT has them", _ONLY_TEXTS),
    ({"conversation"}, "a file of conversations", _ONLY_TEXTS),
    ({"messages"}, "a file of messages to a model", _ONLY_TEXTS),
    ({"prompt"}, "a file of prompts", _ONLY_TEXTS),
    ({"text_input"}, "a file of prompts", _ONLY_TEXTS),
    ({"num_prefill_tokens", "num_decode_tokens"}, "a trace of lengths", _ONLY_LENGTHS),
)
"""Formats without block ids: identifying fields, description, and why a replay is impossible."""


def canonical(record: dict[str, Any]) -> dict[str, Any]:
    """Rename a record's fields to Mooncake's names. A field that already has such a name wins."""
    if record.get(TIME) is not None and INPUT in record and OUTPUT in record and BLOCKS in record:
        return record
    named = dict(zip(canonical_names(record), record.values(), strict=True))
    return {**named, **{name: record[name] for name in named.keys() & record.keys()}}


def canonical_names(names: Iterable[str]) -> list[str]:
    """Translate field names to Mooncake's, ignoring case and spacing."""
    return list(map(_canonical_name, names))


@lru_cache(maxsize=1024)
def _canonical_name(name: str) -> str:
    plain = _WORDS.sub("_", name).strip("_").lower()
    return _OTHER_NAMES.get(plain, plain)


@dataclass(frozen=True, slots=True)
class Shape:
    """Properties that all records of a trace share."""

    time_unit: str = MILLISECONDS
    block_tokens: int | None = None
    """Tokens per block, if the format states them."""
    is_chained: bool = True
    """Whether the name of a block stands for the blocks before it too."""
    blocks_field: str = BLOCKS
    """The name that errors give the field of the blocks."""

    @property
    def is_lmcache(self) -> bool:
        """Whether this is LMCache's log of lookups, whose hashes leave the model out."""
        return self.blocks_field == _CHUNKS


def shape_of(record: Mapping[str, Any]) -> Shape:
    """Infer a trace's shape from its first record with a request."""
    if record.keys() >= _BAILIAN:
        return Shape(SECONDS, _BAILIAN_BLOCK_TOKENS, is_chained=False)
    dynamo = _dynamo_request(record)
    if dynamo is not None:
        record = _replay_of(dynamo)
    stated = next((record[name] for name in _BLOCK_TOKENS if name in record), None)
    block_tokens = stated if type(stated) is int and stated > 0 else None
    if _CHUNKS in record:
        return Shape(SECONDS, block_tokens or _LMCACHE_BLOCK_TOKENS, blocks_field=_CHUNKS)
    nested = _nested(record)
    if not nested:
        return Shape(MILLISECONDS, block_tokens)
    inner = shape_of(nested[0])
    # The sessions of kv-cache-tester have t, in seconds, where others have a timestamp in ms.
    unit = SECONDS if "t" in nested[0] else inner.time_unit
    return Shape(unit, block_tokens or inner.block_tokens, inner.is_chained)


def is_compound(record: dict[str, Any]) -> bool:
    """Return whether a record is a session or an event, not a single request."""
    return (
        bool(_nested(record)) or "event_type" in record or "event" in record
    ) and BLOCKS not in canonical(record)


def lacks_hashes(record: Mapping[str, Any]) -> bool:
    """Whether a record is a request that Dynamo has recorded without the names of its blocks."""
    request = _dynamo_request(record)
    return request is not None and not _replay_of(request)


def requests_of(record: dict[str, Any], place: str) -> Iterator[dict[str, Any]]:
    """The requests in a compound record: a whole session, or an event of Dynamo's request trace.

    ``place`` is unique in the trace, and names a session that has no name.
    """
    if _nested(record):
        yield from _session_requests(record, place)
        return
    request = _dynamo_request(record)
    if request is not None and (replay := _replay_of(request)):
        yield {
            TIME: request.get("request_received_ms"),
            INPUT: replay.get("input_length", request.get("input_tokens")),
            OUTPUT: request.get("output_tokens"),
            BLOCKS: replay.get("input_sequence_hashes"),
        }


def scope_of(record: Mapping[str, Any], place: str) -> str:
    """The session to which a record's block names are local; empty if it states no such scope."""
    return _session_name(record, place) if record.get(SCOPE) == "local" else ""


def _session_name(session: Mapping[str, Any], place: str) -> str:
    names = (session.get(SESSION), session.get("id"), place)
    return next(str(name) for name in names if name not in (None, ""))


def _replay_of(request: Mapping[str, Any]) -> dict[str, Any]:
    replay = request.get("replay")
    return replay if isinstance(replay, dict) else {}


def _dynamo_request(record: Mapping[str, Any]) -> dict[str, Any] | None:
    """The request in Dynamo's event ``request_end``; None for every other record."""
    event = record.get("event", record)
    if not isinstance(event, dict) or event.get("event_type") != _REQUEST_ENDED:
        return None
    request = event.get("request")
    return request if isinstance(request, dict) else None


def _nested(record: Mapping[str, Any]) -> list[dict[str, Any]]:
    for name in _NESTED:
        inner = record.get(name)
        if isinstance(inner, list) and inner and all(isinstance(each, dict) for each in inner):
            return inner
    return []


def _session_requests(
    session: dict[str, Any], place: str, start: object = 0
) -> Iterator[dict[str, Any]]:
    """The requests of a session, and those of the agents that it started."""
    turns = _nested(session)
    has_delays = any(DELAY in canonical(turn) for turn in turns)
    shared = {SESSION: _session_name(session, place)} if has_delays else {}
    for number, turn in enumerate(turns):
        if _nested(turn):
            yield from _session_requests(turn, f"{place}.{number}", turn.get("t", 0))
            continue
        named = {**shared, **canonical(turn)}
        time = named.get(TIME)
        if isinstance(start, int | float) and isinstance(time, int | float) and time < start:
            # Agents that a session started may count from their own beginning.
            named[TIME] = time + start
        yield named


def foreign_format(fields: Iterable[str]) -> str:
    """Explain why a known format with these fields cannot be replayed; empty if it is unknown."""
    names = set(canonical_names(fields))
    for telling, what, reason in _FORMATS:
        if names >= telling:
            return f"this is {what}. {reason}"
    return ""
