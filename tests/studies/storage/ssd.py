"""``ssd``: a full SSD tier through the driver, against a fresh one and fio on the same disk.

Retrieved blocks are eight times the agent's memory and are read in turn, so none is a memory hit.
fio reads blocks of the same size at random, with as many in flight as one call has.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

import host_driver
from kvlane.errors import KvlaneError
from kvlane.kernels.native.rawmem import crc32
from kvlane.kernels.native.records import Address
from kvlane_tools.bench import workload
from kvlane_tools.bench.peers.interface import PeerUnavailableError
from kvlane_tools.bench.report import (
    Better,
    FailedBench,
    Goal,
    MissingPeer,
    Report,
    summarise,
    unrivalled,
)
from kvlane_tools.bench.rounds import Measure, Progress, alternate, cpu_seconds_per_gb, rate_gbps
from kvlane_tools.bench.workload import MIB, PCIE, BenchHost, require_moved
from tests.studies.data_path.idle import cpu_seconds
from tests.studies.features.flooder import MAX_CALLERS, Flooder
from tests.studies.full_tier import stores
from tests.studies.full_tier.agent import TierShape
from tests.studies.full_tier.flood import StoreFlood
from tests.studies.peers.fio import FIO, Fio

NAME = "ssd"
GOAL_RATE, GOAL_PROCESSOR, GOAL_P99 = Goal(0.85), Goal(2, Better.LOWER), Goal(2, Better.LOWER)
BLOCKS = {"64KiB": 64 << 10, "2MiB": 2 * MIB}
PARTS = (*BLOCKS, "flood", "parity", "mixed", "segments")
_OURS, _OUR_TIME, _MEMORY_TIME, _FIO_TIME, _SUM_TIME = "ours", "SSD", "memory", "fio's", "checksum"
_MEMORY_PART, _FIRST_FLOODED_KEY = 8, 1 << 40


@dataclass(frozen=True, slots=True)
class SsdSize:
    """The size of the workload."""

    stored_bytes: int = 2048 * MIB
    call_bytes: int = 32 * MIB
    seconds: float = 1.0
    """The duration of a turn that measures latency."""
    segments_mib: tuple[int, int] = (32, 512)

    @property
    def shape(self) -> TierShape:
        """The agent, whose tier holds the stored bytes twice."""
        return TierShape(self.stored_bytes // _MEMORY_PART, 2 * self.stored_bytes)


SIZE = SsdSize()


class _Scene:
    """An agent with a full tier, and a connection to it."""

    def __init__(self, size: SsdSize, label: str, undo: ExitStack) -> None:
        self.size, self._undo = size, undo
        self.folder = Path(undo.enter_context(tempfile.TemporaryDirectory(prefix="kvlane-bench-")))
        self.agent = undo.enter_context(size.shape.started())
        self.filling = StoreFlood(self.agent.control, size.shape, stores.COMMANDS[label])
        self.filling.turn_over()
        config = replace(workload.driver_config(PCIE, MAX_CALLERS), spin_us=0)
        self.dpu = undo.enter_context(host_driver.connect_sync(self.agent.control, config=config))

    def agent_seconds_per_gb(
        self, host: BenchHost, batches: list[np.ndarray], repeat: int
    ) -> float:
        """Retrieve, and return the agent's processor time."""
        before_s = cpu_seconds(self.agent.pid)
        nbytes = host.retrieve(batches, repeat)
        return (cpu_seconds(self.agent.pid) - before_s) / (nbytes / 1e9)

    def flooder(self) -> Flooder:
        """Start a tenant whose blocks all lie on SSD."""
        blocks = self.size.stored_bytes // MIB
        flooder = Flooder(self.agent.control, PCIE, _FIRST_FLOODED_KEY, blocks)
        return self._undo.enter_context(closing(flooder))


