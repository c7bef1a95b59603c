"""``network``: kvlane over TCP between network namespaces, beside other stores and a socket.

- Servers run on one half of the processors, and clients on the other. On an impaired link, each
  store first runs for 2 s in each direction.
- A turn stores new keys for 0.1 s, and then retrieves for as long. Untimed calls come first,
  because TCP's window shrinks in a pause. The bytes of the last call are compared.
- The best store is the better of Valkey and memcached in each round. The bare socket has a ring of
  memory, without keys or checks.
- Rows that end in ``-cpu`` have the processor time of clients and servers. With a delay, they lack
  the part of Linux's receive path that runs in the delaying process.
- A request of the rows ``chat`` and ``members`` is a match, a retrieve and a store. ``members`` has
  three nodes beside three sharded Valkeys, all on the same processors, and whole conversations of
  600 blocks of 2 MiB. Its requests go to the nodes in turn.
"""

from __future__ import annotations

import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from pathlib import Path

import numpy as np

from kvlane.control.tls import make_certificates
from kvlane.errors import KvlaneError
from kvlane.trace import read_trace
from kvlane_tools.bench.lab import Lab
from kvlane_tools.bench.peers.interface import turn
from kvlane_tools.bench.report import BenchResult, FailedBench, Goal, Report, summarise, unrivalled
from kvlane_tools.bench.rounds import Progress, alternate
from kvlane_tools.bench.workload import MIB
from kvlane_tools.replay.chat import chat_requests
from tests.studies.data_path.trace import first_chains, room_blocks
from tests.studies.network.rows import CALL_ROWS, TRACE_ROWS, NetworkRow
from tests.studies.network.stores import (
    LabKvlane,
    LabMemcached,
    LabMooncake,
    LabShardedValkeys,
    LabSocket,
    LabStore,
    LabValkey,
    LabValkeyOfFourSockets,
    StoreSetup,
)
from tests.studies.network.turns import UNITS, Turn, calls_turn, settle, trace_turn
from tests.studies.peers.registry import start

NAME = "network"
BEST_STORE = "best store"
"""The better of Valkey and memcached in each round."""
_CAPACITY_BYTES = 256 * MIB
_FILL_BYTES = 352 * MIB
"""More than the capacity, since Valkey has room for its overhead too."""
_REQUESTS = 200
_CLUSTER_BLOCKS = 600
_CLUSTER_ROOM = 1.5
"""Valkey's allocator rounds a block of 2 MiB up by a quarter."""
Measured = dict[str, list[Turn]]
"""Each product's turns."""


def default_rows(trace: Path | None) -> tuple[str, ...]:
    """Return the names of the calls that have a target; with a trace, also of its rows."""
    return (*CALL_ROWS, *(TRACE_ROWS if trace else ()))


