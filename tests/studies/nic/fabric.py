"""``fabric``: the simulator beside ns-3 and closed forms, its speed, and KV traffic in it.

The figures of ns-3 are from its fork High-Precision-Congestion-Control at 9f4be2a, with the
parameters of the ready scenarios. docs/internals/fabric.md has the differences.
"""

from __future__ import annotations

import multiprocessing
import statistics
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

from kvlane.transport.verbs.enums import Mtu
from kvlane_tools.bench.report import BenchResult, Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.fabric.playing import FabricRun
from kvlane_tools.fabric.scenario import read_scenario
from tests.studies.nic import engine

NAME = "fabric"
TUNED: dict[str, object] = {"nic.dcqcn": "tuned"}
FABRICS: dict[str, dict[str, object]] = {"lossy": {"switch.pfc": []}, "pfc": {}, "pfc-dcqcn": TUNED}
_INCASTS = {8: (2.12, 12.28), 32: (3.10, 46.77)}
"""By senders: ns-3's peak queue with PFC in MB, and its time with tuned DCQCN in ms."""
_FAT_TREE = {"pfc": (0.68, 1.03), "pfc-dcqcn": (1.10, 1.69)}
"""ns-3's mean and longest flow in ms."""
_SENDER_MS = 4096 * 4178 * 8 / 100e6
_LARGE: dict[str, object] = {
    "topology.leaf_spine": {"leaves": 32, "spines": 32, "hosts_per_leaf": 32}
}
_LARGE |= {
    "switch.buffer_bytes": "8MiB",
    "traffic": [{"permutation": {"shift": 512, "flow_bytes": "4MiB"}}],
}


def _runs(name: str, changes: dict[str, object], seeds: int) -> list[FabricRun]:
    return [FabricRun(read_scenario(name, changes | {"seed": seed})) for seed in range(seeds)]


def _figures(name: str, changes: dict[str, object], seeds: int) -> dict[str, list[float]]:
    found = [run.figures() for run in _runs(name, changes, seeds)]
    return {key: [each[key] for each in found] for key in found[0]}


def _beside(
    name: str, unit: str, values: list[float], peer: str, value: float, goal: Goal | None = None
) -> BenchResult:
    return summarise(name, unit, values, peer, [value] * len(values), goal)


def _near(
    name: str, unit: str, values: list[float], peer: str, value: float, part: float
) -> BenchResult:
    """The goal is the bound on the side where the median lies."""
    is_above = statistics.median(values) >= value
    goal = Goal(1 + part, Better.LOWER) if is_above else Goal(1 - part)
    return _beside(name, unit, values, peer, value, goal)


def _count(name: str, values: list[float], *, is_wanted: bool) -> BenchResult:
    """The worst seed counts."""
    if is_wanted:
        return _beside(name, "least", [min(values)], "one", 1, Goal(1))
    return _beside(name, "most", [max(values)], "one", 1, Goal(0, Better.LOWER))


def _incasts(seeds: int) -> Iterator[BenchResult]:
    for senders, (peak_mb, tuned_ms) in _INCASTS.items():
        size, name = {"topology.single.hosts": senders + 1}, f"{senders}:1"
        pfc, tuned = (_figures("incast", {**size, **more}, seeds) for more in ({}, TUNED))
        yield _count(f"{name}-drops", pfc["drops"] + tuned["drops"], is_wanted=False)
        yield _near(f"{name}-pfc", "ms", pfc["end_ms"], "closed form", senders * _SENDER_MS, 0.01)
        peaks = [each / 1e6 for each in pfc["peak_queue_bytes"]]
        yield _near(f"{name}-pfc-peak-queue", "MB", peaks, "ns-3", peak_mb, 0.05)
        yield _near(f"{name}-dcqcn", "ms", tuned["end_ms"], "ns-3", tuned_ms, 0.05)
        settled = [each / 1e6 for each in tuned["settled_queue_bytes"]]
        yield _beside(f"{name}-dcqcn-queue", "MB", settled, "limit", 0.3, Goal(1, Better.LOWER))
        yield _beside(f"{name}-dcqcn-jain", "index", tuned["jain_index"], "equal", 1, Goal(0.99))


