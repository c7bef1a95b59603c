"""Requests come in the order of their times, however the logs of a trace were joined."""

import json
import random
import resource
from pathlib import Path

import pytest

from kvlane import limits
from kvlane.errors import TraceFormatError
from kvlane.trace import Request, read_trace
from kvlane.trace.time_order import in_time_order
from kvlane_tools.replay.workload import Workload

FORMATS = {
    "mooncake": lambda second, ids: {"timestamp": 1000 * second, "hash_ids": ids},
    "unix": lambda second, ids: {"timestamp": 1_800_000_000 + second, "hash_ids": ids},
    "dates": lambda second, ids: {"timestamp": f"2027-01-01T00:00:{second:02}Z", "hash_ids": ids},
    "lmcache": lambda second, ids: {"timestamp": 1.8e9 + second, "chunk_hashes": ids},
}


def written(path, records):
    path.write_text("".join(json.dumps({"input_length": 1} | each) + "\n" for each in records))
    return path


def first_blocks(requests):
    return [each.block_ids[0] for each in requests]


@pytest.mark.parametrize("form", FORMATS)
def test_joined_logs_read_as_one_sorted_log(form, tmp_path):
    seconds = random.Random(7).sample(range(60), 60)
    logs = [sorted(seconds[server::4]) for server in range(4)]
    joined = [FORMATS[form](second, [second, 99]) for log in logs for second in log]
    merged = [FORMATS[form](second, [second, 99]) for second in range(60)]
    requests = list(read_trace(written(tmp_path / "joined", joined)))
    assert requests == list(read_trace(written(tmp_path / "merged", merged)))
    assert [each.timestamp_ms for each in requests] == [1000 * second for second in range(60)]


def test_joined_tables_may_repeat_their_heading(tmp_path):
    heading = "\ufefftimestamp,input_length,hash_ids\n"
    (path := tmp_path / "t.csv").write_text(f"{heading}2,1,[2]\n{heading}1,1,[1]\n")
    assert first_blocks(read_trace(path)) == [1, 2]


def test_equal_times_keep_the_files_order(tmp_path):
    records = [{"timestamp": 9 - 9 * (n % 2), "hash_ids": [n]} for n in range(6)]
    assert first_blocks(read_trace(written(tmp_path / "t", records))) == [1, 3, 5, 0, 2, 4]


def test_a_line_without_a_time_stays_behind_its_predecessor(tmp_path):
    records = [{"timestamp": 9, "hash_ids": [1]}, {"hash_ids": [2]}]
    path = written(tmp_path / "t", [*records, {"timestamp": 3, "hash_ids": [0]}])
    assert first_blocks(read_trace(path, blocks_suffice=True)) == [0, 1, 2]


def test_a_turn_without_a_time_stays_behind_its_sessions_last_turn(tmp_path):
    turns = [{"hash_ids": [0]}, {"hash_ids": [0, 1], "delay": 5}, {"hash_ids": [0, 1, 2]}]
    path = written(tmp_path / "t", [each | {"session_id": "a"} for each in turns])
    assert [len(each.block_ids) for each in read_trace(path)] == [1, 2, 3]


def test_a_shortened_replay_takes_the_earliest_requests(tmp_path):
    path = written(tmp_path / "t", [{"timestamp": n, "hash_ids": [n]} for n in (2, 4, 1, 3)])
    assert first_blocks(Workload(path, 2, 0).requests()) == [1, 2]


def falling(count):
    blocks = tuple(range(1000))
    return (Request(count - n, 1, 1, blocks) for n in range(count))


@pytest.mark.slow
def test_sorting_keeps_no_trace_in_memory():
    def resident_bytes():
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()

    before = resident_bytes()
    requests = in_time_order(falling(20_000), "160 MB")
    assert next(requests).timestamp_ms == 1
    assert resident_bytes() - before < 64 << 20
    assert [each.timestamp_ms for each in requests] == list(range(2, 20_001))


def test_an_endless_trace_is_refused(monkeypatch):
    monkeypatch.setattr(limits, "MAX_SORTED_TRACE_BYTES", 1 << 20)
    with pytest.raises(TraceFormatError, match=r"endless: cannot be sorted .* shorten the trace"):
        next(in_time_order(falling(1 << 60), "endless"))
