"""``lmcache-l2``: our LMCache adapter against the built-in ones, in LMCache's own benchmark."""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial

from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane.errors import KvlaneError
from kvlane_tools.bench.peers.interface import PeerFailedError, PeerUnavailableError
from kvlane_tools.bench.report import BenchResult, Goal, MissingPeer, Report
from kvlane_tools.bench.rounds import Progress, Rounds, alternate
from kvlane_tools.bench.workload import PCIE, emulated_target
from tests.studies.data_path.lookup import against_best
from tests.studies.data_path.transfer import OURS
from tests.studies.peers.lmcache import L2Rates, L2Size, bench_l2, find_lmcache
from tests.studies.peers.redis import REDIS, RedisPort
from tests.studies.peers.registry import start

NAME = "lmcache-l2"
SIZES = (L2Size(object_kib=2048), L2Size(object_kib=256))
FIGURES: Mapping[str, tuple[str, Goal]] = {
    "store": ("MiB/s", Goal(2)),
    "lookup": ("keys/s", Goal(2)),
    "load": ("MiB/s", Goal(1)),
}
"""The unit and goal of each field of ``L2Rates``."""

_AGENT_BYTES = 1 << 30
_AGENT_WORKERS = 2
_MEMORY_FOLDER = "/dev/shm"

Side = Callable[[], L2Rates]


def run(rounds: int, progress: Progress, sizes: Sequence[L2Size] = SIZES) -> Report:
    """Run the benchmark."""
    report = Report()
    try:
        program = find_lmcache()
    except PeerUnavailableError as error:
        report.miss([MissingPeer("lmcache", str(error))])
        return report
    for size in sizes:
        with ExitStack() as undo:
            sides: dict[str, Side] = {
                OURS: _ours(program, size, undo),
                "fs_native": partial(_files, program, "fs_native", size),
                "fs": partial(_files, program, "fs", size),
            }
            redis = start(REDIS, RedisPort, undo, report)
            if redis is not None:
                sides["resp"] = partial(_redis, program, redis, size)
            rates = alternate(rounds, sides, progress, report, warm_up=False)
        report.results += _rows(size, rates)
    return report


def _ours(program: str, size: L2Size, undo: ExitStack) -> Side:
    """Return the side for our plug-in; all its runs share one agent on the pcie link."""
    nbytes = size.object_kib << 10
    target = emulated_target(PCIE, _AGENT_BYTES // nbytes, nbytes) + f"&workers={_AGENT_WORKERS}"
    agent = EmulatedAgent(parse_emulated(target))
    undo.callback(agent.close)
    numbers = itertools.count()

    def measure() -> L2Rates:
        # The benchmark's keys are the same in every run, and must be new to the agent.
        params = {
            "target": agent.control,
            "driver": {"device_options": {"link": PCIE}},
            "weights_version": str(next(numbers)),
        }
        adapter = {
            "type": "plugin",
            "module_path": "host_driver.integrations.lmcache",
            "class_name": "KvlaneL2Adapter",
            "adapter_params": params,
        }
        try:
            return bench_l2(program, OURS, adapter, size)
        except PeerFailedError as error:
            raise KvlaneError(str(error)) from error

    return measure


def _files(program: str, kind: str, size: L2Size) -> L2Rates:
    with tempfile.TemporaryDirectory(dir=_MEMORY_FOLDER, prefix="kvlane-bench-") as folder:
        return bench_l2(program, kind, {"type": kind, "base_path": folder}, size)


def _redis(program: str, redis: RedisPort, size: L2Size) -> L2Rates:
    redis.resume()
    try:
        redis.clear()
        adapter = {"type": "resp", "host": "127.0.0.1", "port": redis.port}
        return bench_l2(program, "resp", adapter, size)
    finally:
        redis.pause()


def _rows(size: L2Size, rates: Mapping[str, Sequence[L2Rates]]) -> list[BenchResult]:
    """Compare each figure with LMCache's best adapter, then with the others."""
    rows = []
    for figure, (unit, goal) in FIGURES.items():
        name = f"{NAME}-{figure}-{size.object_kib}k"
        values: Rounds = {
            side: [getattr(rate, figure) for rate in measured] for side, measured in rates.items()
        }
        if others := [side for side in values if side != OURS]:
            rows += against_best(name, unit, values, others, goal)
    return rows
