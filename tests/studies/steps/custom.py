"""The study ``custom-steps``: the example's ``score`` on stored blocks, beside a loop and a host.

A row in ``cpu`` is bytes for each processor second of agent and host together. For the others,
Linux limits loopback to 1 GB/s, in a network namespace, which needs root.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from importlib import import_module
from pathlib import Path

import numpy as np

import host_driver
from host_driver.emulated import LaunchedAgent
from kvlane.base.system.processors import thread_times_ns
from kvlane.errors import ConfigError
from kvlane_tools.bench.report import Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress, alternate, rate_gbps
from kvlane_tools.bench.workload import MIB

NAME = "custom-steps"
_EXAMPLE = Path(__file__).parents[3] / "examples" / "custom_step"
_CONTEXT_BYTES, _HEAD_DIM, _CALLS, _BEST_SHARE = 256 * MIB, 128, 4, 16
_BLOCK_BYTES = {"2MiB": 2 * MIB, "64KiB": 64 << 10}
_GOALS = {"score-2MiB-cpu": Goal(0.8), "score-2MiB-1GBps": Goal(5.0)}
_LIMIT = "tbf rate 8gbit burst 2mb limit 16mb"
_OPTIONS = (
    f"--set=store.capacity_bytes={4 * _CONTEXT_BYTES}",
    "--set=offload.steps=kv_steps:score",
    "--set=control.listen=127.0.0.1:0",
    "--ready-json",
    "--exit-on-stdin-eof",
)
Side = Callable[[], float]


class _Context:
    """Stored blocks, and the ways to score them. Each returns the blocks' bytes."""

    def __init__(self, dpu: host_driver.SyncDpu, block_bytes: int) -> None:
        rng, self._dpu = np.random.default_rng(block_bytes), dpu
        self._score = import_module("kv_steps").score
        self._blocks = dpu.alloc(_CONTEXT_BYTES).reshape(-1, block_bytes)
        self._blocks[:] = rng.integers(0, 64, self._blocks.shape, np.uint8)
        self._keys = rng.integers(0, 256, (len(self._blocks), 32), np.uint8)
        self._query = rng.standard_normal(_HEAD_DIM, np.float32)
        assert dpu.store(self._keys, self._blocks).ok.all()

    def loop(self) -> int:
        target, query = np.zeros(4, np.uint8), self._query.view(np.uint8)
        for block in self._blocks:
            self._score.function(block, query, target)
        return _CONTEXT_BYTES

    def apply(self) -> int:
        self._scores = np.zeros((len(self._keys), 1), np.float32)
        step = self._score.step(self._query.tobytes())
        assert self._dpu.apply(step, self._keys, self._scores).ok.all()
        return _CONTEXT_BYTES

    def fetch_the_best(self) -> int:
        self.apply()
        best = self._scores[:, 0].argsort()[-len(self._keys) // _BEST_SHARE :]
        assert self._dpu.retrieve(self._keys[best], [self._blocks[e] for e in best]).ok.all()
        return _CONTEXT_BYTES

    def fetch_all(self) -> int:
        assert self._dpu.retrieve(self._keys, self._blocks).ok.all()
        return self.loop()


def _repeated(work: Callable[[], int]) -> int:
    return sum(work() for _ in range(_CALLS))


def _per_processor_second(work: Callable[[], int], agent_pid: int) -> float:
    def spent_ns() -> int:
        return time.process_time_ns() + sum(thread_times_ns(agent_pid).values())

    before_ns = spent_ns()
    return _repeated(work) / (spent_ns() - before_ns)


def _rate_over_a_slow_link(work: Callable[[], int]) -> float:
    subprocess.run(["tc", "qdisc", "add", "dev", "lo", "root", *_LIMIT.split()], check=True)
    try:
        return rate_gbps(partial(_repeated, work))
    finally:
        subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)


def _sides(dpu: host_driver.SyncDpu, agent_pid: int, block_bytes: int) -> dict[str, Side]:
    context = _Context(dpu, block_bytes)
    return {
        "cpu": partial(_per_processor_second, context.apply, agent_pid),
        "a loop": partial(_per_processor_second, context.loop, agent_pid),
        "1GBps": partial(_rate_over_a_slow_link, context.fetch_the_best),
        "scoring at the host": partial(_rate_over_a_slow_link, context.fetch_all),
    }


def run(rounds: int, progress: Progress) -> Report:
    """Measure both block sizes over TCP."""
    if os.geteuid():
        raise ConfigError(f"{NAME} limits a link, which only root may; run it with sudo")
    os.unshare(os.CLONE_NEWNET)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    sys.path.append(str(_EXAMPLE))
    report, config = Report(), host_driver.DriverConfig(transports="tcp")
    for size, block_bytes in _BLOCK_BYTES.items():
        with closing(LaunchedAgent(_OPTIONS)) as agent:
            agent.wait_ready()
            with host_driver.connect_sync(agent.control, config=config) as dpu:
                values = alternate(rounds, _sides(dpu, agent.pid, block_bytes), progress, report)
        for side, reference in ("cpu", "a loop"), ("1GBps", "scoring at the host"):
            row = f"score-{size}-{side}"
            compared = values[side], reference, values[reference], _GOALS.get(row)
            report.results.append(summarise(row, "GB/s", *compared))
    return report
