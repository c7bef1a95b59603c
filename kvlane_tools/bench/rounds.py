"""Timers, and rounds in which all sides take turns so that a slow period affects them alike."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping, Sequence

from kvlane_tools.bench.peers.interface import PeerFailedError
from kvlane_tools.bench.report import MissingPeer, Report

Measure = Callable[[], float]
"""Runs one turn of a side, and returns a rate or a duration."""

Progress = Callable[[str], None]

Rounds = dict[str, list[float]]
"""Each side's value in each round."""


def alternate[T](
    rounds: int,
    sides: Mapping[str, Callable[[], T]],
    progress: Progress,
    report: Report,
    *,
    warm_up: bool = True,
) -> dict[str, list[T]]:
    """Measure every side once per round, reversing the order every other round.

    The warm-up round is not counted. A peer that fails is removed with all its values and listed in
    ``report``; any other error ends the benchmark.
    """
    values: dict[str, list[T]] = {name: [] for name in sides}
    for done, number in enumerate(range(0 if warm_up else 1, rounds + 1)):
        names = list(values) if done % 2 == 0 else list(values)[::-1]
        progress(f"round {number} of {rounds}: {', '.join(names)}" if number else "warming up")
        for name in names:
            try:
                value = sides[name]()
            except PeerFailedError as error:
                report.miss([MissingPeer(error.name, error.why)])
                del values[name]
            else:
                values[name] += [value] if number else []
    return values


def best(values: Rounds, names: Sequence[str], *, lowest: bool = False) -> str | None:
    """Return the side with the best median among ``names``, or None if none was measured."""
    present = [name for name in names if name in values]
    choose = min if lowest else max
    return choose(present, key=lambda name: statistics.median(values[name]), default=None)


def rate_gbps(work: Callable[[], int]) -> float:
    """Time ``work``, which returns a byte count; return GB/s."""
    return per_second(work) / 1e9


def per_second(work: Callable[[], int]) -> float:
    """Time ``work``, which returns a count; return the count per second."""
    start = time.perf_counter()
    count = work()
    return count / (time.perf_counter() - start)


def median_us(call: Callable[[], object], times: int) -> float:
    """Return the median duration of a call in microseconds."""
    spent_ns = []
    for _ in range(times):
        start = time.perf_counter_ns()
        call()
        spent_ns.append(time.perf_counter_ns() - start)
    return statistics.median(spent_ns) / 1000


def cpu_seconds_per_gb(work: Callable[[], int]) -> float:
    """Run ``work``, which returns a byte count; return this process's CPU seconds per GB."""
    start = time.process_time()
    nbytes = work()
    return (time.process_time() - start) / (nbytes / 1e9)
