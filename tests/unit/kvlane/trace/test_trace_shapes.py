"""Relatives of the Mooncake format: what a time, a block and a record mean in each."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from kvlane.errors import TraceFormatError
from kvlane.trace import Request, TraceReader
from kvlane.trace.values import chained


def write(tmp_path: Path, *records: dict[str, Any]) -> Path:
    path = tmp_path / "trace.jsonl"
    path.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    return path


def record(time: object, blocks: list[int], **more: object) -> dict[str, Any]:
    tokens = 512 * len(blocks)
    return {"timestamp": time, "input_length": tokens, "hash_ids": blocks, **more}


def times_ms(reader: TraceReader) -> list[float]:
    return [request.timestamp_ms for request in reader]


def test_bailian_counts_seconds_and_blocks_of_16(tmp_path: Path) -> None:
    chat = {"chat_id": 1, "parent_chat_id": -1, "type": "text", "turn": 1, "output_length": 5}
    first = {**chat, "timestamp": 0.0, "input_length": 40, "hash_ids": [0, 1, 2]}
    second = {**chat, "timestamp": 61.114, "input_length": 48, "hash_ids": [0, 1, 3]}
    reader = TraceReader(write(tmp_path, first, second))
    assert list(reader) == [
        Request(0, 40, 5, chained((0, 1, 2))),
        Request(61114, 48, 5, chained((0, 1, 3))),
    ]
    assert reader.block_tokens(None, 512).tokens == 16
    assert reader.remarks() == []


def test_turns_with_a_delay_come_at_their_time(tmp_path: Path) -> None:
    reader = TraceReader(
        write(
            tmp_path,
            record(0, [0, 1], session_id="a"),
            record(None, [0, 1, 2], session_id="a", delay=5000),
            record(None, [0, 1, 2, 3], session_id="a", delay_ms=1000),
            record(100, [0, 4], session_id="b"),
        )
    )
    assert [(each.timestamp_ms, each.block_ids) for each in reader] == [
        (0, (0, 1)),
        (100, (0, 4)),
        (5000, (0, 1, 2)),
        (6000, (0, 1, 2, 3)),
    ]
    assert reader.remarks() == []


def test_turns_that_name_only_what_is_new_get_their_prompt(tmp_path: Path) -> None:
    reader = TraceReader(
        write(
            tmp_path,
            record(0, [0, 1], session_id="a"),
            record(None, [2], session_id="a", delay=5),
            record(None, [3], session_id="a", delay=5),
        )
    )
    assert list(reader)[-1] == Request(10, 4 * 512, 0, (0, 1, 2, 3))
    assert "name only what is new in their session: 2" in " ".join(reader.remarks())


def test_a_delay_without_a_session_is_refused(tmp_path: Path) -> None:
    with pytest.raises(TraceFormatError, match=r":1: a delay needs a session_id"):
        list(TraceReader(write(tmp_path, record(None, [1], delay=5))))


def test_events_of_dynamo_say_when_requests_came(tmp_path: Path) -> None:
    def ended(received_ms: int, hashes: list[int]) -> dict[str, Any]:
        replay = {"trace_block_size": 64, "input_length": 130, "input_sequence_hashes": hashes}
        request = {"request_received_ms": received_ms, "output_tokens": 7, "replay": replay}
        return {
            "schema": "dynamo.request.trace.v1",
            "event_type": "request_end",
            "request": request,
        }

    start = 1_770_000_000_000
    payload = {"event_type": "request_payload", "request": {}}
    events = [ended(start, [1, 2, 3]), {"event": ended(start + 900, [1, 2, 4])}, payload]
    events.append(ended(start + 300, [1, 2, 5]))
    reader = TraceReader(write(tmp_path, *events))
    assert list(reader) == [
        Request(0, 130, 7, (1, 2, 3)),
        Request(300, 130, 7, (1, 2, 5)),
        Request(900, 130, 7, (1, 2, 4)),
    ]
    assert reader.block_tokens(None, 512).tokens == 64


def test_one_object_may_be_a_session(tmp_path: Path) -> None:
    def request(second: float, blocks: list[int]) -> dict[str, Any]:
        return {"t": second, "in": 64 * len(blocks), "out": 3, "hash_ids": blocks}

    def session(name: str) -> dict[str, Any]:
        agent = {"t": 2.0, "type": "subagent", "requests": [request(0.5, [7])]}
        requests = [request(0, [1]), agent, request(9, [1, 2])]
        return {"id": name, "block_size": 64, "hash_id_scope": "local", "requests": requests}

    reader = TraceReader(write(tmp_path, session("a"), session("b")))
    requests = list(reader)
    assert [each.timestamp_ms for each in requests] == [0, 0, 2500, 2500, 9000, 9000]
    # Names of a session mean nothing in another.
    assert len({block for each in requests for block in each.block_ids}) == 6
    assert requests[4].block_ids[0] == requests[0].block_ids[0]
    assert reader.block_tokens(None, 512).tokens == 64


@pytest.mark.parametrize(
    "times",
    [
        [1_770_000_000, 1_770_000_001.5],
        [1_770_000_000_000, 1_770_000_001_500],
        [1_770_000_000_000_000_000, 1_770_000_001_500_000_000],
        ["2026-02-02T02:40:00Z", "2026-02-02T02:40:01.5000000Z"],
        ["2026-02-02 02:40:00", "2026-02-02 04:40:01.5 +02:00"],
    ],
)
def test_dates_count_from_the_first(tmp_path: Path, times: list[object]) -> None:
    path = write(tmp_path, *(record(time, [1]) for time in times))
    assert times_ms(TraceReader(path)) == pytest.approx([0, 1500], abs=1e-3)


def test_the_unit_of_time_can_be_said(tmp_path: Path) -> None:
    path = write(tmp_path, *(record(second, [second]) for second in range(30)))
    assert times_ms(TraceReader(path, time_unit="s"))[-1] == 29_000
    reader = TraceReader(path)
    assert times_ms(reader)[-1] == 29
    assert "requests a second if its times are in ms; --time-unit s" in " ".join(reader.remarks())


def test_without_times_all_come_at_once_and_that_is_said(tmp_path: Path) -> None:
    reader = TraceReader(write(tmp_path, record(None, [1]), record(None, [2])))
    assert times_ms(reader) == [0, 0]
    assert "has no times" in " ".join(reader.remarks())


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ("TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-16 18:17:03.9,4808,10\n", "Azure"),
        ("Timestamp,Model,Request tokens,Response tokens\n5,ChatGPT,472,18\n", "BurstGPT"),
        ('[{"id": "x", "conversations": [{"from": "human", "value": "hi"}]}]', "ShareGPT"),
        ('{"messages": [{"role": "user", "content": "hi"}], "timestamp": 0}', "messages"),
    ],
)
def test_a_format_without_blocks_has_no_hit_rate(tmp_path: Path, text: str, what: str) -> None:
    path = tmp_path / "trace"
    path.write_text(text)
    with pytest.raises(TraceFormatError, match=rf"{what}.*hash_ids.*no hit rate"):
        list(TraceReader(path, blocks_suffice=True))


def dynamo_end(received_ms: int, block: int) -> dict[str, Any]:
    replay = {"trace_block_size": 48, "input_length": 48, "input_sequence_hashes": [block]}
    request = {"request_received_ms": 1_770_000_000_000 + received_ms, "replay": replay}
    return {"event_type": "request_end", "request": request}


def test_the_first_event_of_dynamo_need_not_be_the_first_request(tmp_path: Path) -> None:
    ends = [dynamo_end(900, 3), dynamo_end(300, 2), dynamo_end(0, 1)]
    reader = TraceReader(write(tmp_path, {"event_type": "tool_start"}, *ends))
    assert [(each.timestamp_ms, *each.block_ids) for each in reader] == [(0, 1), (300, 2), (900, 3)]
    assert reader.block_tokens(None, 512).tokens == 48


@pytest.mark.parametrize("replay", [None, "off", [1]])
def test_events_of_dynamo_without_hashes_are_named(tmp_path: Path, replay: object) -> None:
    bare = {"event_type": "request_end", "request": {"replay": replay}}
    with pytest.raises(TraceFormatError, match=r"input_sequence_hashes.*no hit rate"):
        list(TraceReader(write(tmp_path, bare)))
    reader = TraceReader(write(tmp_path, bare, dynamo_end(0, 1)))
    assert len(list(reader)) == 1
    assert "left out: 1" in " ".join(reader.remarks())


@pytest.mark.parametrize("names", [("a", "b"), (0, 1), (None, None)])
def test_turns_in_one_object_are_read_as_those_on_lines(
    tmp_path: Path, names: tuple[object, object]
) -> None:
    turns = [
        [record(100, [0, 1]), record(None, [2], delay=5)],
        [record(200, [3]), record(None, [4], delay=5)],
    ]
    flat = [{**turn, "session_id": at} for at, each in enumerate(turns) for turn in each]
    wanted = list(TraceReader(write(tmp_path, *flat)))
    nested = [{"session_id": name, "turns": each} for name, each in zip(names, turns, strict=True)]
    assert list(TraceReader(write(tmp_path, *nested))) == wanted
    assert list(TraceReader(write(tmp_path, {"data": flat}))) == wanted


def test_one_field_alone_may_have_another_name(tmp_path: Path) -> None:
    path = write(tmp_path, record(0, [1], output_tokens=7))
    assert list(TraceReader(path)) == [Request(0, 512, 7, (1,))]


def test_a_request_may_have_a_field_called_event(tmp_path: Path) -> None:
    path = write(tmp_path, {"event": "prefill", "time": 0, "input_tokens": 9, "block_ids": [1]})
    assert list(TraceReader(path)) == [Request(0, 9, 0, (1,))]


def test_an_empty_time_beside_a_delay_is_a_missing_one(tmp_path: Path) -> None:
    first = record(0, [1], session_id="a", delay="")
    path = write(tmp_path, first, record("", [1], session_id="a", delay=9), record(5, [2]))
    assert times_ms(TraceReader(path)) == [0, 5, 9]


def test_dates_count_from_the_earliest_request(tmp_path: Path) -> None:
    reader = TraceReader(write(tmp_path, record(1_770_000_009, [1]), record(1_770_000_000, [2])))
    assert (times_ms(reader), reader.remarks()) == ([0, 9000], [])


def test_blocks_of_bailian_are_equal_only_behind_equal_prefixes(tmp_path: Path) -> None:
    prompts = [[0, 1, 2], [0, 1, 3], [4, 1, 2], [5, 5, 5]]
    path = write(tmp_path, *(record(0, each, chat_id=1, parent_chat_id=-1) for each in prompts))
    numbers: dict[int, int] = {}
    assert [
        [numbers.setdefault(name, len(numbers)) for name in each.block_ids]
        for each in TraceReader(path)
    ] == [[0, 1, 2], [0, 1, 3], [4, 5, 6], [7, 8, 9]]


def test_a_remark_shows_control_characters_of_a_file_name(tmp_path: Path) -> None:
    reader = TraceReader(write(tmp_path, record(None, [1])).rename(tmp_path / "a\x1b[2J"))
    list(reader)
    assert "a\\x1b[2J has no times" in reader.remarks()[0]
