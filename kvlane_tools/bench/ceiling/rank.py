"""Measures one rank of vLLM's connector with a real agent, on a device whose copies are free.

``study`` runs this in a process that has the meter of the GIL. The host still tests for NaN.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.emulated import LaunchedAgent
from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.mover.jobs import Wait
from host_driver.integrations.nonfinite import FloatLayout, float_type, page_of
from host_driver.integrations.vllm.protocol.plan import BlockRun, StepPlan
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from host_driver.integrations.vllm.worker.row_tests import RowTests
from host_driver.integrations.vllm.worker.side import WorkerSide
from kvlane.errors import TransferError
from kvlane.namespace import Namespace
from kvlane.transport.shared_pages import new_shared_pages
from kvlane_tools.bench.ceiling.instruments import Meters

THREADS = 8
"""The threads that each end may use, whatever this machine has."""
HEADS = ("transport", "work", "block", "GB/s here", "engine's thread", "GIL", "agent's thread")
_CALLS = 4
_LOOK_EVERY_S = 0.001


@dataclass(frozen=True, slots=True)
class RankCeiling:
    """One row, in GB/s; each figure is the median of the rounds."""

    transport: str
    work: str
    block_bytes: int
    here: float
    engine_thread: float
    gil: float
    agent_thread: float


class _FreeDevice:
    """The part of ``PagedCache`` that a worker uses."""

    def __init__(self, block_bytes: int) -> None:
        self.block_bytes, self._tests = block_bytes, RowTests(THREADS)
        self._floats = FloatLayout([page_of(float_type("bfloat16"), block_bytes)])

    def new_staging(self, nbytes: int) -> NDArray[np.uint8]:
        return new_shared_pages(max(nbytes, self.block_bytes))

    def written(self) -> Wait:
        return lambda: None

    def gather(self, _ids: object, rows: NDArray[np.uint8], marks: NDArray[np.bool_]) -> Wait:
        return self._tests.begin(self.written(), self._floats, rows, marks)

    def scatter(self, *_: object) -> None:
        pass


class _Rank:
    """Saves new prompts, and loads the last of them."""

    def __init__(self, target: str, transport: str, block_bytes: int, prompt_bytes: int) -> None:
        driver = {"transports": transport, "spin_us": 0, "threads": THREADS}
        settings = ConnectorSettings.from_mapping({"target": target, "driver": driver})
        namespace = Namespace(name="rank")
        link = AgentLink(target, namespace, config=settings.driver, deadline_ms=60_000)
        device: Any = _FreeDevice(block_bytes)
        self._worker = WorkerSide(link, [device], [bytes(32)], settings)
        self._ids, self._numbers = list(range(prompt_bytes // block_bytes)), count()
        self._prompt: list[BlockRun] = []

    def save(self) -> None:
        names = [next(self._numbers).to_bytes(32) for _ in self._ids]
        self._prompt = [BlockRun("a", names, self._ids, positions=self._ids)]
        self._worker.begin_saves(StepPlan(saves=self._prompt))
        self._await(self._worker.saver.take_ended, "dropped_blocks")

    def load(self) -> None:
        self._worker.begin_loads(StepPlan(loads=self._prompt))
        self._await(self._worker.loads.take_ended, "missing_blocks")

    def close(self) -> None:
        self._worker.close()

    def _await(self, has_ended: Callable[[], object], failures: str) -> None:
        while not has_ended():
            time.sleep(_LOOK_EVERY_S)
        if failed := self._worker.figures.take().get(failures):
            raise TransferError(f"{failures} is {failed}; run this on an idle machine")


def _thread_times_ns(pid: int) -> dict[Path, int]:
    tasks = Path(f"/proc/{pid}/task").iterdir()
    return {task: int((task / "schedstat").read_text().split()[0]) for task in tasks}


def _round_ns(work: Callable[[], None], meters: Meters, agent_pid: int) -> list[int]:
    """Return the wall time, and those of the engine's busiest thread, its GIL and the agent's."""
    before = {pid: _thread_times_ns(pid) for pid in (os.getpid(), agent_pid)}
    began_ns, (_, held_ns) = time.monotonic_ns(), meters.gil()
    for _ in range(_CALLS):
        work()
    wall_ns, gil_ns = time.monotonic_ns() - began_ns, meters.gil()[1] - held_ns
    engine_ns, agent_ns = (
        max(ns - former.get(task, 0) for task, ns in _thread_times_ns(pid).items())
        for pid, former in before.items()
    )
    return [wall_ns, engine_ns, gil_ns, agent_ns]


def measure(
    transport: str, block_bytes: int, prompt_bytes: int, rounds: int
) -> Iterator[RankCeiling]:
    """Yield the rows of saves into a full store, and of loads."""
    settings = {
        "control.listen": "127.0.0.1:0",
        "store.capacity_bytes": _CALLS * prompt_bytes,
        "store.policy": "lru",
        "device.transports": transport,
        "data.workers": THREADS,
        "data.spin_us": 0,
    }
    options = [f"--set={name}={value}" for name, value in settings.items()]
    meters = Meters()
    with closing(LaunchedAgent([*options, "--ready-json", "--exit-on-stdin-eof"])) as agent:
        agent.wait_ready()
        with closing(_Rank(agent.control, transport, block_bytes, prompt_bytes)) as rank:
            for work in rank.save, rank.load:
                _, *timed = (_round_ns(work, meters, agent.pid) for _ in range(rounds + 1))
                rates = (_CALLS * prompt_bytes / median(ns) for ns in zip(*timed, strict=True))
                yield RankCeiling(transport, work.__name__, block_bytes, *rates)


if __name__ == "__main__":
    json.dump([*map(asdict, measure(*json.loads(sys.argv[1])))], sys.stdout)
