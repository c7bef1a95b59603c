"""``kvlane replay`` against an agent with an nvme tier: demoted blocks come back intact."""

from __future__ import annotations

import json
import re
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from kvlane_tools.replay.chat import chat_requests
from tests.support.html_page import PageReader
from tests.support.repository import ROOT, run_python

pytestmark = pytest.mark.slow

BLOCK_BYTES = 512
REQUESTS = 80
REQUESTS_UNDER_PRESSURE = 200
TOLERANCE = 0.02
"""Tolerance of a hit rate: a promotion may evict blocks that have no copy below."""


def said_by_replay(*options: str) -> dict[str, Any]:
    command = [
        "-m",
        "kvlane_tools.command_line.main",
        "replay",
        f"--block-bytes={BLOCK_BYTES}",
        "--json",
    ]
    done = run_python([*command, *options], cwd=ROOT)
    assert done.returncode == 0, done.stderr
    said: dict[str, Any] = json.loads(done.stdout)
    return said


def replayed(*options: str, requests: int = REQUESTS) -> dict[str, Any]:
    said = said_by_replay(f"--requests={requests}", "--concurrency=1", *options)
    assert said["mode"] == "real"
    assert said["verification_errors"] == 0
    return said


def test_blocks_go_through_three_tiers_and_back(tmp_path: Path) -> None:
    tiers = ["--tier=hbm=32KiB", "--tier=dram=64KiB", f"--tier=nvme=16MiB:{tmp_path}"]
    counters = replayed(*tiers)["tier_counters"]
    assert counters["memory_demoted"] > counters["nvme_demoted"] > 0
    # A guess brings a block up by one tier, so neither count is the larger one for sure.
    assert counters["memory_promoted"] > 0
    assert counters["nvme_promoted"] > 0


def test_blocks_come_back_from_files_and_the_report_says_so(tmp_path: Path) -> None:
    folder, report = tmp_path / "tier", tmp_path / "report.html"
    folder.mkdir()
    tiers = ["--tier=dram=64KiB", f"--tier=nvme=16MiB:{folder}", "--policy=reuse"]
    said = replayed(f"--report={report}", *tiers)
    assert said["blocks_stored"] > 64 * 1024 // BLOCK_BYTES
    assert said["tier_counters"]["nvme_demoted"] > 0
    assert said["tier_counters"]["nvme_promoted"] > 0
    is_told = any("nvme_dropped" in remark for remark in said["remarks"])
    assert is_told == (said["tier_counters"]["nvme_dropped"] > 0)
    assert 0 < said["tokens"]["saved"] < said["tokens"]["asked"]
    assert sum(said["windows"]["blocks_asked"]) == said["blocks_asked"]
    assert sum(said["windows"]["blocks_hit"]) == said["blocks_hit"]
    hits = {tier: sum(counts) for tier, counts in said["tiers"]["groups"]["hits"].items()}
    assert sum(hits.values()) == said["blocks_hit"]
    assert hits["nvme"] > 0
    assert sum(said["tiers"]["blocks_asked"]) == said["blocks_asked"]
    assert said["tier_blocks"] == {"dram": 128, "nvme": 32768}
    reader = PageReader(report.read_text())
    assert "Hits per tier over time" in reader.headings
    assert reader.fetched == []
    assert "nvme_promoted" in reader.text
    assert {"memory", "SSD", "promoted for all hosts"} <= set(reader.texts)
    assert re.findall(r"\d [kMGT]B\b|\bdram\b", reader.text.partition("This run")[0]) == []
    assert said["tier_counters"]["nvme_device_bytes"] == 16 << 20


def chat_trace(path: Path) -> Path:
    """The synthetic chat as a file, since a replay in virtual time wants one."""
    lines = [
        json.dumps(
            {
                "timestamp": request.timestamp_ms,
                "input_length": request.input_tokens,
                "output_length": 1,
                "hash_ids": request.block_ids,
            }
        )
        for request in islice(chat_requests(1), REQUESTS_UNDER_PRESSURE)
    ]
    path.write_text("\n".join(lines))
    return path


def test_small_memory_above_large_files_finds_what_virtual_time_says(tmp_path: Path) -> None:
    """Requests store more than is free in hbm, and most of it must pass three tiers."""
    trace = str(chat_trace(tmp_path / "trace.jsonl"))
    tiers = ["--tier=hbm=128KiB", "--tier=dram=256KiB", "--tier=nvme=64MiB"]
    options = "--virtual", "--policies=lru", "--scales=1", "--save-answers=never"
    virtual = said_by_replay(trace, *options, *tiers)
    real = replayed(trace, *tiers, requests=REQUESTS_UNDER_PRESSURE)
    assert virtual["hit_rate"] > 10 * TOLERANCE
    assert abs(real["hit_rate"] - virtual["hit_rate"]) < TOLERANCE
    assert real["blocks_refused"] == 0
