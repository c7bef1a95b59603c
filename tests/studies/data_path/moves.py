"""``retrieve-pcie``, ``store-pcie``, ``retrieve-udp`` and ``store-udp``: block throughput.

Each is compared with the link's limit, with other stores, and with NIXL over a similar transport.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum

from kvlane_tools.bench.peers.interface import turn
from kvlane_tools.bench.report import BenchResult, Goal, Report, summarise
from kvlane_tools.bench.rounds import Measure, Progress, Rounds, alternate, best
from kvlane_tools.bench.workload import PCIE, UDP
from tests.studies.data_path import transfer
from tests.studies.peers.mooncake import MOONCAKE
from tests.studies.peers.nixl import NixlPath
from tests.studies.peers.registry import STORES, PeerLoad, start_nixl, start_stores


@dataclass(frozen=True, slots=True)
class MoveGoals:
    """The targets for our rate, as multiples of each reference."""

    limit: Goal
    stores: Goal
    nixl: Goal
    concurrent: Goal | None = None


def transfer_rows(
    name: str, values: Rounds, limit: str, stores: Sequence[str], goals: MoveGoals
) -> list[BenchResult]:
    """Compare our side with the limit, the best store and NIXL, then list the other results."""
    ours = values[transfer.OURS]
    rows = [summarise(name, transfer.GBPS, ours, limit, values[limit], goals.limit)]
    winner = best(values, stores)
    if winner is not None:
        reference = f"best store: {winner}"
        rows.append(summarise(name, transfer.GBPS, ours, reference, values[winner], goals.stores))
    rows += [
        summarise(name, transfer.GBPS, ours, path.value, values[path.value], goals.nixl)
        for path in NixlPath
        if path.value in values
    ]
    rows += [
        summarise(name, transfer.GBPS, ours, store, values[store])
        for store in stores
        if store != winner and store in values
    ]
    if transfer.OURS_CONCURRENT in values:
        concurrent = f"{name}-concurrent"
        rows.append(
            summarise(
                concurrent,
                transfer.GBPS,
                values[transfer.OURS_CONCURRENT],
                limit,
                values[limit],
                goals.concurrent,
            )
        )
    return rows


class MoveDirection(Enum):
    """The command that is measured."""

    RETRIEVE = "retrieve"
    STORE = "store"


@dataclass(frozen=True, slots=True)
class Move:
    """The benchmark of one direction over one link."""

    direction: MoveDirection
    link: str
    goals: MoveGoals
    size: transfer.Size
    nixl: NixlPath
    stores: tuple[str, ...] = tuple(STORES)
    """The peers to compare with, if they are installed."""

    @property
    def name(self) -> str:
        """The name of the benchmark and its results."""
        return f"{self.direction.value}-{self.link}"

    @property
    def limit(self) -> str:
        """The name of the link's throughput limit."""
        return transfer.LIMIT_NAMES[self.link]


_UDP_SIZE = transfer.Size(repeat=8)
_UDP_GOALS = MoveGoals(limit=Goal(0.75), stores=Goal(1.5), nixl=Goal(1.5))

_PCIE_RETRIEVE_GOALS = MoveGoals(
    limit=Goal(0.75), stores=Goal(2), nixl=Goal(1.3), concurrent=Goal(0.8)
)
_PCIE_STORE_GOALS = MoveGoals(limit=Goal(0.6), stores=Goal(2), nixl=Goal(1.1))
MOVES = (
    Move(
        MoveDirection.RETRIEVE, PCIE, _PCIE_RETRIEVE_GOALS, transfer.Size(), NixlPath.SHARED_MEMORY
    ),
    Move(MoveDirection.STORE, PCIE, _PCIE_STORE_GOALS, transfer.Size(), NixlPath.SHARED_MEMORY),
    Move(MoveDirection.RETRIEVE, UDP, _UDP_GOALS, _UDP_SIZE, NixlPath.TCP, (MOONCAKE,)),
    Move(MoveDirection.STORE, UDP, _UDP_GOALS, _UDP_SIZE, NixlPath.TCP, (MOONCAKE,)),
)
"""The benchmarks in running order."""


def run(move: Move, rounds: int, progress: Progress) -> Report:
    """Run the benchmark."""
    report, size = Report(), move.size
    retrieves = move.direction is MoveDirection.RETRIEVE
    with ExitStack() as undo:
        host = transfer.open_host(move.link, size, undo)
        sides: dict[str, Measure] = {
            transfer.OURS: transfer.our_retrieve(host, size)
            if retrieves
            else transfer.our_store(host, size),
            move.limit: transfer.limit_of(move.link, size, undo, stores=not retrieves),
        }
        if retrieves:
            sides[transfer.OURS_CONCURRENT] = transfer.ConcurrentHost(move.link, size, undo).measure
        load = PeerLoad(size.block_bytes, size.depth)
        stores = start_stores(load, undo, report, move.stores)
        for store in stores:
            turns = transfer.StoreTurns(store, size)
            sides[store.name] = turn(store, turns.get_gbps if retrieves else turns.put_gbps)
        nixl = start_nixl(move.nixl, load, size.stored, undo, report)
        if nixl is not None:
            rate = nixl.retrieve_gbps if retrieves else nixl.store_gbps
            sides[nixl.name] = turn(nixl, lambda: rate(size.repeat))
        values = alternate(rounds, sides, progress, report)
    names = [store.name for store in stores]
    report.results += transfer_rows(move.name, values, move.limit, names, move.goals)
    return report
