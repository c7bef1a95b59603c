"""``network``: kvlane over TCP between network namespaces, beside Redis, Mooncake and iperf3."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path

from kvlane.control.tls import make_certificates
from kvlane.errors import KvlaneError
from kvlane_tools.bench.data_path.trace import first_chains, room_blocks
from kvlane_tools.bench.network import impairments
from kvlane_tools.bench.network.lab import Lab
from kvlane_tools.bench.network.stores import (
    LabIperf,
    LabKvlane,
    LabMooncake,
    LabPeer,
    LabRedis,
    LabStore,
    StoreSetup,
)
from kvlane_tools.bench.network.turns import (
    CAPACITY_BYTES,
    UNITS,
    BlockTurns,
    Readings,
    stream_turn,
    trace_turn,
)
from kvlane_tools.bench.peers.interface import turn
from kvlane_tools.bench.peers.registry import start
from kvlane_tools.bench.report import BenchResult, FailedBench, Goal, Report, summarise, unrivalled
from kvlane_tools.bench.rounds import Progress, alternate

NAME = "network"
_REQUESTS = 200
_CLUSTER_REQUESTS = 600
"""A chat trace's first requests share few blocks, so members would hardly fetch from each other."""
Measured = dict[str, list[Readings]]
"""Each product's turns."""


@dataclass(frozen=True, slots=True)
class NetworkRow:
    """A link, a workload and its targets."""

    redis_goals: Mapping[str, float]
    """The least ratio to Redis, by quantity."""
    other_goals: Mapping[str, float] = field(default_factory=dict)
    """The least ratio of those quantities to other peers, by peer."""
    impair: impairments.Impairment | None = None
    has_tls: bool = False
    trace_block_bytes: int = 0
    """The block size of the trace; 0 moves long blocks instead."""
    members: int = 1


ROWS = {
    "clean": NetworkRow({"retrieve": 2, "store": 1}, {LabMooncake.name: 1, LabIperf.name: 0.7}),
    "delay": NetworkRow({"retrieve": 1.5, "store": 0.9}, impair=impairments.delay),
    "loss": NetworkRow({"retrieve": 0.9, "store": 0.9}, impair=impairments.loss),
    "bottleneck": NetworkRow({"retrieve": 0.9, "store": 0.9}, impair=impairments.bottleneck),
    "tls": NetworkRow({"retrieve": 1, "store": 1}, has_tls=True),
    "chat-16k": NetworkRow({"requests": 2.5}, trace_block_bytes=16 << 10),
    "chat-64k": NetworkRow({"requests": 2.5}, trace_block_bytes=64 << 10),
    "members-16k": NetworkRow({"requests": 1.5}, trace_block_bytes=16 << 10, members=3),
    "members-64k": NetworkRow({"requests": 1.5}, trace_block_bytes=64 << 10, members=3),
}


def run(
    rounds: int, progress: Progress, trace: Path | None = None, rows: Sequence[str] = ()
) -> Report:
    """Measure some rows, or all. Each has a new lab, so the others go on after a failure."""
    report = Report()
    first_chains(trace, _REQUESTS)  # a bad file fails before the first row
    for name in dict.fromkeys(rows or ROWS):
        row = ROWS[name]
        progress(f"{NAME}-{name}")
        with closing(Lab(row.members)) as lab:
            try:
                with ExitStack() as undo:
                    trial = _Trial(row, lab, undo, report, rounds, progress)
                    measured = trial.serve(trace) if row.trace_block_bytes else trial.move_blocks()
            except (KvlaneError, RuntimeError) as error:
                report.failed.append(FailedBench(f"{NAME}-{name}", str(error)))
            else:
                report.results += results_of(name, measured)
    return report


