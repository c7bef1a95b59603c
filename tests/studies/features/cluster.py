"""``cluster``: members against a single agent, and the directory's table against a dict."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory, mkdtemp

import numpy as np

import host_driver
from dpu_agent.cluster.protocol.directory.table import EntryTable
from dpu_agent.cluster.protocol.limits import FINGERPRINT_BITS, HOLDERS_PER_ANSWER
from kvlane.capsule import KeyArray
from kvlane.errors import KvlaneError
from kvlane_tools.bench.report import BenchResult, Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Measure, Progress, alternate, median_us, per_second, rate_gbps
from kvlane_tools.bench.workload import LINKS, MIB, UDP, BenchHost, bench_keys, driver_config
from kvlane_tools.cluster.local import LocalAgent, LocalCluster

NAME = "cluster"
_GOAL = Goal(0.45)
_DEPTH, _BATCHES, _REPEAT = 16, 32, 2
_CALLERS, _MATCHES = (1, 4), 300
_TWO_COPIES = "--set=cluster.shared={copies: 2}"
_PLACED = "--set=cluster.shared={mirror_members: 0, directory_replicas: 1}"
_ENTRIES, _HOLDERS, _CHAIN = 1_000_000, 1000, 128


def run(rounds: int, progress: Progress) -> Report:
    """Measure on both links, with the directory of a large cluster, and with files."""
    report = Report()
    for link, is_placed in (*((link, False) for link in LINKS), (UDP, True)):
        with ExitStack() as undo:
            report.results += _in_memory(_Comparer(rounds, progress, link, is_placed), undo)
    with ExitStack() as undo:
        report.results += _with_files(_Comparer(rounds, progress, UDP, False), undo)
    report.results += _directory(rounds, progress)
    return report


@dataclass(frozen=True, slots=True)
class _Comparer:
    rounds: int
    progress: Progress
    link: str
    is_placed: bool

    def cluster(self, undo: ExitStack, *options: str) -> LocalCluster:
        links = f"--link={self.link}", f"--set=cluster.device_options={{link: {self.link}}}"
        return undo.enter_context(
            closing(LocalCluster(*links, *[_PLACED] * self.is_placed, *options))
        )

    def __call__(
        self, name: str, ours: Measure, reference: Measure, against: str, goal: Goal
    ) -> BenchResult:
        values = alternate(
            self.rounds, {name: ours, "reference": reference}, self.progress, Report()
        )
        row = f"{NAME}-{name}-{self.link}{'-placed' * self.is_placed}"
        unit = "us" if goal.better is Better.LOWER else "GB/s"
        return summarise(row, unit, values[name], against, values["reference"], goal)


def _in_memory(compare: _Comparer, undo: ExitStack) -> list[BenchResult]:
    """The reader has room for a quarter of the blocks, so each is fetched each time."""
    cluster, blocks, link = compare.cluster(undo), _DEPTH * _BATCHES, compare.link
    # The reader starts first, since a newcomer would be given blocks.
    reader = cluster.add(f"--capacity={blocks // 4 * MIB}")
    holders = [
        cluster.add(f"--capacity={size * MIB}") for size in (2 * blocks, blocks // 2, blocks // 2)
    ]
    cluster.settle()
    alone = f"emulated:?link={link}&capacity={2 * blocks * MIB}&data.workers=1"
    with host_driver.connect_sync(alone, config=driver_config(link, _DEPTH)) as dpu:
        single, other = BenchHost(dpu, MIB, _DEPTH), _Hosts(reader.control, link, undo)
        own, *thirds = (_Hosts(each.control, link, undo) for each in holders)
        batches, shared = own.hosts[0].new_keys(_BATCHES), own.hosts[0].new_keys(_BATCHES)
        own.hosts[0].store(batches)
        for number, each in enumerate((own, *thirds)):
            for keys in shared:
                each.store(np.array_split(keys, len(holders))[number])
        known, unknown = np.split(bench_keys(4 * blocks, 2 * _DEPTH), 2)
        single.store([known, batches[0]])
        other.store(known)
        cluster.settle()
        results = []
        for kind, chain, most in (
            ("missing", np.concatenate([known, unknown]), 1.5),
            ("remote", batches[0], 3),
        ):
            if other.match(chain) != dpu.match(chain):
                raise KvlaneError("the member and the single agent match differently; run it again")
            ours, theirs = (
                partial(median_us, partial(m, chain), _MATCHES) for m in (other.match, dpu.match)
            )
            goal = Goal(4 if compare.is_placed else most, Better.LOWER)
            results.append(compare(f"match-{kind}", ours, theirs, "a single agent", goal))
    rows = {f"{callers}-at-once": (batches, callers) for callers in _CALLERS}
    for name, (fetched, callers) in (rows | {"three-holders": (shared, 1)}).items():
        ours = partial(other.retrieve_gbps, fetched, callers)
        theirs = partial(own.retrieve_gbps, batches, callers)
        results.append(compare(f"retrieve-{name}", ours, theirs, "the agent's own blocks", _GOAL))
    wanted = (len(rows) + 1) * (compare.rounds + 1) * _REPEAT * blocks
    if (count := reader.figures()["fetched_blocks_total"]) < wanted:
        raise KvlaneError(f"only {count:.0f} of {wanted} blocks were fetched; run it again")
    return results


def _with_files(compare: _Comparer, undo: ExitStack) -> list[BenchResult]:
    """All files share one disk, and memory holds a quarter of the blocks."""
    folder, blocks = (
        Path(undo.enter_context(TemporaryDirectory(prefix="kvlane-bench-"))),
        _DEPTH * _BATCHES,
    )
    memory = f"--capacity={blocks // 4 * MIB}"

    def add(cluster: LocalCluster) -> LocalAgent:
        room = f"--nvme-capacity={(compare.rounds + 6) * blocks * MIB}"
        return cluster.add(f"--nvme={mkdtemp(dir=folder)}", room)

    once, twice = compare.cluster(undo, memory), compare.cluster(undo, memory, _TWO_COPIES)
    agents = once.add(), add(once), add(twice), add(twice)
    for cluster in (once, twice):
        cluster.settle()
    reader, holder, writer = (_Hosts(each.control, UDP, undo) for each in agents[:3])
    for keys in (batches := holder.hosts[0].new_keys(_BATCHES)):
        holder.store(keys, persistent=True)
    once.settle()
    ours, theirs = (partial(each.retrieve_gbps, batches, 1) for each in (reader, holder))
    return [
        compare("retrieve-files", ours, theirs, "the agent's own files", _GOAL),
        compare(
            "store-two-copies", writer.persist_gbps, holder.persist_gbps, "one copy", Goal(0.4)
        ),
    ]


class _Hosts:
    """Connections to one agent, each with a thread."""

    def __init__(self, target: str, link: str, undo: ExitStack) -> None:
        connect = partial(host_driver.connect_sync, target, config=driver_config(link, _DEPTH))
        self._dpus = [undo.enter_context(connect()) for _ in range(max(_CALLERS))]
        self.hosts = [BenchHost(dpu, MIB, _DEPTH) for dpu in self._dpus]
        self.match = self._dpus[0].match
        self._threads = undo.enter_context(ThreadPoolExecutor(len(self._dpus)))

    def retrieve_gbps(self, batches: Sequence[KeyArray], callers: int) -> float:
        turns = iter([*batches] * _REPEAT)

        def work(host: BenchHost) -> int:
            return sum(host.retrieve([keys], 1) for keys in turns)

        return rate_gbps(lambda: sum(self._threads.map(work, self.hosts[:callers])))

    def store(self, keys: KeyArray, *, persistent: bool = False) -> int:
        result = self._dpus[0].store(keys, self.hosts[0].rows[: len(keys)], persistent=persistent)
        if not result.ok.all():
            raise KvlaneError(f"the agent has not taken the blocks ({result}); run it again")
        return len(keys) * MIB

    def persist_gbps(self) -> float:
        batches = self.hosts[0].new_keys(_BATCHES)
        return rate_gbps(lambda: sum(self.store(keys, persistent=True) for keys in batches))


def _directory(rounds: int, progress: Progress) -> list[BenchResult]:
    rng = np.random.default_rng(0)
    fingerprints = rng.integers(1 << FINGERPRINT_BITS, size=_ENTRIES)
    table, costs = EntryTable(Random(0)), np.arange(_HOLDERS + 1)
    for number, part in enumerate(np.split(fingerprints, _HOLDERS), 1):
        table.apply(part, number)
    plain = dict.fromkeys(fingerprints.tolist(), 1)
    chains = rng.choice(fingerprints, (4096, _CHAIN))

    def look_up() -> int:
        return sum(len(table.find(chain, costs, HOLDERS_PER_ANSWER)) for chain in chains)

    def look_up_plainly() -> int:
        return sum(len(list(map(plain.get, chain.tolist()))) for chain in chains)

    sides = {"table": lambda: per_second(look_up), "dict": lambda: per_second(look_up_plainly)}
    values = alternate(rounds, sides, progress, Report())
    plain_mb = (sys.getsizeof(plain) + sum(map(sys.getsizeof, plain))) / 1e6
    memory = summarise(f"{NAME}-million-entries", "MB", [table.nbytes / 1e6], "a dict", [plain_mb])
    return [
        summarise(f"{NAME}-lookups", "keys/s", values["table"], "a dict", values["dict"]),
        replace(memory, better=Better.LOWER),
    ]
