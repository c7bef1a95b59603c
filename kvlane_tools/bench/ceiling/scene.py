"""One process of the benchmark: the real agent, one session, and the rounds of its rows.

It reads a ``Scene`` as JSON from its argument, and prints a list of ``Row`` as JSON.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from typing import Any
from unittest import mock

import numpy as np

import host_driver
from dpu_agent.config import AgentConfig
from dpu_agent.core.open_tiers import OpenedTiers, open_tiers
from dpu_agent.runtime import process
from kvlane.base.settings.config import load_mapping
from kvlane.limits import KEY_BYTES
from kvlane_tools.bench.ceiling.instruments import Feed, Meters
from kvlane_tools.bench.workload import REREAD_AFTER_TIERS, REREAD_EVERY, TURNOVERS

RETRIEVE, MATCHED, STORE = "RETRIEVE", "MATCH, RETRIEVE", "STORE"
FRESH = "STORE, fresh"
GIL = "GIL"
_DEPTH = 8
_MOST_SETTLING_S = 30
_SINGLE_THREADS = {
    "MainThread": "event loop",
    "kvlane-tiers": "tier thread",
    "kvlane-compaction": "compaction thread",
}
"""An agent has one of each, however many cores it has. Each further directory has a compaction
thread whose name ends with a number."""


@dataclass(frozen=True, slots=True)
class Scene:
    """An agent's settings, and the commands that it gets."""

    settings: dict[str, Any]
    block_bytes: int
    command_blocks: int
    retrieved_bytes: int
    """RETRIEVEs pass through so many stored bytes, again and again."""
    rounds: int
    round_ns: int
    tier_bytes: int = 0
    """The capacity of all SSDs together."""


@dataclass(frozen=True, slots=True)
class Round:
    """The cost of one command, as the mean of a round."""

    takes: float
    processor_ns: float
    serial_ns: dict[str, float]
    """The time in each part that only one thread can use at a time."""
    reread_blocks: float = 0


@dataclass(slots=True)
class Row:
    """The rounds of one kind of command."""

    command: str
    rounds: list[Round] = field(default_factory=list)
    failed: int = 0
    """Commands that failed, or whose keys did not all succeed."""
    dropped_blocks: int = 0


