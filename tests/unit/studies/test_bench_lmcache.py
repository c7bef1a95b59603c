"""Parsing the output of LMCache's benchmark, and rejecting failed runs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kvlane_tools.bench.peers.interface import PeerFailedError
from tests.studies.peers.lmcache import L2Rates, L2Size, bench_l2

SIZE = L2Size(object_kib=4, keys=2, in_flight=1, rounds=3)


def program(folder: Path, *, stored: int = 6, verdict: str = "All 2 keys data verified OK.") -> str:
    """Prints what LMCache prints, between lines for people."""
    sections = {
        "config": {"num_keys": 2},
        "op_0": {"operation": "Store", "total_success": stored, "throughput_avg_mbps": 10.5},
        "op_1": {"operation": "Lookup", "total_success": 0, "ops_per_sec_avg": 99.0},
        "op_2": {"operation": "Load", "total_success": 6, "throughput_avg_mbps": 20.0},
    }
    report = json.dumps({"title": "a title", "metrics": sections}, indent=2)
    script = folder / "lmcache"
    script.write_text(f"#!/bin/sh\ncat <<'END'\n[Verify] {verdict}\n\n{report}\nDone.\nEND\n")
    script.chmod(0o755)
    return str(script)


def test_rates_are_read(tmp_path: Path) -> None:
    rates = bench_l2(program(tmp_path), "fs", {}, SIZE)
    assert rates == L2Rates(store=10.5, lookup=99.0, load=20.0)


def test_a_run_that_lost_objects_does_not_count(tmp_path: Path) -> None:
    with pytest.raises(PeerFailedError, match="Store: 5 of 6"):
        bench_l2(program(tmp_path, stored=5), "fs", {}, SIZE)


def test_a_run_with_wrong_bytes_does_not_count(tmp_path: Path) -> None:
    with pytest.raises(PeerFailedError, match="mismatches"):
        bench_l2(program(tmp_path, verdict="1/2 keys have data mismatches!"), "fs", {}, SIZE)
