"""``cluster``: remote blocks against local blocks, and the directory's table against a dict."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from random import Random

import numpy as np

import host_driver
from kvlane.capsule import KeyArray
from kvlane.cluster.limits import FINGERPRINT_BITS, HOLDERS_PER_ANSWER
from kvlane.cluster.table import EntryTable
from kvlane.errors import KvlaneError
from kvlane_tools.bench.report import BenchResult, Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Measure, Progress, alternate, median_us, per_second, rate_gbps
from kvlane_tools.bench.workload import LINKS, MIB, UDP, BenchHost, bench_keys, driver_config
from kvlane_tools.cluster.local import LocalCluster

NAME = "cluster"
_GOAL = Goal(0.45)
_DEPTH, _BATCHES, _REPEAT = 16, 32, 2
_CALLERS = (1, 4)
_PLACED = "--set=cluster.shared={mirror_members: 0, replicas: 1}"
_ENTRIES, _HOLDERS, _CHAIN = 1_000_000, 1000, 128


def run(rounds: int, progress: Progress) -> Report:
    """Measure on both links, and with the directory of a large cluster."""
    report = Report()
    for link, is_placed in (*((link, False) for link in LINKS), (UDP, True)):
        with ExitStack() as undo:
            report.results += _two_agents(link, is_placed, rounds, progress, undo)
    report.results += _directory(rounds, progress)
    return report


def _two_agents(
    link: str, is_placed: bool, rounds: int, progress: Progress, undo: ExitStack
) -> list[BenchResult]:
    """The other agent has room for a quarter of the blocks, so each is fetched each time."""
    links = (f"--link={link}", f"--set=cluster.device_options={{link: {link}}}")
    cluster = undo.enter_context(closing(LocalCluster(*links, *[_PLACED] * is_placed)))
    blocks = _DEPTH * _BATCHES
    agents = [cluster.add(f"--capacity={slots * MIB}") for slots in (blocks, blocks // 4)]
    cluster.settle()
    own, other = (_Hosts(agent.control, link, undo) for agent in agents)
    own.hosts[0].store(batches := own.hosts[0].new_keys(_BATCHES))
    cluster.settle()

    def compare(
        name: str, unit: str, ours: Measure, reference: Measure, goal: Goal | None
    ) -> BenchResult:
        values = alternate(rounds, {name: ours, "own": reference}, progress, Report())
        against = ("the agent's own blocks", values["own"], goal)
        result = summarise(
            f"{NAME}-{name}-{link}{'-placed' * is_placed}", unit, values[name], *against
        )
        return result if goal else replace(result, better=Better.LOWER)

    results = []
    for kind, chain in (("remote", batches[0]), ("missing", bench_keys(blocks, _DEPTH))):
        ours, reference = partial(other.match_us, chain), partial(own.match_us, batches[0])
        results.append(compare(f"match-{kind}", "us", ours, reference, None))
    for callers in _CALLERS:
        ours, reference = (partial(each.retrieve_gbps, batches, callers) for each in (other, own))
        results.append(compare(f"retrieve-{callers}-at-once", "GB/s", ours, reference, _GOAL))
    wanted = len(_CALLERS) * (rounds + 1) * _REPEAT * blocks
    if (fetched := agents[1].figures()["fetched_blocks_total"]) < wanted:
        raise KvlaneError(f"only {fetched:.0f} of {wanted} blocks were fetched; run it again")
    return results


class _Hosts:
    """Connections to one agent, each with a thread."""

    def __init__(self, target: str, link: str, undo: ExitStack) -> None:
        connect = partial(host_driver.connect_sync, target, config=driver_config(link, _DEPTH))
        self._dpus = [undo.enter_context(connect()) for _ in range(max(_CALLERS))]
        self.hosts = [BenchHost(dpu, MIB, _DEPTH) for dpu in self._dpus]
        self._threads = undo.enter_context(ThreadPoolExecutor(len(self._dpus)))

    def retrieve_gbps(self, batches: Sequence[KeyArray], callers: int) -> float:
        turns = iter([*batches] * _REPEAT)

        def work(host: BenchHost) -> int:
            return sum(host.retrieve([keys], 1) for keys in turns)

        return rate_gbps(lambda: sum(self._threads.map(work, self.hosts[:callers])))

    def match_us(self, chain: KeyArray) -> float:
        return median_us(partial(self._dpus[0].match, chain), 100)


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