def run(rounds: int, progress: Progress, trace: Path | None, rows: Sequence[NetworkRow]) -> Report:
    """Measure the rows. Each has a new lab, so the others go on after a failure."""
    report = Report()
    first_chains(trace, _REQUESTS)  # a bad file fails before the first row
    for row in rows:
        progress(f"{NAME}-{row.name}")
        with closing(Lab(row.members)) as lab:
            try:
                with ExitStack() as undo:
                    trial = _Trial(row, lab, undo, report, rounds, progress)
                    measured = trial.repeat_calls() if row.blocks else trial.serve(trace)
            except (KvlaneError, RuntimeError) as error:
                report.failed.append(FailedBench(f"{NAME}-{row.name}", str(error)))
            else:
                report.results += results_of(row, measured)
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

    def repeat_calls(self) -> Measured:
        row = self.row
        if row.impair:  # first, because connections remember the link that they have met
            row.impair(self.lab, self.undo)
        ours, peers = self._start_stores(_CAPACITY_BYTES)
        sizes = {"blocks": row.blocks, "block_bytes": row.block_bytes, "nbytes": _FILL_BYTES}
        stores = ours, *peers
        filled = self._once({each: partial(each.client.call, "fill", **sizes) for each in stores})
        if row.impair:
            filled = self._once({each: partial(settle, each) for each in filled})
        call_bytes = row.blocks * row.block_bytes
        sides = {each: partial(calls_turn, each, call_bytes) for each in filled}
        return alternate(self.rounds, _by_name(sides), self.progress, self.report)

    def serve(self, trace: Path | None) -> Measured:
        if self.row.members > 1:
            chains, room = _first_conversations(trace), int(_CLUSTER_ROOM * _CLUSTER_BLOCKS)
        else:
            room = room_blocks(chains := first_chains(trace, _REQUESTS))
        block_bytes = self.row.block_bytes
        ours, peers = self._start_stores(room * block_bytes)
        sides = {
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
        setup = StoreSetup(self.lab, folder, capacity_bytes, row.has_tls, not row.blocks)
        ours = self.undo.enter_context(closing(LabKvlane(setup)))
        kinds: list[type[LabStore]] = [LabShardedValkeys if row.members > 1 else LabValkey]
        kinds += [LabMemcached, LabSocket] if row.blocks else []
        kinds += [LabValkeyOfFourSockets] if row.is_far else []
        kinds += [LabMooncake] if not row.has_tls and row.members == 1 else []
        peers = [start(kind.name, partial(kind, setup), self.undo, self.report) for kind in kinds]
        return ours, [peer for peer in peers if peer]

    def _once(self, sides: Mapping[LabStore, Callable[[], object]]) -> list[LabStore]:
        """Give each side an uncounted turn; return those that have not failed."""
        left = alternate(0, _by_name(sides), self.progress, self.report)
        return [store for store in sides if store.name in left]


def _first_conversations(trace: Path | None) -> list[list[int]]:
    """Return all requests of as many conversations as fit. A second block tells a conversation."""
    requests = read_trace(trace) if trace else islice(chat_requests(1), _REQUESTS)
    chains = [list(request.block_ids) for request in requests if request.block_ids]
    conversations, blocks, chosen = defaultdict(set), set[int](), set()
    for chain in chains:
        conversations[*chain[:2]].update(chain)
    for first, own in conversations.items():
        if len(blocks | own) <= _CLUSTER_BLOCKS:
            blocks |= own
            chosen.add(first)
    return [chain for chain in chains if (*chain[:2],) in chosen]


def _by_name[T](sides: Mapping[LabStore, Callable[[], T]]) -> dict[str, Callable[[], T]]:
    """Peers are paused between their turns. kvlane is not, or its sessions would expire."""
    return {
        peer.name: side if isinstance(peer, LabKvlane) else turn(peer, side)
        for peer, side in sides.items()
    }


def results_of(row: NetworkRow, measured: Measured) -> Iterator[BenchResult]:
    """Compare each quantity of kvlane with each peer's, and with the best store's."""
    for quantity in measured[LabKvlane.name][0].values:
        values = {side: [t.values[quantity] for t in turns] for side, turns in measured.items()}
        yield from _compared(row, quantity, UNITS[quantity], values)
    if row.blocks:  # a single turn has too few STOREs for a percentile
        p99_us = {
            side: [1e6 * float(np.percentile([s for each in turns for s in each.stores_s], 99))]
            for side, turns in measured.items()
        }
        yield from _compared(row, "store-p99", "us", p99_us)


def _compared(
    row: NetworkRow, quantity: str, unit: str, values: dict[str, list[float]]
) -> Iterator[BenchResult]:
    name, ours = f"{NAME}-{row.name}-{quantity}", values.pop(LabKvlane.name)
    rival = BEST_STORE if row.blocks else (LabShardedValkeys if row.members > 1 else LabValkey).name
    if LabValkey.name in values and LabMemcached.name in values:
        better = max if unit == "MB/s" else min
        values = {rival: [*map(better, values[LabValkey.name], values[LabMemcached.name])]} | values
    goal = Goal(row.goals[quantity]) if quantity in row.goals else None
    if rival not in values:
        yield unrivalled(name, unit, ours, rival, goal)
    for peer, theirs in values.items():
        if all(theirs):
            yield summarise(name, unit, ours, peer, theirs, goal if peer == rival else None)
