"""``kvlane replay --tier`` on a machine that lacks the memory or the disk."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner, Result

from dpu_agent.base.tier_sizes import parse_tiers
from kvlane_tools.command_line import replay_tiers
from kvlane_tools.command_line.main import main
from kvlane_tools.command_line.replay_tiers import lacking_room

MIB = 1 << 20
TRACE = '{"timestamp": 0, "input_length": 900, "output_length": 1, "hash_ids": [0, 1]}\n' * 3
TIERS = ["--tier=hbm=1MiB", "--tier=dram=8MiB", "--block-bytes=65536", "--policy=mq"]


@pytest.fixture(autouse=True)
def small_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay_tiers, "available_memory_bytes", lambda: 8 * MIB)


@pytest.fixture
def trace(tmp_path: Path) -> Path:
    path = tmp_path / "trace.jsonl"
    path.write_text(TRACE)
    return path


def run(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["replay", *arguments])


@pytest.mark.slow
def test_what_does_not_fit_is_replayed_in_virtual_time(trace: Path, tmp_path: Path) -> None:
    report = tmp_path / "report.html"
    result = run(str(trace), *TIERS, "--requests=2", "--json", f"--report={report}")
    assert result.exit_code == 0, result.output
    assert "9.0 MiB of memory, where 8.0 MiB are free: replaying in virtual time" in result.stderr
    said = json.loads(result.stdout)
    assert (said["mode"], said["trace"]["requests"]) == ("virtual", 2)
    assert [tier["capacity_blocks"] for tier in said["tiers"]] == [16, 128]
    assert [tier["policy"] for tier in said["tiers"]] == ["lru", "mq"]
    assert "Replay in virtual time" in report.read_text()


def test_without_a_trace_there_is_nothing_to_replay_in_virtual_time() -> None:
    result = run(*TIERS)
    assert result.exit_code == 2
    assert "choose less, or give a trace" in result.output


def test_an_agent_is_tried_all_the_same_if_told_so(
    trace: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tried = []

    def start(job: object) -> None:
        tried.append(job)
        raise KeyboardInterrupt

    monkeypatch.setattr("kvlane_tools.command_line.replay.run_with_progress", start)
    run(str(trace), *TIERS, "--real")
    assert len(tried) == 1


def test_files_need_room_on_their_disk(tmp_path: Path) -> None:
    assert lacking_room(parse_tiers(["dram=8MiB", f"nvme=1MiB:{tmp_path}"])) == ""
    lack = lacking_room(parse_tiers(["dram=8MiB", f"nvme=4000000TiB:{tmp_path}"]))
    assert f"of files in {tmp_path}" in lack


def test_files_of_an_earlier_agent_are_room_for_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = SimpleNamespace(free=0)
    monkeypatch.setattr("shutil.disk_usage", lambda _folder: full)
    tiers = parse_tiers(["dram=8MiB", f"nvme=1MiB:{tmp_path}"])
    assert lacking_room(tiers) != ""
    (tmp_path / "segment-000000").write_bytes(bytes(MIB))
    assert lacking_room(tiers) == ""
