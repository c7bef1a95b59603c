"""The rows of the benchmarks of small calls, and the processor that results name."""

from __future__ import annotations

import json
import platform
from pathlib import Path

import pytest

from kvlane_tools.bench.report import Form, Goal, Report, processor, show, summarise
from tests.studies.data_path import latency, transfer
from tests.studies.data_path.moves import MoveGoals, transfer_rows
from tests.studies.peers.redis import REDIS


@pytest.mark.parametrize("form", Form)
def test_every_form_names_the_processor(form: Form, capsys: pytest.CaptureFixture[str]) -> None:
    show(Report([summarise("x", "us", [1.0], "peer", [1.0])]), form)
    text = capsys.readouterr().out
    if form is Form.JSON:
        assert json.loads(text)["processor"] == processor()
    else:
        assert text.endswith(f"\n\nProcessor: {processor()}\n")


@pytest.mark.parametrize(
    ("cpuinfo", "name"),
    [("model\t: 1\nmodel name\t: Abacus 9\n", "Abacus 9"), ("CPU part\t: 1\n", platform.machine())],
)
def test_the_name_is_the_model_or_the_architecture(
    cpuinfo: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvlane_tools.bench.report.usable_processors", lambda: 3)
    monkeypatch.setattr(Path, "read_text", lambda _, **_options: cpuinfo)
    assert processor().startswith(f"3 x {name} (")


def test_concurrent_calls_have_a_goal_and_an_absent_store_has_no_row() -> None:
    values = {transfer.OURS: [9.0], transfer.OURS_CONCURRENT: [7.0], "memcpy": [10.0]}
    goals = MoveGoals(Goal(0.5), Goal(2), Goal(1), concurrent=Goal(0.8))
    rows = transfer_rows(name="x", values=values, limit="memcpy", stores=[REDIS], goals=goals)
    assert [(row.name, row.met) for row in rows] == [("x", True), ("x-concurrent", False)]


@pytest.mark.slow
def test_latency_has_rows_for_the_echo_and_for_match(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(latency, "start_nixl", lambda *_: None)
    report = latency.run(1, lambda _: None, "pcie", calls=3)
    rows = {(row.name, row.reference) for row in report.results}
    assert ("latency-pcie-sleeping", "echo of one byte between two processes") in rows
    assert (("latency-pcie-match", "one EXISTS at redis") in rows) == (REDIS not in report.missing)
