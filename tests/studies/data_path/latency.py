"""``latency``: one Retrieve of 4 KiB at a time, against a Redis GET over a Unix socket.

The three cases are: both ends spin, the agent sleeps, and both ends sleep. The last is compared
with a bare echo, which is the cost of two wake-ups in Linux. One more row compares a MATCH of 128
keys with one EXISTS.
"""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from types import MappingProxyType

import numpy as np

import host_driver
from kvlane_tools.bench.peers.interface import turn
from kvlane_tools.bench.report import Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Measure, Progress, alternate, median_us
from kvlane_tools.bench.workload import (
    UDP,
    bench_keys,
    driver_config,
    emulated_target,
    require_moved,
)
from tests.studies.data_path.lookup import against_best, require_all
from tests.studies.data_path.transfer import OURS
from tests.studies.peers.nixl import NixlPath
from tests.studies.peers.redis import REDIS, RedisStore
from tests.studies.peers.registry import PeerLoad, start, start_nixl

NAME = "latency"
MICROSECONDS = "us"
BLOCK_BYTES = 4096
STORED = 128
_MATCH, _EXISTS, _ECHO = "match", "one EXISTS at redis", "echo of one byte between two processes"
CALLS = 2000


@dataclass(frozen=True, slots=True)
class Waiting:
    """The time that each end spins before it sleeps, and the goal for that case."""

    agent_spin_us: int
    host_spin_us: int
    goal: Goal | None


WAYS: Mapping[str, Waiting] = MappingProxyType(
    {
        # 1 ms outlasts any call, but ends soon after another side's turn begins.
        "spinning": Waiting(1000, 1000, Goal(0.5, Better.LOWER)),
        "agent-sleeping": Waiting(0, 1000, None),
        "sleeping": Waiting(0, 0, Goal(1.5, Better.LOWER)),
    }
)


def _our_sides(link: str, waiting: Waiting, calls: int, undo: ExitStack) -> tuple[Measure, Measure]:
    """Return the sides that time a Retrieve of one block, and a MATCH of all blocks."""
    target = emulated_target(link, 2 * STORED, BLOCK_BYTES, waiting.agent_spin_us)
    config = replace(driver_config(link, 1), spin_us=waiting.host_spin_us)
    dpu = undo.enter_context(host_driver.connect_sync(target, config=config))
    rows = dpu.alloc(BLOCK_BYTES).reshape(1, BLOCK_BYTES)
    rows[:] = 1
    for number in range(STORED):
        require_moved(dpu.store(bench_keys(number, 1), rows).statuses)
    key, chain = bench_keys(0, 1), bench_keys(0, STORED)

    def retrieve() -> None:
        if (statuses := dpu.retrieve(key, rows).statuses)[0]:
            require_moved(statuses)

    return (
        lambda: median_us(retrieve, calls),
        lambda: median_us(lambda: require_all(dpu.match(chain), STORED), calls),
    )


def _echo_side(calls: int, undo: ExitStack) -> Measure:
    """Return the side that sends a byte to ``cat`` and sleeps until it is back."""
    here, there = socket.socketpair()
    with there:
        undo.enter_context(subprocess.Popen(["cat"], stdin=there.fileno(), stdout=there.fileno()))
    undo.enter_context(here)
    return lambda: median_us(lambda: here.recv(here.send(b"1")), calls)


def _exists_us(redis: RedisStore, calls: int) -> float:
    key = bytes(bench_keys(0, 1)[0])
    redis.put([key], np.ones((1, BLOCK_BYTES), np.uint8))
    return median_us(lambda: require_all(redis.client.exist([key])[0], 1), calls)


def _redis_us(redis: RedisStore, calls: int) -> float:
    """Store one block, then return the median time of a GET."""
    row, key = np.ones(BLOCK_BYTES, np.uint8), bytes(bench_keys(0, 1)[0])
    redis.put([key], row[None])
    return median_us(lambda: redis.client.retrieve_stored(key, row), calls)


def run(rounds: int, progress: Progress, link: str, calls: int = CALLS) -> Report:
    """Run the benchmark."""
    report = Report()
    with ExitStack() as undo:
        ours = {way: _our_sides(link, waiting, calls, undo) for way, waiting in WAYS.items()}
        sides = {way: retrieve for way, (retrieve, _) in ours.items()}
        sides |= {_MATCH: ours["spinning"][1], _ECHO: _echo_side(calls, undo)}
        redis = start(REDIS, RedisStore, undo, report)
        if redis is not None:
            sides[REDIS] = turn(redis, lambda: _redis_us(redis, calls))
            sides[_EXISTS] = turn(redis, lambda: _exists_us(redis, calls))
        path = NixlPath.TCP if link == UDP else NixlPath.SHARED_MEMORY
        nixl = start_nixl(path, PeerLoad(BLOCK_BYTES, 1), 1, undo, report)
        if nixl is not None:
            sides[nixl.name] = turn(nixl, lambda: nixl.read_latency_us(calls))
        values = alternate(rounds, sides, progress, report)
    for way, waiting in WAYS.items():
        name = f"{NAME}-{link}-{way}"
        if waiting.goal is not None:
            taken = {**values, OURS: values[way]}
            report.results += against_best(name, MICROSECONDS, taken, [REDIS], waiting.goal)
        elif REDIS in values:
            mine, theirs = values[way], values[REDIS]
            report.results.append(summarise(name, MICROSECONDS, mine, REDIS, theirs))
        if path.value in values:
            others = values[path.value]
            report.results.append(summarise(name, MICROSECONDS, values[way], path.value, others))
    for side, other, goal in (
        ("sleeping", _ECHO, None),
        (_MATCH, _EXISTS, Goal(0.7, Better.LOWER)),
    ):
        if other in values:
            name = f"{NAME}-{link}-{side}"
            report.results.append(
                summarise(name, MICROSECONDS, values[side], other, values[other], goal)
            )
    return report
