"""``exist`` and ``match``: the rates of key lookups, against other stores."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import numpy as np
from numpy.typing import NDArray

import host_driver
from kvlane.errors import KvlaneError
from kvlane.limits import MIN_BLOCK_BYTES
from kvlane_tools.bench.peers.interface import Store, turn
from kvlane_tools.bench.report import BenchResult, Better, Goal, Report, summarise, unrivalled
from kvlane_tools.bench.rounds import Measure, Progress, Rounds, alternate, best, per_second
from kvlane_tools.bench.workload import bench_keys, driver_config, emulated_target, require_moved
from tests.studies.data_path.transfer import OURS
from tests.studies.peers.redis import REDIS
from tests.studies.peers.registry import PeerLoad, start_stores

GOAL = Goal(6)
KEYS_PER_SECOND = "keys/s"
BLOCK_BYTES = MIN_BLOCK_BYTES
"""The smallest size, since a lookup does not read the payload."""


def store_all(dpu: host_driver.SyncDpu, batches: Sequence[NDArray[np.uint8]]) -> None:
    """Store a block under every key."""
    rows = dpu.alloc(len(batches[0]) * BLOCK_BYTES).reshape(-1, BLOCK_BYTES)
    for keys in batches:
        require_moved(dpu.store(keys, rows[: len(keys)]).statuses)


def require_all(found: int, asked: int) -> None:
    """Raise ``KvlaneError`` unless every key was found: misses would distort the result."""
    if found != asked:
        raise KvlaneError(f"{found} of {asked} keys were found")


class StoreLookups:
    """Measures a peer's lookups of the same keys."""

    def __init__(
        self,
        store: Store,
        batches: Sequence[NDArray[np.uint8]],
        asked: Sequence[NDArray[np.uint8]],
        depth: int,
    ) -> None:
        """The peer stores ``batches``, ``depth`` blocks at a time, and looks up ``asked``."""
        self._store = store
        self._asked = [[bytes(key) for key in keys] for keys in asked]
        self._batches = [[bytes(key) for key in keys] for keys in batches]
        self._rows = np.ones((depth, BLOCK_BYTES), np.uint8)
        self._filled = False

    def keys_per_second(self) -> float:
        """Run one turn of lookups; the first turn also stores the blocks, untimed."""
        if not self._filled:
            self._fill()
        seconds, count = 0.0, 0
        for keys in self._asked:
            there, spent = self._store.exist(keys)
            if there != len(keys):
                raise RuntimeError(f"only {there} of {len(keys)} keys were found")
            seconds, count = seconds + spent, count + len(keys)
        return count / seconds

    def _fill(self) -> None:
        depth = len(self._rows)
        for keys in self._batches:
            for first in range(0, len(keys), depth):
                part = keys[first : first + depth]
                self._store.put(part, self._rows[: len(part)])
        self._filled = True


def against_best(
    name: str, unit: str, values: Rounds, peers: Sequence[str], goal: Goal
) -> list[BenchResult]:
    """Compare our side with the best peer, then with the others without a goal."""
    winner = best(values, peers, lowest=goal.better is Better.LOWER)
    if winner is None:
        return [unrivalled(name, unit, values[OURS], " or ".join(peers) or "no peer", goal)]
    rows = [summarise(name, unit, values[OURS], winner, values[winner], goal)]
    others = [peer for peer in peers if peer in values and peer != winner]
    rows += [summarise(name, unit, values[OURS], peer, values[peer]) for peer in others]
    return rows


@dataclass(frozen=True, slots=True)
class ExistSize:
    """The size of the workload; each turn looks up ``asked_batches``."""

    batch_keys: int = 1000
    stored_batches: int = 1000
    asked_batches: int = 200


EXIST_SIZE = ExistSize()


def run_exist(rounds: int, progress: Progress, link: str, size: ExistSize = EXIST_SIZE) -> Report:
    """``exist``: 1,000 keys a capsule over a million stored blocks, against the best store."""
    report = Report()
    starts = range(0, size.stored_batches * size.batch_keys, size.batch_keys)
    batches = [bench_keys(first, size.batch_keys) for first in starts]
    with ExitStack() as undo:
        target = emulated_target(link, 2 * starts.stop, BLOCK_BYTES)
        dpu = undo.enter_context(host_driver.connect_sync(target, config=driver_config(link, 32)))
        store_all(dpu, batches)

        asked = _anywhere(batches, size.asked_batches)

        def ask() -> int:
            count = len(asked) * size.batch_keys
            require_all(sum(int(dpu.exist(keys).sum()) for keys in asked), count)
            return count

        sides: dict[str, Measure] = {OURS: lambda: per_second(ask)}
        stores = start_stores(PeerLoad(BLOCK_BYTES, size.batch_keys), undo, report)
        for store in stores:
            lookups = StoreLookups(store, batches, asked, size.batch_keys)
            sides[store.name] = turn(store, lookups.keys_per_second)
        values = alternate(rounds, sides, progress, report)
    names = [store.name for store in stores]
    report.results += against_best(f"exist-{link}", KEYS_PER_SECOND, values, names, GOAL)
    return report


def _anywhere(batches: Sequence[NDArray[np.uint8]], count: int) -> list[NDArray[np.uint8]]:
    """Draw ``count`` batches at random from all keys, so that lookups have no locality."""
    keys = np.random.default_rng(1).permutation(np.concatenate(batches))
    return list(keys[: count * len(batches[0])].reshape(count, *batches[0].shape))


@dataclass(frozen=True, slots=True)
class MatchSize:
    """The size of the workload."""

    chain_keys: int = 128
    chains: int = 64
    """Chains in flight."""
    repeat: int = 100
    """Passes over all chains per turn."""


MATCH_SIZE = MatchSize()


def run_match(rounds: int, progress: Progress, link: str, size: MatchSize = MATCH_SIZE) -> Report:
    """``match``: chains of 128 keys, 64 in flight, against a pipeline of EXISTS at Redis."""
    report = Report()
    stored = size.chain_keys * size.chains
    chains = [bench_keys(first, size.chain_keys) for first in range(0, stored, size.chain_keys)]
    with ExitStack() as undo:
        target = emulated_target(link, 2 * stored, BLOCK_BYTES)
        config = driver_config(link, size.chains)
        dpu = undo.enter_context(host_driver.connect_sync(target, config=config))
        store_all(dpu, chains)

        def ask() -> int:
            found = sum(int(dpu.match_each(chains).sum()) for _ in range(size.repeat))
            require_all(found, stored * size.repeat)
            return found

        sides: dict[str, Measure] = {OURS: lambda: per_second(ask)}
        for store in start_stores(PeerLoad(BLOCK_BYTES, stored), undo, report, (REDIS,)):
            # Redis gets all chains in one pipeline, repeated as often as for our side.
            everything = [np.concatenate(chains)]
            lookups = StoreLookups(store, everything, everything, stored)
            sides[store.name] = turn(store, partial(_median_rate, lookups, size.repeat))
        values = alternate(rounds, sides, progress, report)
    report.results += against_best(f"match-{link}", KEYS_PER_SECOND, values, [REDIS], GOAL)
    return report


def _median_rate(lookups: StoreLookups, repeat: int) -> float:
    return float(np.median([lookups.keys_per_second() for _ in range(repeat)]))
