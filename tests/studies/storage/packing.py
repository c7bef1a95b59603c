"""``packing``: how much of a full agent's capacity holds blocks, for several mixes of sizes.

Each agent has default settings and is filled three times over. The host reads earlier blocks in
between, so that blocks do not leave in the order of their addresses.
"""

from __future__ import annotations

import statistics
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

import host_driver
from host_driver import DriverConfig, Namespace, SyncDpu
from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane.errors import KvlaneError
from kvlane.trace import Request, read_trace
from kvlane_tools.bench.report import Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.bench.workload import MIB, PCIE, bench_keys, require_moved
from kvlane_tools.replay.chat import chat_requests

NAME = "packing"
CAPACITY_BYTES, REQUESTS = 2 << 30, 6000
_KIB, _FILLS, _READS = 1 << 10, 3, 2
_IDLE_SHARE = 0.25
_TRACE_SIZES = (16 * _KIB, 64 * _KIB, 320 * _KIB)
_INT4_BYTES = 192 * _KIB

Draw = Callable[[np.random.Generator], int]
"""Returns the length of the next block."""


class _Filling:
    """A host that stores blocks one by one, and what it has seen while the agent was full."""

    def __init__(self, dpu: SyncDpu, seed: int) -> None:
        self.dpu, self.rng, self._stats = dpu, np.random.default_rng(seed), dpu.stats().store
        self.stored = 0
        self.fills: list[float] = []
        self.store_us: list[tuple[int, float]] = []
        """The length and the duration of each STORE."""

    def store(self, block: NDArray[np.uint8]) -> float:
        """Store one block, read the start of some earlier ones, and return the STORE's time."""
        keys, began = bench_keys(self.stored, 1), time.perf_counter()
        require_moved(self.dpu.store(keys, [block]).statuses)
        elapsed_us = (time.perf_counter() - began) * 1e6
        self.stored += 1
        for age in self.rng.integers(min(self.stored, 2 * self._stats.blocks + 1), size=_READS):
            older = bench_keys(self.stored - 1 - int(age), 1)
            self.dpu.retrieve(older, [block[:8]], offset=0)
        return elapsed_us

    def fill(self, draw: Draw, capacities: float, after: Callable[[], object] = lambda: 0) -> None:
        """Store so many capacities of blocks. The first capacity is not measured."""
        capacity, nbytes, look_at = self._stats.capacity_bytes, 0, 0
        memory = self.dpu.alloc(32 * MIB)
        memory[:] = 1
        self.fills, self.store_us = [], []
        while nbytes < capacities * capacity:
            length = draw(self.rng)
            elapsed_us, nbytes = self.store(memory[:length]), nbytes + length
            after()
            if nbytes >= look_at:
                self._stats, look_at = self.dpu.stats().store, nbytes + capacity // 50
                self.fills += [self._stats.bytes / capacity] * (nbytes > 1.1 * capacity)
            self.store_us += [(length, elapsed_us)] * (nbytes > 1.1 * capacity)
        self.dpu.free(memory)

    def p99_us(self, least_bytes: int = 0) -> float:
        """Return the p99 of the STOREs of at least this length."""
        return float(np.percentile([us for n, us in self.store_us if n >= least_bytes], 99))


@contextmanager
def _agent(capacity_bytes: int, settings: str = "") -> Iterator[Callable[..., SyncDpu]]:
    """Start an agent, and give a function that connects with a namespace and a pipeline."""
    target = f"emulated:?link={PCIE}&capacity={capacity_bytes}{settings}"
    with ExitStack() as undo:
        agent = EmulatedAgent(parse_emulated(target))
        undo.callback(agent.close)

        def connect(namespace: Namespace | None = None, pipeline: str = "") -> SyncDpu:
            config = DriverConfig(device_options={"link": PCIE}, pipeline=pipeline)
            dpu = host_driver.connect_sync(
                agent.control, namespace=namespace or Namespace(), config=config
            )
            return undo.enter_context(dpu)

        yield connect


def _filled(capacity_bytes: int, draw: Draw, seed: int) -> _Filling:
    with _agent(capacity_bytes) as connect:
        host = _Filling(connect(), seed)
        host.fill(draw, _FILLS)
    return host