def _faults(seeds: int) -> Iterator[BenchResult]:
    pfc, tuned = (
        [float(run.flow_times_ms()[-1]) for run in _runs("victim", more, seeds)]
        for more in ({}, TUNED)
    )
    yield _beside("victim-pfc", "ms", pfc, "ns-3", 7.78)
    yield _beside("victim-pfc-slowed", "ms", pfc, "fair share", 1.57, Goal(2))
    yield _beside("victim-dcqcn", "ms", tuned, "limit", 3.2, Goal(1, Better.LOWER))
    yield _count(
        "short-headroom-drops", _figures("short-headroom", {}, seeds)["drops"], is_wanted=True
    )
    rings = _runs("ring", {}, seeds)
    ended = [float(bool(run.cycle) and run.is_done.all()) for run in rings]
    yield _count("ring-deadlock-ended", ended, is_wanted=True)


def _fat_tree(seeds: int) -> Iterator[BenchResult]:
    for fabric, references in _FAT_TREE.items():
        found = _figures("fat-tree", FABRICS[fabric], seeds)
        for figure, value in zip(("mean", "longest"), references, strict=True):
            name, values = f"fat-tree-{fabric}-{figure}", found[f"flow_{figure}_ms"]
            yield _near(name, "ms", values, "ns-3", value, 0.15)


def _speed(changes: dict[str, object]) -> tuple[float, float]:
    """Return data packets a processor second while time runs, and this process's peak in GiB."""
    (run,) = _runs("leaf-spine", changes, 1)
    peak_kib = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
    return int(run.flows.length.sum()) / 4096 / run.processor_s, peak_kib / (1 << 20)


def _speeds(rounds: int) -> Iterator[BenchResult]:
    rows = []
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as alone:
        for _ in range(rounds):
            large, peak_gib = alone.submit(_speed, _LARGE).result()
            rates = engine.packets_per_second(Mtu.MTU_4096), _speed({})[0], large
            rows.append((*(rate / 1e3 for rate in rates), peak_gib))
    bare, small, wide, peaks = map(list, zip(*rows, strict=True))
    yield summarise("256-hosts", "kpackets/s", small, "engine alone", bare, Goal(0.35))
    yield summarise("1024-hosts", "kpackets/s", wide, "256 hosts", small, Goal(0.5))
    yield _beside("1024-hosts-memory", "GiB", peaks, "limit", 4, Goal(1, Better.LOWER))


def retrieve_p99_ms(fabric: str, trace: Path | None, **traffic: object) -> float:
    """Return the p99 of a RETRIEVE between 64 hosts and 8 agents."""
    changes = FABRICS[fabric] | {"traffic": [{"kv_cache": {"agents": 8, **traffic}}]}
    return FabricRun(read_scenario("kv-cache", changes, trace)).figures()["retrieve_p99_ms"]


def _kv_cache(trace: Path | None) -> Iterator[BenchResult]:
    p99 = {fabric: retrieve_p99_ms(fabric, trace) for fabric in FABRICS}
    for fabric in list(FABRICS)[1:]:
        yield _beside(f"retrieve-p99-{fabric}", "ms", [p99[fabric]], "lossy", p99["lossy"])


def run(rounds: int, progress: Progress, trace: Path | None = None) -> Report:
    """Run the benchmark. A round is one seed, or twenty for the fat tree, whose hashes matter."""
    parts = {
        "incasts": _incasts(rounds),
        "faults": _faults(rounds),
        "fat tree": _fat_tree(20 * rounds),
        "speed": _speeds(rounds),
        "KV traffic": _kv_cache(trace),
    }
    report = Report()
    for name, results in parts.items():
        progress(name)
        report.results += [replace(each, name=f"{NAME}-{each.name}") for each in results]
    return report
