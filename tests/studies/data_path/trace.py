"""``trace``: a trace's requests, one at a time and from ordinary buffers, against other stores."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Any

import numpy as np

import host_driver
from kvlane.errors import ConfigError, KvlaneError
from kvlane.limits import DEFAULT_QUEUE_DEPTH
from kvlane.trace import read_trace
from kvlane_tools.bench.peers.interface import turn
from kvlane_tools.bench.report import BenchResult, Better, Goal, Report, summarise, unrivalled
from kvlane_tools.bench.rounds import Progress, alternate, median_us
from kvlane_tools.bench.workload import LINKS, PCIE, UDP, bench_keys, driver_config, emulated_target
from kvlane_tools.replay.chat import chat_requests
from tests.studies.peers.children.driver_child import DriverRequests
from tests.studies.peers.children.workloads import serve
from tests.studies.peers.redis import VALKEY
from tests.studies.peers.registry import start
from tests.studies.peers.requests import MooncakeRequests, ValkeyRequests

NAME = "trace"
REQUESTS = 600
BLOCK_BYTES = (16 << 10, 64 << 10)
GOALS = {PCIE: Goal(1.5), UDP: Goal(1.5)}
MOST_BLOCKS = 1 << 15
"""The most different blocks of the requests; four stores hold them at once."""
_LEAST_BLOCKS = 2048
"""In a smaller store, the peers' own overhead would cost them hits."""
_SPARE = 1.2
"""A store's capacity over a round's blocks. Each round has new keys, so a full store evicts the
last round's, and hit rates are equal whatever the policy."""
_CALL_BUFFERS, _CALLS, _CALL_GOAL = 24, 300, Goal(2.5, Better.LOWER)

Side = Callable[[], tuple[float, int]]
"""Serves one round, and returns the seconds and the blocks hit."""


def first_chains(trace: Path | None, requests: int) -> list[list[int]]:
    """Return the blocks of each of the first requests of a trace, or of synthetic chats."""
    first = islice(read_trace(trace) if trace else chat_requests(1), requests)
    chains = [list(request.block_ids) for request in first if request.block_ids]
    blocks = len({block for chain in chains for block in chain})
    if not 0 < blocks <= MOST_BLOCKS:
        raise ConfigError(
            f"the first {requests} requests have {blocks} different blocks; pass a trace with "
            f"1 to {MOST_BLOCKS}"
        )
    return chains


def room_blocks(chains: list[list[int]]) -> int:
    """Return the capacity of a store for these requests."""
    blocks = len({block for chain in chains for block in chain})
    return max(int(blocks * _SPARE), 3 * max(map(len, chains)), _LEAST_BLOCKS)


def run(
    rounds: int,
    progress: Progress,
    trace: Path | None = None,
    requests: int = REQUESTS,
    sizes_bytes: Sequence[int] = BLOCK_BYTES,
) -> Report:
    """Measure the first requests of ``trace``, or else synthetic chat requests."""
    report = Report()
    chains = first_chains(trace, requests)
    capacity_blocks = room_blocks(chains)
    for block_bytes in sizes_bytes:
        with ExitStack() as undo:
            sides = _sides(chains, capacity_blocks, block_bytes, undo, report)
            for side in sides.values():
                side()  # with the round that warms up, this fills the store
            served = alternate(rounds, sides, progress, report)
        report.results += _results(served, chains, block_bytes)
    report.results += [row for link in LINKS for row in _one_call(link, rounds, progress)]
    return report


def _sides(
    chains: list[list[int]], capacity_blocks: int, block_bytes: int, undo: ExitStack, report: Report
) -> dict[str, Side]:
    salts, capacity_bytes = count(), capacity_blocks * block_bytes

    def ours(link: str) -> Side:
        target = emulated_target(link, capacity_blocks, block_bytes)
        config = driver_config(link, DEFAULT_QUEUE_DEPTH)
        host = DriverRequests(undo.enter_context(host_driver.connect_sync(target, config=config)))
        return lambda: serve([host], chains, next(salts), block_bytes)

    sides = {link: ours(link) for link in LINKS}
    for kind in (ValkeyRequests, MooncakeRequests):
        if peer := start(kind.name, partial(kind, capacity_bytes), undo, report):
            once = partial(peer.serve, chains, block_bytes=block_bytes)
            sides[kind.name] = turn(peer, partial(lambda call: call(next(salts)), once))
    return sides


def _results(
    served: dict[str, list[tuple[float, int]]], chains: list[list[int]], block_bytes: int
) -> list[BenchResult]:
    asked = sum(map(len, chains))
    rates = {side: [len(chains) / spent_s for spent_s, _ in each] for side, each in served.items()}
    hits = {side: [100 * hit / asked for _, hit in each] for side, each in served.items()}
    results = []
    for side, goal in GOALS.items():
        name = f"{NAME}-{side}-{block_bytes >> 10}k"
        if VALKEY not in rates:
            results.append(unrivalled(name, "requests/s", rates[side], VALKEY, goal))
        for peer in (peer for peer in rates if peer not in GOALS):
            target = goal if peer == VALKEY else None
            results.append(summarise(name, "requests/s", rates[side], peer, rates[peer], target))
            if all(hits[peer]):
                results.append(summarise(f"{name}-hits", "%", hits[side], peer, hits[peer]))
    return results


def _one_call(link: str, rounds: int, progress: Progress) -> list[BenchResult]:
    """Time a call with a list of ordinary buffers, against the rows of registered memory."""
    block_bytes, numbers = BLOCK_BYTES[0], count(_CALL_BUFFERS, _CALL_BUFFERS)
    target = emulated_target(link, 64 * _CALL_BUFFERS, block_bytes)
    with host_driver.connect_sync(target, config=driver_config(link, DEFAULT_QUEUE_DEPTH)) as dpu:
        rows = dpu.alloc(_CALL_BUFFERS * block_bytes).reshape(_CALL_BUFFERS, block_bytes)
        kinds: dict[str, Any] = {"ordinary": [np.ones_like(row) for row in rows], "rows": rows}

        def store_us(blocks: Any) -> float:
            keys = [bench_keys(next(numbers), _CALL_BUFFERS) for _ in range(_CALLS)]
            return median_us(lambda: dpu.store(keys.pop(), blocks), _CALLS)

        def retrieve_us(blocks: Any) -> float:
            dpu.store(keys := bench_keys(next(numbers), _CALL_BUFFERS), rows)
            if not dpu.retrieve(keys, blocks).ok.all():
                raise KvlaneError("the agent has not kept the blocks; run it again")
            return median_us(lambda: dpu.retrieve(keys, blocks), _CALLS)

        results = []
        for call, measure in (("store", store_us), ("retrieve", retrieve_us)):
            sides = {kind: partial(measure, blocks) for kind, blocks in kinds.items()}
            ordinary, registered = alternate(rounds, sides, progress, Report()).values()
            name = f"{NAME}-{call}-{_CALL_BUFFERS}-buffers-{link}"
            results.append(
                summarise(name, "us", ordinary, "registered memory", registered, _CALL_GOAL)
            )
    return results