class _Runner:
    """Measures an agent of this process through one session."""

    def __init__(self, scene: Scene, dpu: host_driver.SyncDpu, tiers: OpenedTiers) -> None:
        self._scene, self._dpu = scene, dpu
        self._feed, self._meters = Feed(), Meters()
        self._gates = [store.arrays.gate for store in tiers.ports[0].stores]
        count = scene.command_blocks
        # Blocks that are no neighbours in the host's memory need a request each.
        self._blocks = list(dpu.alloc(2 * count * scene.block_bytes).reshape(count, 2, -1)[:, 0])
        self._idle: dict[str, float] = {}
        self._command_bytes = count * scene.block_bytes
        self._keys = np.random.default_rng(1).integers(0, 256, (count, KEY_BYTES), np.uint8)

    def rows(self) -> list[Row]:
        scene = self._scene
        self._idle = self._idle_rates()
        first_key = scene.retrieved_bytes // scene.block_bytes
        memory_commands = scene.settings["store"]["capacity_bytes"] // self._command_bytes
        if scene.tier_bytes:
            stores = self._fill_tier(first_key, memory_commands)
            return [*self._hits(), *stores]
        hits = self._hits()
        self._dpu.store(self._keys, self._blocks)
        self._feed.begin(_DEPTH, first_key)
        return [*hits, self._row(STORE, memory_commands)]

    def _fill_tier(self, first_key: int, memory_commands: int) -> list[Row]:
        """Measure STOREs into the first half of the empty tier, and after its turnovers."""
        feed = self._feed
        tier_commands = self._scene.tier_bytes // self._command_bytes
        half = tier_commands // 2
        self._dpu.store(self._keys, self._blocks)
        feed.state.reread_every = REREAD_EVERY
        feed.state.reread_lag = int(REREAD_AFTER_TIERS * tier_commands)
        feed.begin(_DEPTH, first_key, commands=0)
        fresh = self._counted_row(FRESH, memory_commands, half, 1)
        warm_up = memory_commands + TURNOVERS * tier_commands
        full = self._counted_row(STORE, warm_up, half, self._scene.rounds)
        feed.state.reread_every = 0
        return [fresh, full]

    def _counted_row(self, command: str, warm_up: int, round_commands: int, rounds: int) -> Row:
        """Measure rounds that end after a number of commands, however long those take."""
        feed = self._feed
        row = Row(command)
        dropped_before = self._dropped_blocks()
        feed.extend_to(warm_up)
        feed.await_answers(warm_up)
        for number in range(1, rounds + 1):
            row.rounds.append(self._round(self._feeding_to(warm_up + number * round_commands)))
        row.failed = feed.end()
        row.dropped_blocks = self._dropped_blocks() - dropped_before
        return row

    def _feeding_to(self, commands: int) -> Iterable[int]:
        """Feed commands once the round has begun, and yield pauses until they are answered."""
        self._feed.extend_to(commands)
        yield from self._feed.pauses_ns(commands)

    def _for_round_time(self) -> Iterable[int]:
        """Yield pauses until a round's time has passed and some commands are answered."""
        commands = self._feed.state.answered + _DEPTH
        yield self._scene.round_ns
        yield from self._feed.pauses_ns(commands)

    def _dropped_blocks(self) -> int:
        return int(self._dpu.stats().device_counters["nvme_dropped"])

    def _hits(self) -> list[Row]:
        scene, feed, dpu = self._scene, self._feed, self._dpu
        commands = scene.retrieved_bytes // self._command_bytes
        stored = commands * scene.command_blocks
        dpu.store(self._keys, self._blocks, persistent="nvme" in scene.settings)
        feed.begin(_DEPTH, 0, commands=commands)
        feed.await_answers(commands)
        unstored = feed.end()

        dpu.retrieve(self._keys, self._blocks)
        feed.begin(_DEPTH, 0, key_span=stored)
        retrieves = self._row(RETRIEVE, commands)
        retrieves.failed += unstored
        rows = [retrieves]
        if "nvme" in scene.settings:
            feed.state.matches = True
            feed.begin(_DEPTH, 0, key_span=stored)
            rows.append(self._row(MATCHED, commands))
            feed.state.matches = False
        return rows

    def _row(self, command: str, warm_up: int) -> Row:
        self._feed.await_answers(warm_up)
        self._await_no_writes()
        rounds = [self._round(self._for_round_time()) for _ in range(self._scene.rounds)]
        return Row(command, rounds, self._feed.end())

    def _await_no_writes(self) -> None:
        """Let the reclaiming for earlier STOREs end, since it is no cost of hits."""
        before = 0
        for _ in range(_MOST_SETTLING_S):
            written = self._dpu.stats().device_counters.get("nvme_written_bytes", 0)
            if written == before:
                return
            before = written
            time.sleep(1)

    def _idle_rates(self) -> dict[str, float]:
        """Return what timers cost in each ns. That does not grow with the commands."""
        began_ns, before = time.monotonic_ns(), self._reading()
        time.sleep(self._scene.rounds * self._scene.round_ns / 1e9)
        elapsed_ns = time.monotonic_ns() - began_ns
        return {name: (now - before[name]) / elapsed_ns for name, now in self._reading().items()}

    def _round(self, pauses_ns: Iterable[int]) -> Round:
        began_ns, before = time.monotonic_ns(), self._reading()
        shares = self._meters.held_shares(self._gates, pauses_ns)
        after, elapsed_ns = self._reading(), time.monotonic_ns() - began_ns
        spent = {
            name: max(now - before.get(name, 0) - self._idle.get(name, 0) * elapsed_ns, 0)
            for name, now in after.items()
        }
        spent["store's lock"] = max(shares) * elapsed_ns
        commands = spent.pop("commands")
        each = {name: amount / commands for name, amount in spent.items()}
        reread_blocks = each.pop("reread")
        return Round(each.pop("takes"), each.pop("processor"), each, reread_blocks)

    def _reading(self) -> dict[str, int]:
        takes, held_ns = self._meters.gil()
        reading = {"commands": self._feed.state.answered, "takes": takes, GIL: held_ns}
        reading["processor"] = time.process_time_ns() - time.thread_time_ns()
        reading["reread"] = self._feed.state.reread_keys
        for thread in threading.enumerate():
            kind = thread.name.rstrip("-0123456789")
            if kind in _SINGLE_THREADS and thread.ident is not None:
                part = _SINGLE_THREADS[kind] + thread.name.removeprefix(kind).replace("-", " ")
                clock = time.pthread_getcpuclockid(thread.ident)
                reading[part] = time.clock_gettime_ns(clock)
        return reading


def _measure(scene: Scene, control: str, tiers: OpenedTiers) -> list[Row]:
    try:
        config = host_driver.DriverConfig(verbs="ibverbs", control_timeout_ms=60_000)
        with host_driver.connect_sync(control, config=config) as dpu:
            return _Runner(scene, dpu, tiers).rows()
    finally:
        os.kill(os.getpid(), signal.SIGTERM)


def run(scene: Scene) -> list[Row]:
    """Run the agent in this thread, and measure it from another."""
    opened: list[OpenedTiers] = []
    measured: list[Future[list[Row]]] = []

    def noting_tiers(*arguments: Any) -> OpenedTiers:
        opened.append(open_tiers(*arguments))
        return opened[0]

    with ThreadPoolExecutor(1) as pool, mock.patch.object(process, "open_tiers", noting_tiers):

        def begin(ready: process.Ready) -> None:
            measured.append(pool.submit(_measure, scene, ready.control, opened[0]))

        config = load_mapping(AgentConfig, scene.settings)
        process.run_agent(config, announce=begin, stop_at_stdin_eof=True)
        return measured[0].result()


if __name__ == "__main__":
    given = Scene(**json.loads(sys.argv[1]))
    json.dump([*map(asdict, run(given))], sys.stdout)