def _retrieves(scene: _Scene, label: str, rounds: int, progress: Progress) -> Report:
    report, size, block_bytes = Report(), scene.size, BLOCKS[label]
    host = BenchHost(scene.dpu, block_bytes, size.call_bytes // block_bytes)
    batches = host.new_keys(size.stored_bytes // size.call_bytes)
    for keys in batches:
        require_moved(scene.dpu.store(keys, host.rows, persistent=True).statuses)

    def memory_hits() -> float:
        host.retrieve(batches[-1:], 1)
        return scene.agent_seconds_per_gb(host, batches[-1:], len(batches))

    def checksums() -> int:
        for _ in batches:
            crc32(0, Address(host.rows.ctypes.data), host.rows.nbytes)
        return size.stored_bytes

    sides: dict[str, Measure] = {
        _OURS: lambda: rate_gbps(lambda: host.retrieve(batches, 1)),
        _OUR_TIME: lambda: scene.agent_seconds_per_gb(host, batches, 1),
        _MEMORY_TIME: memory_hits,
        _SUM_TIME: lambda: cpu_seconds_per_gb(checksums),
    }
    try:
        fio = Fio(scene.folder, block_bytes, host.depth, size.stored_bytes)
        fio.write_gbps()
        sides |= {FIO: fio.read_gbps, _FIO_TIME: fio.read_seconds_per_gb}
    except PeerUnavailableError as error:
        report.miss([MissingPeer(FIO, str(error))])
    values, name = alternate(rounds, sides, progress, report), f"{NAME}-retrieve-{label}"
    if not values.keys() >= {FIO, _FIO_TIME}:
        report.results.append(unrivalled(name, "GB/s", values[_OURS], FIO, GOAL_RATE))
        return report
    # A memory hit costs the agent what its emulated NIC costs.
    ours = np.subtract(values[_OUR_TIME], values[_MEMORY_TIME]).tolist()
    theirs = np.add(values[_FIO_TIME], values[_SUM_TIME]).tolist()
    report.results += [
        summarise(name, "GB/s", values[_OURS], FIO, values[FIO], GOAL_RATE),
        summarise(
            f"{NAME}-cpu-{label}", "CPU s/GB", ours, "fio and a checksum", theirs, GOAL_PROCESSOR
        ),
    ]
    return report


def _beside_a_flood(scene: _Scene, rounds: int, progress: Progress) -> Report:
    report, flooder, flood_gbps = Report(), scene.flooder(), list[float]()
    host = BenchHost(scene.dpu, BLOCKS["64KiB"], 1)
    host.store(batches := host.new_keys(1))

    def p99_us() -> float:
        spent_s, stop_s = list[float](), time.perf_counter() + scene.size.seconds
        while not spent_s or time.perf_counter() < stop_s:
            begun_s = time.perf_counter()
            host.retrieve(batches, 1)
            spent_s.append(time.perf_counter() - begun_s)
        return float(np.percentile(spent_s, 99)) * 1e6

    def flooded_p99_us() -> float:
        flooder.tell(MAX_CALLERS // 4)
        flooder.answer()
        try:
            return p99_us()
        finally:
            flooder.tell(0)
            flood_gbps.append(flooder.answer())

    def flood_alone_gbps() -> float:
        flooder.tell(MAX_CALLERS // 4)
        flooder.answer()
        time.sleep(scene.size.seconds)
        flooder.tell(0)
        return flooder.answer()

    sides = {"flood": flood_alone_gbps, "alone": p99_us, "flooded": flooded_p99_us}
    values = alternate(rounds, sides, progress, report)
    report.results += [
        summarise(
            f"{NAME}-p99", "us", values["flooded"], "without the flood", values["alone"], GOAL_P99
        ),
        summarise(f"{NAME}-flood", "GB/s", flood_gbps[-rounds:], "alone", values["flood"]),
    ]
    return report


def _part(part: str, size: SsdSize, rounds: int, progress: Progress) -> Report:
    if part == "segments":
        return stores.by_segment(size.shape, size.segments_mib, rounds)
    # The readable part depends on the number of segments, which a smaller tier keeps.
    small = replace(size.shape, tier_bytes=size.stored_bytes * 3 // 4)
    if part == "parity":
        striped = replace(small, data_directories=3, parity=1, settings=("block_bytes=64KiB",))
        return stores.readable(part, stores.full_rounds("64KiB", striped, rounds), striped)
    if part == "mixed":
        mixed = replace(small, settings=("block_bytes=2MiB",))
        return stores.readable(part, stores.full_rounds(part, mixed, rounds), mixed)
    with ExitStack() as undo:
        if part == "flood":
            return _beside_a_flood(_Scene(size, "2MiB", undo), rounds, progress)
        scene = _Scene(size, part, undo)
        report = stores.against_fresh(part, scene.filling, size.shape, rounds, progress)
        report.extend(_retrieves(scene, part, rounds, progress))
        return report


def run(
    rounds: int, progress: Progress, size: SsdSize = SIZE, parts: Sequence[str] = PARTS
) -> Report:
    """Run the benchmark. A part that fails goes into the report, and the others still run."""
    report = Report()
    for part in parts:
        progress(f"{part}: turning the tier over")
        try:
            report.extend(_part(part, size, rounds, progress))
        except KvlaneError as error:
            report.failed.append(FailedBench(f"{NAME}-{part}", str(error)))
    return report
