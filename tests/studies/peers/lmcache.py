"""Runs LMCache's second-level benchmark, ``lmcache bench l2``, with any adapter.

The program needs an environment that also has kvlane. It moves and verifies the objects itself, and
times each round from the first submission to the last result.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass

from kvlane_tools.bench.peers.interface import PeerFailedError
from kvlane_tools.bench.peers.processes import dying_with_us, find_program

_VERIFIED = "data verified OK"
_TIMEOUT_S = 600
_LAST_WORDS = 600
_QUIET = {"LMCACHE_TRACK_USAGE": "false", "LMCACHE_DISABLE_BANNER": "1"}


@dataclass(frozen=True, slots=True)
class L2Size:
    """The size of the workload."""

    object_kib: int
    keys: int = 16
    """Keys per task."""
    in_flight: int = 4
    """Concurrent tasks."""
    rounds: int = 5
    warmup_rounds: int = 2


@dataclass(frozen=True, slots=True)
class L2Rates:
    """The rates of one run, each the mean of its rounds."""

    store: float
    """MiB per second, like ``load``."""
    lookup: float
    """Keys a second."""
    load: float


def find_lmcache() -> str:
    """Return the program's path, or raise ``PeerUnavailableError``."""
    return find_program("lmcache", "pip install lmcache kvlane, and add its folder to PATH")


def bench_l2(program: str, name: str, adapter: Mapping[str, object], size: L2Size) -> L2Rates:
    """Run once; raise ``PeerFailedError`` under ``name`` unless every object was verified."""
    arguments = {
        "--l2-adapter": json.dumps(adapter),
        "--num-keys": size.keys,
        "--in-flight": size.in_flight,
        "--data-size-kb": size.object_kib,
        "--rounds": size.rounds,
        "--warmup-rounds": size.warmup_rounds,
        "--format": "json",
    }
    settings = [f"{key}={value}" for key, value in _QUIET.items()]
    command = ["env", *settings, program, "bench", "l2", "--no-skip-verify"]
    command += [str(part) for pair in arguments.items() for part in pair]
    try:
        ended = subprocess.run(
            dying_with_us(command), capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise PeerFailedError(name, f"did not end in {_TIMEOUT_S} s") from error
    if ended.returncode or _VERIFIED not in ended.stdout:
        words = " ".join((ended.stdout + ended.stderr)[-_LAST_WORDS:].split())
        raise PeerFailedError(name, f"lmcache bench l2 failed; last output: {words}")
    return _rates(name, ended.stdout, size)


def _rates(name: str, output: str, size: L2Size) -> L2Rates:
    """Parse the JSON report, which is surrounded by other output."""
    report, _ = json.JSONDecoder().raw_decode(output, output.index("\n{\n") + 1)
    sections = {
        part["operation"]: part for part in report["metrics"].values() if "operation" in part
    }
    wanted = size.keys * size.in_flight * size.rounds
    for operation in ("Store", "Load"):
        moved = sections[operation]["total_success"]
        if moved != wanted:
            raise PeerFailedError(name, f"{operation}: {moved} of {wanted} objects")
    return L2Rates(
        store=float(sections["Store"]["throughput_avg_mbps"]),
        lookup=float(sections["Lookup"]["ops_per_sec_avg"]),
        load=float(sections["Load"]["throughput_avg_mbps"]),
    )