def _changed(capacity_bytes: int, seed: int) -> _Filling:
    """Interleave 192 KiB with a tenant's share, which then idles while 5 MiB come."""
    with _agent(capacity_bytes, f"&tenants.idle={{share: {_IDLE_SHARE}}}") as connect:
        host = _Filling(connect(), seed)
        idle, block = connect(Namespace(name="idle")), np.ones(192 * _KIB, np.uint8)
        keys = bench_keys(1 << 40, int(_IDLE_SHARE * capacity_bytes) // len(block))
        waiting = list(keys[:, None])

        def store_idle() -> None:
            if waiting and host.stored % 3 == 0:
                idle.store(waiting.pop(), [block])

        host.fill(lambda _: len(block), 1.5, store_idle)
        host.fill(lambda _: 5 * MIB, _FILLS)
        if lost := int((~idle.exist(keys)).sum()):
            raise KvlaneError(f"the idle tenant has lost {lost} blocks of its share")
    return host


def _held_blocks(capacity_bytes: int, pipeline: str) -> float:
    """Return how many blocks of 16-bit numbers a full agent holds."""
    namespace = Namespace(kv_dtype="bfloat16", head_dim=128, block_bytes=_INT4_BYTES)
    with _agent(capacity_bytes) as connect:
        dpu = connect(namespace, pipeline)
        blocks = np.full((32, _INT4_BYTES), 0x3F, np.uint8)
        while dpu.stats().store.evicted <= (stats := dpu.stats().store).blocks:
            require_moved(dpu.store(bench_keys(stats.stored, len(blocks)), blocks).statuses)
        return float(stats.blocks)


def _hit_bytes(capacity_bytes: int, requests: list[Request]) -> tuple[float, float]:
    """Return the GB that hit in an agent, and in an LRU cache that packs perfectly."""
    perfect: OrderedDict[int, int] = OrderedDict()
    hits = perfect_hits = used = 0
    with _agent(capacity_bytes) as connect:
        dpu = connect()
        memory = dpu.alloc(max(_TRACE_SIZES))
        for request in requests:
            # The second block tells conversations apart, and each has a model of its own.
            model = request.block_ids[:2][-1] % len(_TRACE_SIZES)
            names = [name * len(_TRACE_SIZES) + model for name in request.block_ids]
            keys, length = np.vstack([bench_keys(name, 1) for name in names]), _TRACE_SIZES[model]
            found = dpu.retrieve(keys, [memory[:8]] * len(keys), offset=0).ok
            hits += length * int(found.sum())
            if missing := int((~found).sum()):
                dpu.store(keys[~found], [memory[:length]] * missing)
            for name in [name for name in names if name in perfect]:
                perfect.move_to_end(name)
                perfect_hits += length
            for name in [name for name in names if name not in perfect]:
                used += length - perfect.get(name, 0)
                perfect[name] = length
                while used > capacity_bytes:
                    used -= perfect.popitem(last=False)[1]
    return hits / 1e9, perfect_hits / 1e9


def _start_s(capacity_bytes: int) -> float:
    began = time.perf_counter()
    with _agent(capacity_bytes) as connect:
        connect()
        return time.perf_counter() - began


def _round(capacity_bytes: int, requests: list[Request], seed: int) -> list[tuple[float, float]]:
    """Measure each of ``_ROWS`` and its reference once."""
    largest, half = min(32 * MIB, capacity_bytes // 64), capacity_bytes // 2
    one = _filled(half, lambda _: 3 * MIB, seed)
    two = _filled(half, lambda rng: 128 * _KIB if rng.integers(25) else 3 * MIB, seed)
    large = _filled(capacity_bytes, lambda _: largest, seed)
    mixed = _filled(capacity_bytes, lambda rng: int(rng.integers(16 * _KIB, largest + 1)), seed)
    return [
        *((statistics.mean(each.fills), 1.0) for each in (one, two, mixed, _changed(half, seed))),
        (_held_blocks(half // 8, "int4"), _held_blocks(half // 8, "")),
        _hit_bytes(half, requests),
        (two.p99_us(3 * MIB), one.p99_us()),
        (mixed.p99_us(), large.p99_us()),
        (_start_s(half * 10), _start_s(half)),
    ]


_ROWS = (
    ("one-size", "full", "the capacity", Goal(0.99)),
    ("two-sizes", "full", "the capacity", Goal(0.97)),
    ("random-sizes", "full", "the capacity", Goal(0.93)),
    ("new-model", "full", "the capacity", Goal(0.93)),
    ("int4", "blocks", "no pipeline", Goal(3.5)),
    ("hits", "GB", "perfect packing", Goal(0.95)),
    ("p99-two-sizes", "us", "one size", Goal(3, Better.LOWER)),
    ("p99-random-sizes", "us", "one size", Goal(3, Better.LOWER)),
    ("start", "s", "a tenth of the capacity", Goal(2, Better.LOWER)),
)
"""The name, unit, reference and goal of each result."""


def run(
    rounds: int,
    progress: Progress,
    trace: Path | None = None,
    capacity_bytes: int = CAPACITY_BYTES,
    requests: int = REQUESTS,
) -> Report:
    """Measure all mixes, and the hits over ``trace`` or else synthetic chat requests."""
    asked = (each for each in (read_trace(trace) if trace else chat_requests(1)) if each.block_ids)
    some, values = list(islice(asked, requests)), []
    for number in range(1, rounds + 1):
        progress(f"round {number} of {rounds}")
        values.append(_round(capacity_bytes, some, number))
    results = []
    for (name, unit, reference, goal), pairs in zip(_ROWS, zip(*values, strict=True), strict=True):
        ours, theirs = zip(*pairs, strict=True)
        results.append(summarise(f"{NAME}-{name}", unit, ours, reference, theirs, goal))
    return Report(results)
