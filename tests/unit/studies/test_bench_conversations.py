"""The benchmark of conversations runs at a small size, and its counts are right."""

import json

import pytest

from kvlane.errors import TraceFormatError
from kvlane_tools.bench import agent_sessions
from kvlane_tools.bench.workload import MIB
from tests.studies.features import conversations


@pytest.mark.slow
def test_all_rows_are_measured(tmp_path):
    turns = [
        {"t": t, "in": 900 * t, "hash_ids": list(range(14 * t)), "stop": "tool_use"} for t in (1, 2)
    ]
    (trace := tmp_path / "sessions.jsonl").write_text(json.dumps({"requests": turns}) + "\n\n")
    sizes = conversations.Sizes(3000, 8 * MIB, 5, 100, 2 * MIB, 0.05, (MIB,))
    results = conversations.run(1, lambda _: None, trace, sizes).results
    found = {each.name.removeprefix("conversations-"): each for each in results}
    assert all(found[name].met for name in ("sent", "held", "collected"))
    assert found["hints-1024KiB-saved"].value == pytest.approx(100 * 768 / (768 + 1792), rel=1e-3)


def test_turn_lengths_add_up():
    assert (
        sum(agent_sessions.turn_lengths(agent_sessions.synthetic_sessions(2), 100_000)) == 100_000
    )


@pytest.mark.parametrize("text", ["", "[1]", '{"requests": [{"t": 1}]}', '{"requests": 5}', "\x00"])
def test_a_file_without_sessions_is_refused(tmp_path, text):
    (trace := tmp_path / "sessions.jsonl").write_text(text)
    with pytest.raises(TraceFormatError):
        agent_sessions.read_sessions(trace)
