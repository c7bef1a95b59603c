"""Measures one rank of vLLM's connector with a real agent, on a device whose copies are free.

``study`` runs this in a process that has the meter of the GIL. The host still tests for NaN.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass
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
from kvlane.base.system.processors import thread_times_ns
from kvlane.errors import TransferError
from kvlane.namespace import Namespace
from kvlane.transport.shared_pages import new_shared_pages
from kvlane_tools.bench.ceiling.instruments import Meters

THREADS = 8
"""The threads that each end may use, whatever this machine has."""
HEADS = ("transport", "work", "block", "GB/s here", "engine's thread", "GIL", "agent's thread")
CALLS = 4
"""The prompts of a round."""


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


class Rank:
    """Saves new prompts, and loads the last of them."""

    look_every_s = 0.001

    def __init__(self, target: str, groups: Sequence[tuple[int, int]], **driver: object) -> None:
        """``groups`` has the length and the count of a prompt's blocks in each group of layers."""
        driver |= {"spin_us": 0, "threads": THREADS}
        settings = ConnectorSettings.from_mapping({"target": target, "driver": driver})
        namespace = Namespace(name="rank")
        link = AgentLink(target, namespace, config=settings.driver, deadline_ms=60_000)
        devices: Any = [_FreeDevice(block_bytes) for block_bytes, _ in groups]
        self._worker = WorkerSide(link, devices, [bytes(32)], settings)
        self._ids = [list(range(blocks)) for _, blocks in groups]
        self.prompt_bytes = sum(block_bytes * blocks for block_bytes, blocks in groups)
        self._prompt: list[BlockRun] = []

    def save(self) -> None:
        """Save a new prompt."""
        self._prompt = [
            BlockRun("a", [os.urandom(32) for _ in ids], ids, group, positions=ids)
            for group, ids in enumerate(self._ids)
        ]
        self._worker.begin_saves(StepPlan(saves=self._prompt))
        self._await(self._worker.saver.take_ended, len(self._prompt), "dropped_blocks")

    def load(self) -> None:
        """Load the last prompt."""
        self._worker.begin_loads(StepPlan(loads=self._prompt))
        self._await(self._worker.loads.take_ended, 1, "missing_blocks")

    def close(self) -> None:
        """End the connection."""
        self._worker.close()

    def _await(self, take_ended: Callable[[], Sized], count: int, failures: str) -> None:
        while count := count - len(take_ended()):
            time.sleep(self.look_every_s)
        if failed := self._worker.figures.take().get(failures):
            raise TransferError(f"{failures} is {failed}; run this on an idle machine")


def busiest_ns(pid: int, before: Mapping[int, int]) -> int:
    """Return the time of the busiest thread since a result of ``thread_times_ns``."""
    return max(ns - before.get(task, 0) for task, ns in thread_times_ns(pid).items())


def rates_of(
    work: Callable[[], None], nbytes: int, meters: Meters, agent_pid: int, rounds: int
) -> list[float]:
    """Return the GB/s here, and those that the engine's thread, its GIL and the agent's allow."""

    def round_ns() -> list[int]:
        before = [(pid, thread_times_ns(pid)) for pid in (os.getpid(), agent_pid)]
        began_ns, (_, held_ns) = time.monotonic_ns(), meters.gil()
        for _ in range(CALLS):
            work()
        wall_ns, gil_ns = time.monotonic_ns() - began_ns, meters.gil()[1] - held_ns
        engine_ns, agent_ns = (busiest_ns(*each) for each in before)
        return [wall_ns, engine_ns, gil_ns, agent_ns]

    _, *timed = (round_ns() for _ in range(rounds + 1))
    return [CALLS * nbytes / median(ns) for ns in zip(*timed, strict=True)]


def agent_settings(prompt_bytes: int) -> dict[str, dict[str, object]]:
    """Return the settings of an agent whose store is full after the first round."""
    return {
        "control": {"listen": "127.0.0.1:0"},
        "store": {"capacity_bytes": CALLS * prompt_bytes, "policy": "lru"},
        "data": {"workers": THREADS, "spin_us": 0},
    }


@contextmanager
def launched_agent(transport: str, prompt_bytes: int) -> Iterator[LaunchedAgent]:
    """Run such an agent in a process of its own."""
    settings = agent_settings(prompt_bytes) | {"device": {"transports": transport}}
    options = [
        f"--set={section}.{name}={value}"
        for section, values in settings.items()
        for name, value in values.items()
    ]
    with closing(LaunchedAgent([*options, "--ready-json", "--exit-on-stdin-eof"])) as agent:
        agent.wait_ready()
        yield agent


def measure(
    transport: str, block_bytes: int, prompt_bytes: int, rounds: int
) -> Iterator[RankCeiling]:
    """Yield the rows of saves into a full store, and of loads."""
    meters, groups = Meters(), [(block_bytes, prompt_bytes // block_bytes)]
    with (
        launched_agent(transport, prompt_bytes) as agent,
        closing(Rank(agent.control, groups, transports=transport)) as rank,
    ):
        for work in rank.save, rank.load:
            rates = rates_of(work, rank.prompt_bytes, meters, agent.pid, rounds)
            yield RankCeiling(transport, work.__name__, block_bytes, *rates)


if __name__ == "__main__":
    json.dump([*map(asdict, measure(*json.loads(sys.argv[1])))], sys.stdout)
