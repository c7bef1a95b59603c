"""``scale``: what a large nvme tier costs a real agent, on sparse files.

A start is measured beyond that of an agent with the same settings and no block.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

import host_driver
from dpu_agent.segments.config import fitting_segment_bytes
from host_driver.emulated import LaunchedAgent
from kvlane.capsule import KeyArray
from kvlane.errors import KvlaneError
from kvlane.limits import KEY_BYTES
from kvlane_tools.bench.report import BenchResult, Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress, alternate
from kvlane_tools.bench.workload import MIB
from tests.studies.data_path.idle import cpu_seconds
from tests.studies.storage.scale_members import member_bytes
from tests.studies.storage.scale_walks import memory_bytes, walks
from tests.studies.storage.sparse_log import SparseLog, keys_of

NAME = "scale"
BLOCKS = (200_000, 2_000_000)
BLOCKS_RANGE = (1_000, 1 << 27)
SEGMENTS = (100, 10_000)
_BLOCK_BYTES, _SHORT_BLOCK_BYTES = 2 * MIB, 64 << 10
_CAPACITY_PER_BYTE = 1.12
"""The blocks fill the files almost to their first eviction."""
_CALLS, _IDLE_S = 200, 3.0
_START_TIMEOUT_MS = 3_600_000
_AT_MOST = Goal(1, Better.LOWER)
_FLAT, _SAME_HITS = Goal(1.3, Better.LOWER), Goal(0.95)
_DRIVER = host_driver.DriverConfig(device_options={"link": "pcie"}, spin_us=0)
_SETTINGS = (
    *("control.listen=127.0.0.1:0", "device.options.link=pcie", "device.options.channels=1"),
    *("data.workers=1", "data.spin_us=0", "store.capacity_bytes=32MiB"),
)


class _StartCost(NamedTuple):
    rest_bytes: float
    peak_bytes: float
    processor_us: float


class _StepCost(NamedTuple):
    store_ms: float
    status_ms: float
    idle_second_ms: float


@contextmanager
def _agent(folders: Sequence[Path], *settings: str) -> Iterator[LaunchedAgent]:
    chosen = *_SETTINGS, f"nvme.directories={':'.join(map(str, folders))}", *settings
    with closing(LaunchedAgent(["--ready-json", *(f"--set={each}" for each in chosen)])) as agent:
        agent.wait_ready(_START_TIMEOUT_MS)
        yield agent
        agent.process.terminate()
        agent.process.wait()  # ``close`` would kill an agent that stops slowly


def _require(is_true: bool, failure: str) -> None:
    if not is_true:
        raise KvlaneError(f"{failure}; check the room in the folder for temporary files")


def _start_cost(folder: Path, capacity_bytes: int, segments: int, *, kills: bool) -> _StartCost:
    """With ``kills``, the agent ends so that the next start finds a crash."""
    with _agent([folder], f"nvme.capacity_bytes={capacity_bytes}") as agent:
        memory = memory_bytes(agent, "VmRSS"), memory_bytes(agent, "VmHWM")
        cost = _StartCost(*memory, 1e6 * cpu_seconds(agent.pid))
        with host_driver.connect_sync(agent.control, config=_DRIVER) as dpu:
            for number in {0, segments - 1} if segments else ():
                found = dpu.retrieve(keys_of(number, 1), [bytearray(_BLOCK_BYTES)])
                _require(bool(found.ok.all()), "a block of the files cannot be read")
            key = os.urandom(KEY_BYTES)
            stored = dpu.store([key], [bytes(_BLOCK_BYTES)], persistent=True)
            _require(bool(stored.ok.all()), "a block cannot be stored")
        if kills:
            agent.kill()
    return cost


def _tier_for(blocks: int) -> tuple[int, int]:
    """Return the capacity in bytes, and the blocks of a segment."""
    capacity_bytes = int(_CAPACITY_PER_BYTE * blocks * _BLOCK_BYTES)
    usual_bytes = fitting_segment_bytes(capacity_bytes, _BLOCK_BYTES, _BLOCK_BYTES, 0)
    return capacity_bytes, usual_bytes // _BLOCK_BYTES


def _starts(rounds: int, progress: Progress, blocks: int) -> list[BenchResult]:
    capacity_bytes, segment_blocks = _tier_for(blocks)
    log = SparseLog(_BLOCK_BYTES, segment_blocks)
    segments = blocks // log.blocks_per_segment
    progress(f"writing {segments} files for a tier of {capacity_bytes / 1e12:.3g} TB")
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-scale-") as name:
        log.write(full := Path(name, "full"), segments)
        log.write(empty := Path(name, "empty"), 0)
        measure_empty = partial(_start_cost, empty, capacity_bytes, 0, kills=False)
        measure_full = partial(_start_cost, full, capacity_bytes, segments)
        measure_empty()  # it may compile kernels
        costs = []
        for number in range(rounds):
            progress(f"round {number + 1} of {rounds}: starts with {blocks} blocks")
            base = np.array(measure_empty())
            both = np.array([measure_full(kills=True), measure_full(kills=False)])
            costs.append((both - base) / (segments * log.blocks_per_segment))
    clean, killed = np.array(costs).transpose(1, 2, 0).tolist()
    (rest_bytes, peak_bytes, clean_us), (*_, killed_us) = clean, killed
    rows = (
        ("memory", "B a block", rest_bytes, 128),
        ("peak", "B a block", peak_bytes, 200),
        ("start", "us a block", clean_us, 2.9),
        ("start-after-kill", "us a block", killed_us, 2.9),
    )
    return [
        summarise(f"{NAME}-{row}-{blocks}", unit, values, "the budget", [most] * rounds, _AT_MOST)
        for row, unit, values, most in rows
    ]


def _members_bytes(capacity_bytes: int, segment_blocks: int, segments: int) -> float:
    """The files are new each time, because members remember each other in them."""
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-scale-") as name:
        folders = [Path(name, "first"), Path(name, "second")]
        for at, folder in enumerate(folders):
            keys = partial(_later_keys, at * segments)
            SparseLog(_BLOCK_BYTES, segment_blocks, keys).write(folder, segments)
        setting = f"nvme.capacity_bytes={capacity_bytes}"
        return member_bytes(_agent, folders, setting, segments * segment_blocks)


def _later_keys(skipped_segments: int, segment: int, count: int) -> KeyArray:
    return keys_of(skipped_segments + segment, count)


def _members(rounds: int, progress: Progress, blocks: int) -> BenchResult:
    capacity_bytes, segment_blocks = _tier_for(blocks)
    measure = partial(_members_bytes, capacity_bytes, segment_blocks)
    segments, values = blocks // segment_blocks, []
    measure(0)  # it may compile kernels
    for number in range(rounds):
        progress(f"round {number + 1} of {rounds}: two members with {blocks} blocks each")
        values.append((measure(segments) - measure(0)) / (segments * segment_blocks))
    name = f"{NAME}-member-memory-{blocks}"
    return summarise(name, "B a block", values, "the budget", [180] * rounds, _AT_MOST)


def _step_cost(root: Path, segments: int) -> _StepCost:
    log = SparseLog(_SHORT_BLOCK_BYTES, 8)
    capacity_bytes = (segments * 11 // 10 + 100) * log.segment_bytes
    settings = f"nvme.capacity_bytes={capacity_bytes}", f"store.block_bytes={log.block_bytes}"
    with tempfile.TemporaryDirectory(dir=root) as name:
        log.write(folder := Path(name, "files"), segments)
        with (
            _agent([folder], *settings) as agent,
            host_driver.connect_sync(agent.control, config=_DRIVER) as dpu,
        ):

            def spent_ms(call: Callable[[], object], times: int) -> float:
                began_s = cpu_seconds(agent.pid)
                for _ in range(times):
                    call()
                return 1000 * (cpu_seconds(agent.pid) - began_s) / times

            keys, block = iter(keys_of(segments, _CALLS)), bytes(log.block_bytes)
            return _StepCost(
                spent_ms(lambda: dpu.store([bytes(next(keys))], [block], persistent=True), _CALLS),
                spent_ms(dpu.stats, _CALLS),
                spent_ms(partial(time.sleep, _IDLE_S), 1) / _IDLE_S,
            )


def _hits(root: Path, *, restarts: bool) -> int:
    """Store prompts until the files evict, and count the blocks of those from before a restart."""
    prompts, found = keys_of(0, 24 * 32).reshape(24, 32, -1), 0
    settings = ["nvme.capacity_bytes=12MiB", "nvme.segment_bytes=560KiB", "nvme.prefetch=none"]
    settings += ["store.capacity_bytes=2MiB", f"store.block_bytes={_SHORT_BLOCK_BYTES}"]
    with tempfile.TemporaryDirectory(dir=root) as name:
        folders = [Path(tempfile.mkdtemp(dir=name)) for _ in range(4)]
        for part in np.split(prompts, [18] if restarts else []):
            with (
                _agent(folders, *settings) as agent,
                host_driver.connect_sync(agent.control, config=_DRIVER) as dpu,
            ):
                for keys in np.split(part.reshape(-1, prompts.shape[2]), 2 * len(part)):
                    dpu.store(keys, [bytes(_SHORT_BLOCK_BYTES)] * len(keys))
                found = sum(map(dpu.match, prompts[10:18]))
    return found


def run(
    rounds: int,
    progress: Progress,
    blocks: Sequence[int] = BLOCKS,
    segments: Sequence[int] = SEGMENTS,
) -> Report:
    """Measure starts and members by blocks, walks, and steps with two numbers of segments."""
    report = Report([result for each in blocks for result in _starts(rounds, progress, each)])
    report.results += [_members(rounds, progress, each) for each in blocks]
    report.results += walks(NAME, _agent, progress, min(max(blocks), BLOCKS[-1]))
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-scale-") as name:
        sizes = {f"{each} segments": partial(_step_cost, Path(name), each) for each in segments}
        costs = alternate(rounds, sizes, progress, report, warm_up=False)
        (fewer, small), (_, large) = costs.items()
        ends = {str(each): partial(_hits, Path(name), restarts=each) for each in (True, False)}
        restarted, running = alternate(rounds, ends, progress, report, warm_up=False).values()
    for at, step in enumerate(("store", "status", "idle-second")):
        values, others = ([cost[at] for cost in side] for side in (large, small))
        report.results.append(summarise(f"{NAME}-{step}", "ms", values, fewer, others, _FLAT))
    hits = summarise(f"{NAME}-restart-hits", "blocks", restarted, "no restart", running, _SAME_HITS)
    report.results.append(hits)
    return report
