"""The rows of ``make bench ARGS=ssd`` for the STOREs and the space of a full tier."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import mean

import numpy as np

from kvlane_tools.bench.report import Better, FailedBench, Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress, alternate
from kvlane_tools.bench.workload import MIB
from tests.studies.full_tier.agent import TierShape
from tests.studies.full_tier.flood import FloodRound, StoreFlood

COMMANDS = {
    "64KiB": (64 << 10,) * 16,
    "2MiB": (2 * MIB,) * 4,
    "mixed": (16 << 10, 64 << 10, 100_000, 320 << 10) * 4 + (2 * MIB,),
}
"""The lengths of one STORE's blocks."""
_GOAL_RATE = Goal(0.85)
_GOAL_WAIT = Goal(1.5, Better.LOWER)
_GOAL_READABLE = Goal(0.9)
_FRESH = "a fresh tier"
_FULL = "a full tier"


def against_fresh(
    label: str, flood: StoreFlood, shape: TierShape, rounds: int, progress: Progress
) -> Report:
    """Compare a tier that ``flood`` has turned over with a new agent in each round."""

    def fresh_round() -> FloodRound:
        with shape.started() as agent:
            return StoreFlood(agent.control, shape, COMMANDS[label]).fresh_round()

    report = Report()
    sides = {_FULL: flood.round, _FRESH: fresh_round}
    found = alternate(rounds, sides, progress, report, warm_up=False)
    for name, unit, figure, goal in (
        ("store", "GB/s", _rates_gbps, _GOAL_RATE),
        ("store-p99", "ms", _p99_ms, _GOAL_WAIT),
        ("store-longest", "ms", _longest_ms, None),
    ):
        full = figure(found[_FULL])
        fresh = figure(found[_FRESH])
        report.results.append(summarise(f"ssd-{name}-{label}", unit, full, _FRESH, fresh, goal))
    report.extend(readable(label, found[_FULL], shape))
    report.failed += _drops(f"ssd-store-{label}", found[_FULL] + found[_FRESH])
    return report


def full_rounds(label: str, shape: TierShape, rounds: int) -> list[FloodRound]:
    """Turn a new agent's tier over, and measure it."""
    with shape.started() as agent:
        flood = StoreFlood(agent.control, shape, COMMANDS[label])
        flood.turn_over()
        return [flood.round() for _ in range(rounds)]


def readable(label: str, found: Sequence[FloodRound], shape: TierShape) -> Report:
    """Compare the readable bytes with the capacity for data."""
    readable_mib = [mean(each.readable_bytes) / MIB for each in found]
    capacity_mib = [shape.tier_bytes / MIB] * len(found)
    name = f"ssd-readable-{label}"
    goal = None if label == "mixed" else _GOAL_READABLE
    return Report([summarise(name, "MiB", readable_mib, "capacity for data", capacity_mib, goal)])


def by_segment(shape: TierShape, segments_mib: tuple[int, int], rounds: int) -> Report:
    """Compare the longest STORE with short and with long segments."""
    short, long = (
        full_rounds("64KiB", replace(shape, settings=(f"nvme.segment_bytes={mib}MiB",)), rounds)
        for mib in segments_mib
    )
    name = f"ssd-store-longest-{segments_mib[1]}MiB-segments"
    reference = f"segments of {segments_mib[0]} MiB"
    result = summarise(name, "ms", _longest_ms(long), reference, _longest_ms(short), _GOAL_WAIT)
    return Report([result], failed=_drops(name, short + long))


def _rates_gbps(found: Sequence[FloodRound]) -> list[float]:
    return [each.gb_per_s for each in found]


def _p99_ms(found: Sequence[FloodRound]) -> list[float]:
    return [float(np.percentile(each.waits_ms, 99)) for each in found]


def _longest_ms(found: Sequence[FloodRound]) -> list[float]:
    """Return one value for all rounds, since a median would hide a rare stall."""
    return [max(max(each.waits_ms) for each in found)]


def _drops(name: str, found: Sequence[FloodRound]) -> list[FailedBench]:
    dropped = sum(each.dropped_blocks for each in found)
    reason = f"{dropped:,} blocks were dropped instead of written, so the figures are too good"
    return [FailedBench(name, reason)] if dropped else []