@dataclass(frozen=True, slots=True)
class _Trial:
    """The measurement of one row."""

    row: NetworkRow
    lab: Lab
    undo: ExitStack
    report: Report
    rounds: int
    progress: Progress

    def move_blocks(self) -> Measured:
        ours, peers = self._start_stores(CAPACITY_BYTES)
        blocks = {store: BlockTurns(store) for store in (ours, *peers)}
        filled = self._once({store: each.fill for store, each in blocks.items()})
        sides: dict[LabPeer, Callable[[], Readings]] = {
            store: each.measure for store, each in blocks.items() if store.name in filled
        }
        if iperf := start(LabIperf.name, partial(LabIperf, self.lab), self.undo, self.report):
            sides[iperf] = partial(stream_turn, iperf)
        if self.row.impair:
            self.row.impair(self.lab, self.undo)
        measured = alternate(self.rounds, _by_name(sides), self.progress, self.report)
        blocks[ours].verify()
        return measured

    def serve(self, trace: Path | None) -> Measured:
        chains = first_chains(trace, _CLUSTER_REQUESTS if self.row.members > 1 else _REQUESTS)
        block_bytes = self.row.trace_block_bytes
        ours, peers = self._start_stores(room_blocks(chains) * block_bytes)
        sides: dict[LabPeer, Callable[[], Readings]] = {
            store: partial(trace_turn, store, chains, block_bytes, count())
            for store in (ours, *peers)
        }
        with ours.fetching_over_tcp(block_bytes) if self.row.members > 1 else nullcontext():
            self._once(sides)  # with the round that warms up, this fills the stores
        return alternate(self.rounds, _by_name(sides), self.progress, self.report)

    def _start_stores(self, capacity_bytes: int) -> tuple[LabKvlane, list[LabStore]]:
        row = self.row
        folder = Path(self.undo.enter_context(tempfile.TemporaryDirectory(prefix="kvlane-lab-")))
        if row.has_tls:
            make_certificates(folder, [server.ipv4 for server in self.lab.servers], ["host"])
        setup = StoreSetup(self.lab, folder, capacity_bytes, row.has_tls, row.trace_block_bytes > 0)
        ours = self.undo.enter_context(closing(LabKvlane(setup)))
        kinds: dict[str, Callable[[StoreSetup], LabStore]] = {LabRedis.name: LabRedis}
        if not row.has_tls and row.members == 1:
            kinds[LabMooncake.name] = LabMooncake
        peers = [start(name, partial(kinds[name], setup), self.undo, self.report) for name in kinds]
        return ours, [peer for peer in peers if peer]

    def _once(self, sides: Mapping[LabPeer, Callable[[], Readings]]) -> list[str]:
        """Give each side an uncounted turn; return the names of those that have not failed."""
        return list(alternate(0, _by_name(sides), self.progress, self.report))


def _by_name(sides: Mapping[LabPeer, Callable[[], Readings]]) -> dict[str, Callable[[], Readings]]:
    """Peers are paused between their turns. kvlane is not, or its sessions would expire."""
    return {
        peer.name: side if isinstance(peer, LabKvlane) else turn(peer, side)
        for peer, side in sides.items()
    }


def results_of(row_name: str, measured: Measured) -> Iterator[BenchResult]:
    """Compare each quantity of kvlane with each peer's."""
    row = ROWS[row_name]
    for quantity in measured[LabKvlane.name][0]:
        name = f"{NAME}-{row_name}-{quantity}"
        unit = UNITS[quantity]
        values = {side: [each[quantity] for each in turns] for side, turns in measured.items()}
        ours = values.pop(LabKvlane.name)
        goals = {}
        if quantity in row.redis_goals:
            goals = {peer: Goal(ratio) for peer, ratio in row.other_goals.items()}
            goals[LabRedis.name] = Goal(row.redis_goals[quantity])
        for peer, theirs in values.items():
            if all(theirs):
                yield summarise(name, unit, ours, peer, theirs, goals.get(peer))
        for peer, goal in goals.items():
            if peer not in values:
                yield unrivalled(name, unit, ours, peer, goal)
