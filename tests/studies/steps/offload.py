"""``offload``: each step against its library, the host's processor time, and decrypting RETRIEVE.

Rates count the plain bytes of a KV-like block. On one core they use processor time and one buffer,
as ``openssl speed`` does. Through the agent they use elapsed time, several buffers and pcie.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

import host_driver
from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane.codecs.buffers import Bytes
from kvlane.codecs.run import run_steps, warm_up
from kvlane.codecs.steps import ALGORITHMS, CHECKSUM, COMPRESS, ENCRYPT, KEY_BYTES, QUANTISE, Step
from kvlane.errors import KvlaneError
from kvlane_tools.bench.report import Better, Goal, Report, summarise, unrivalled
from kvlane_tools.bench.rounds import Measure, Progress, alternate, cpu_seconds_per_gb, rate_gbps
from kvlane_tools.bench.workload import (
    MIB,
    PCIE,
    STORED_BLOCKS,
    BenchHost,
    bench_keys,
    driver_config,
    emulated_target,
    require_moved,
)
from tests.studies.data_path.transfer import GBPS, OURS
from tests.studies.steps.kv_blocks import kv_block
from tests.studies.steps.offload_references import OPENSSL, direct_call, openssl_gbps

NAME = "offload"
GOAL_OPENSSL, GOAL_LIBRARY, GOAL_MEMCPY = Goal(0.9), Goal(0.85), Goal(0.25)
GOAL_HOST, GOAL_RETRIEVE = Goal(0.1, Better.LOWER), Goal(0.85)
GOAL_SMALL, _SMALL_PART = Goal(0.6), 16
"""Small blocks have this part of the usual length, and their calls as many bytes."""
_AES = "aes-256-gcm"
_UNDOING = {ENCRYPT: "decrypt", COMPRESS: "decompress", QUANTISE: "dequantise", CHECKSUM: "verify"}
_AGENT, _HOST, _PLAIN = "agent", "in the host", "plain RETRIEVE"
_SPARE_BYTES = 8192
"""Room for what a step adds to a block."""
_LONG_TURN = 5
"""The few measurements of an agent that have a target take so many times as long."""


@dataclass(frozen=True, slots=True)
class OffloadSize:
    """The size of the workload."""

    block_bytes: int = MIB
    depth: int = 16
    """Buffers in one call to the agent."""
    stored: int = STORED_BLOCKS
    seconds: float = 0.05
    """The least duration of a turn."""


SIZE = OffloadSize()
Rows = tuple[Bytes, Bytes]
"""Sources and targets."""


class AwaitedRow(NamedTuple):
    """A way to await jobs. A call has a fixed cost, so only long calls can reach the target."""

    name: str
    depths: int
    """A call has so many times the usual buffers."""
    callers: int
    goal: Goal | None


AWAITED_ROWS = (
    AwaitedRow("-awaited-long", 4, 1, GOAL_HOST),
    AwaitedRow("-awaited", 1, 1, None),
    AwaitedRow("-awaited-4-at-once", 1, 4, None),
)


class OffloadBench:
    """An agent with keys, a connection to it, and the report of the measurements so far."""

    def __init__(self, rounds: int, size: OffloadSize, undo: ExitStack) -> None:
        self.report = Report()
        self._rounds, self._size, self._undo = rounds, size, undo
        self._control = _start_agent(size, undo).control
        self._dpu = self._connect("")
        self._block = kv_block(size.block_bytes, seed=0)
        self._sources, self._targets = self._rows(self._dpu, size.depth)

    def measure_step(self, step: Step) -> None:
        """Measure one algorithm in one direction, on one core and through the agent."""
        name = f"{NAME}-{step.algorithm}-{_UNDOING[step.kind] if step.undo else step.kind}"
        sources, out = self._sources_for(step), self._targets[0]
        direct, job = direct_call(step, sources[0], self._block, out), self._job([step], sources)
        sides: dict[str, Measure] = {}
        if step.algorithm == _AES:
            sides[OPENSSL] = partial(openssl_gbps, step, len(self._block))
        sides[OURS] = self._on_one_core(partial(run_steps, [step], sources[0], out))
        sides[direct.name] = self._on_one_core(direct.call)
        values = self._alternate(sides)
        # The agent has rounds of its own, because it polls for a while after each turn.
        values |= self._alternate({_AGENT: partial(rate_gbps, self._turn(job, len(sources)))})
        ours, theirs, results = values[OURS], values[direct.name], self.report.results
        if OPENSSL in values:
            results.append(summarise(name, GBPS, ours, OPENSSL, values[OPENSSL], GOAL_OPENSSL))
        elif OPENSSL in sides:
            results.append(unrivalled(name, GBPS, ours, OPENSSL, GOAL_OPENSSL))
        results.append(summarise(name, GBPS, ours, direct.name, theirs, _goal_of(step)))
        results.append(summarise(f"{name}-{PCIE}", GBPS, values[_AGENT], direct.name, theirs))

    def measure_host(self, *steps: Step) -> None:
        """Measure this process's processor time for blocking jobs, and for the steps themselves."""
        sources = self._sources_for(steps[0])
        turn = self._turn(self._job(list(steps), sources), len(sources), _LONG_TURN)
        self._compare_host("", turn, steps, (sources, self._targets), GOAL_HOST)

    def measure_awaited(self, step: Step, row: AwaitedRow) -> None:
        """Measure the same for ``await dpu.encrypt``."""
        count = row.depths * row.callers * self._size.depth
        config = driver_config(PCIE, self._size.depth)
        with closing(asyncio.new_event_loop()) as loop, ExitStack() as undo:
            dpu = loop.run_until_complete(host_driver.connect(self._control, config=config))
            undo.callback(lambda: loop.run_until_complete(dpu.close()))
            sources, targets = self._rows(dpu, count)
            sources = sources[:, : len(self._block)]
            sources[:] = self._block

            async def call_for_a_turn(own: Bytes, into: Bytes) -> int:
                stop_s, nbytes = time.perf_counter() + _LONG_TURN * self._size.seconds, 0
                while not nbytes or time.perf_counter() < stop_s:
                    require_moved((await dpu.encrypt(own, into, key=step.key)).statuses)
                    nbytes += own.size
                return nbytes

            async def turn() -> int:
                parts = np.split(sources, row.callers), np.split(targets, row.callers)
                return sum(await asyncio.gather(*map(call_for_a_turn, *parts)))

            def run_turn() -> int:
                return loop.run_until_complete(turn())

            self._compare_host(row.name, run_turn, [step], (sources, targets), row.goal)

    def _compare_host(
        self,
        name: str,
        turn: Callable[[], int],
        steps: Sequence[Step],
        rows: Rows,
        goal: Goal | None,
    ) -> None:
        def in_host() -> None:
            for source, out in zip(*rows, strict=False):
                run_steps(steps, source, out)

        turns = {_AGENT: turn, _HOST: self._turn(in_host, len(rows[0]), _LONG_TURN)}
        values = self._alternate({side: partial(cpu_seconds_per_gb, turns[side]) for side in turns})
        name = "-".join([NAME, "host-cpu", *(step.kind for step in steps)]) + name
        result = summarise(name, "CPU s/GB", values[_AGENT], _HOST, values[_HOST], goal)
        self.report.results.append(replace(result, better=Better.LOWER))

    def measure_retrieve(self, callers: int) -> None:
        """Measure RETRIEVE of encrypted blocks against a plain one followed by decryption."""
        step = _step_of(_AES, undo=True)
        direct = direct_call(step, self._sources_for(step)[0], self._block, self._targets[0])
        sides = {
            _PLAIN: self._retrieving("", 0, callers),
            OURS: self._retrieving(_AES, self._size.stored, callers),
            _AES: self._on_one_core(direct.call),
        }
        values, name = self._alternate(sides), f"{NAME}-retrieve-decrypt"
        name += f"-{callers}-at-once" * (callers > 1)
        pairs = zip(values[_PLAIN], values[_AES], strict=True)
        allowed = [1 / (1 / plain + 1 / aes) for plain, aes in pairs]
        self.report.results += [
            summarise(name, GBPS, values[OURS], "1/(1/plain + 1/AES)", allowed, GOAL_RETRIEVE),
            summarise(name, GBPS, values[OURS], _PLAIN, values[_PLAIN]),
        ]

    def measure_small_retrieve(self) -> None:
        """Measure RETRIEVE of encrypted blocks against OpenSSL on one core."""
        step, name = _step_of(_AES, undo=True), f"{NAME}-retrieve-decrypt-small"
        theirs = partial(openssl_gbps, step, self._size.block_bytes)
        values = self._alternate({OURS: self._retrieving(_AES, 0, 1), OPENSSL: theirs})
        if OPENSSL in values:
            result = summarise(name, GBPS, values[OURS], OPENSSL, values[OPENSSL], GOAL_SMALL)
            self.report.results.append(result)

    def _retrieving(self, pipeline: str, first_key: int, callers: int) -> Measure:
        """Return a measurement in which each caller has a connection and a thread."""
        size, threads = self._size, self._undo.enter_context(ThreadPoolExecutor(callers))
        dpus = [self._connect(pipeline) for _ in range(callers)]
        hosts = [BenchHost(dpu, size.block_bytes, size.depth) for dpu in dpus]
        batches = np.split(bench_keys(first_key, size.stored), size.stored // size.depth)
        if not dpus[0].match(batches[0]):
            hosts[0].store(batches)
        retrieves = (partial(host.retrieve, batches, 1) for host in hosts)
        turns = [self._turn(retrieve, size.stored, _LONG_TURN) for retrieve in retrieves]
        return partial(rate_gbps, lambda: sum(threads.map(lambda turn: turn(), turns)))

    def _connect(self, pipeline: str) -> host_driver.SyncDpu:
        config = replace(driver_config(PCIE, self._size.depth), pipeline=pipeline)
        return self._undo.enter_context(host_driver.connect_sync(self._control, config=config))

    def _rows(self, dpu: host_driver.Dpu | host_driver.SyncDpu, count: int) -> Rows:
        memory = dpu.alloc(2 * count * (self._size.block_bytes + _SPARE_BYTES))
        sources, targets = memory.reshape(2, count, -1)
        return sources, targets

    def _sources_for(self, step: Step) -> Bytes:
        """Fill the registered sources with the block, which is encoded if ``step`` undoes."""
        before = [replace(step, undo=False)] if step.undo else []
        length = run_steps(before, self._block, self._sources[0])
        self._sources[1:] = self._sources[0]
        return self._sources[:, :length]

    def _job(self, steps: list[Step], sources: Bytes) -> Callable[[], None]:
        offered = self._dpu.capabilities()
        if not all(offered.find(step.algorithm, undo=step.undo) for step in steps):
            raise KvlaneError("the agent lacks a step, so the host would be measured in its place")
        targets = self._targets
        return lambda: require_moved(self._dpu.offload(steps, sources, targets).statuses)

    def _on_one_core(self, call: Callable[[], object]) -> Measure:
        return lambda: 1 / cpu_seconds_per_gb(self._turn(call, 1))

    def _turn(self, call: Callable[[], object], blocks: int, times: int = 1) -> Callable[[], int]:
        """Return a turn that repeats a call over ``blocks`` blocks, and counts the bytes."""

        def turn() -> int:
            stop_s, calls = time.perf_counter() + times * self._size.seconds, 0
            while not calls or time.perf_counter() < stop_s:
                call()
                calls += 1
            return calls * blocks * len(self._block)

        return turn

    def _alternate(self, sides: dict[str, Measure]) -> dict[str, list[float]]:
        return alternate(self._rounds, sides, lambda _: None, self.report)


def _start_agent(size: OffloadSize, undo: ExitStack) -> EmulatedAgent:
    from dpu_agent.offload.key_service import MasterKeyFile

    folder = Path(undo.enter_context(tempfile.TemporaryDirectory(prefix="kvlane-bench-")))
    MasterKeyFile(folder / "master").add_key()
    settings = (f"offload.master_key_file={folder}/master", f"offload.key_directory={folder}/keys")
    target = emulated_target(PCIE, 3 * size.stored, size.block_bytes + _SPARE_BYTES)
    options = replace(parse_emulated(target), settings=settings)
    return undo.enter_context(closing(EmulatedAgent(options)))


def _step_of(algorithm: str, *, undo: bool = False) -> Step:
    step = Step(algorithm, undo, key=os.urandom(KEY_BYTES.get(algorithm, 0)))
    return replace(step, digest_only=step.kind == CHECKSUM and not undo)


def _goal_of(step: Step) -> Goal | None:
    if step.kind != QUANTISE:
        return GOAL_LIBRARY
    return None if step.algorithm == "int4" else GOAL_MEMCPY


def run(rounds: int, progress: Progress, size: OffloadSize = SIZE) -> Report:
    """Run the benchmark."""
    warm_up([_step_of(algorithm) for algorithm in ALGORITHMS])
    with ExitStack() as undo:
        bench = OffloadBench(rounds, size, undo)
        for algorithm in ALGORITHMS:
            progress(algorithm)
            bench.measure_step(_step_of(algorithm))
            bench.measure_step(_step_of(algorithm, undo=True))
        progress("the host's processor time")
        for chain in ([_AES], ["zstd"], ["zstd", _AES]):
            bench.measure_host(*map(_step_of, chain))
        for row in AWAITED_ROWS:
            bench.measure_awaited(_step_of(_AES), row)
        progress("RETRIEVE with decryption")
        for callers in (1, 4):
            bench.measure_retrieve(callers)
        counts = size.depth * _SMALL_PART, size.stored * _SMALL_PART
        small = OffloadSize(size.block_bytes // _SMALL_PART, *counts, size.seconds)
        small_bench = OffloadBench(rounds, small, undo)
        small_bench.measure_small_retrieve()
    bench.report.extend(small_bench.report)
    return bench.report
