"""The sides of the Retrieve and Store benchmarks: ours, the peers and the link's limit."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass

import numpy as np

import host_driver
from kvlane_tools.bench.peers.interface import Store
from kvlane_tools.bench.rounds import Measure, rate_gbps
from kvlane_tools.bench.workload import (
    MIB,
    PCIE,
    STORED_BLOCKS,
    UDP,
    BenchHost,
    Memcpy,
    bench_keys,
    driver_config,
    emulated_target,
    random_bytes,
    require_moved,
)
from tests.studies.data_path.blast import Blast

MEMCPY = "memcpy in one thread"
BLAST = "UDP blast between two processes"
LIMIT_NAMES: Mapping[str, str] = {PCIE: MEMCPY, UDP: BLAST}
"""The name of each link's throughput limit."""
GBPS = "GB/s"
OURS = "ours"
OURS_CONCURRENT = "ours as concurrent calls"


@dataclass(frozen=True, slots=True)
class Size:
    """The size of a transfer workload."""

    block_bytes: int = MIB
    depth: int = 16
    """Blocks in flight."""
    stored: int = STORED_BLOCKS
    repeat: int = 32
    """Passes over all stored blocks per turn. Our turn then lasts 0.1 s or more, so the cache
    contents left by other sides hardly matter."""

    @property
    def slots(self) -> int:
        """The agent's capacity; large enough that eviction spares the latest blocks."""
        return 2 * self.stored

    @property
    def turn_blocks(self) -> int:
        """Blocks of one turn."""
        return self.stored * self.repeat

    @property
    def turn_bytes(self) -> int:
        """Bytes of one turn."""
        return self.block_bytes * self.turn_blocks

    @property
    def turn_batches(self) -> int:
        """Batches of one turn."""
        return self.turn_blocks // self.depth


def open_host(link: str, size: Size, undo: ExitStack) -> BenchHost:
    """Start a private agent, store ``size.stored`` blocks, and return the connected host."""
    target = emulated_target(link, size.slots, size.block_bytes)
    dpu = undo.enter_context(
        host_driver.connect_sync(target, config=driver_config(link, size.depth))
    )
    host = BenchHost(dpu, size.block_bytes, size.depth)
    host.store(host.new_keys(size.stored // size.depth))
    return host


def our_retrieve(host: BenchHost, size: Size) -> Measure:
    """Return the side that retrieves one batch per call."""
    batches = host.stored_keys(size.stored)
    return lambda: rate_gbps(lambda: host.retrieve(batches, size.repeat))


def our_store(host: BenchHost, size: Size) -> Measure:
    """Return the side that stores one batch of new blocks per call."""

    def measure() -> float:
        batches = host.new_keys(size.turn_batches)
        return rate_gbps(lambda: host.store(batches))

    return measure


class ConcurrentHost:
    """A host that retrieves single blocks from ``depth`` concurrent tasks."""

    def __init__(self, link: str, size: Size, undo: ExitStack) -> None:
        self._size = size
        self._loop = asyncio.new_event_loop()
        undo.callback(self._loop.close)
        target = emulated_target(link, size.slots, size.block_bytes)
        config = driver_config(link, size.depth)
        self._dpu = self._loop.run_until_complete(host_driver.connect(target, config=config))
        undo.callback(lambda: self._loop.run_until_complete(self._dpu.close()))
        rows = self._dpu.alloc(size.depth * size.block_bytes)
        self._rows = rows.reshape(size.depth, size.block_bytes)
        self._keys = bench_keys(0, size.stored)
        self._loop.run_until_complete(self._fill())

    async def _fill(self) -> None:
        depth = self._size.depth
        self._rows[:] = random_bytes(self._size.block_bytes)
        for first in range(0, self._size.stored, depth):
            result = await self._dpu.store(self._keys[first : first + depth], self._rows)
            require_moved(result.statuses)

    def measure(self) -> float:
        """GB/s of one turn."""
        return rate_gbps(lambda: self._loop.run_until_complete(self._turn()))

    async def _turn(self) -> int:
        total = self._size.stored * self._size.repeat
        numbers = iter(range(total))

        async def task(index: int) -> None:
            for number in numbers:
                at = number % self._size.stored
                row = self._rows[index : index + 1]
                require_moved((await self._dpu.retrieve(self._keys[at : at + 1], row)).statuses)

        await asyncio.gather(*(task(index) for index in range(self._size.depth)))
        return total * self._size.block_bytes


class StoreTurns:
    """Measures a peer with the same number and size of blocks."""

    def __init__(self, store: Store, size: Size) -> None:
        self._store, self._size = store, size
        self._filled = False
        self._seconds = 0.0
        self._rows = np.ones((size.depth, size.block_bytes), np.uint8)
        self._rows[:] = random_bytes(size.block_bytes)
        self._batches = [
            [bytes(key) for key in bench_keys(first, size.depth)]
            for first in range(0, size.stored, size.depth)
        ]

    def get_gbps(self) -> float:
        """Run one turn of gets; return the rate by the peer client's own timing."""
        self.get()
        return self._size.turn_bytes / self._seconds / 1e9

    def get(self) -> int:
        """Run one turn of gets and return the byte count. The first turn also stores the blocks."""
        if not self._filled:
            for keys in self._batches:
                self._store.put(keys, self._rows)
            self._filled = True
        self._seconds = sum(
            self._store.get(keys, self._rows)
            for _ in range(self._size.repeat)
            for keys in self._batches
        )
        return self._size.turn_bytes

    def put_gbps(self) -> float:
        """Run one turn of puts and return the rate. Clearing the store is not timed."""
        seconds = 0.0
        for _ in range(self._size.repeat):
            self._store.clear()
            seconds += sum(self._store.put(keys, self._rows) for keys in self._batches)
        return self._size.turn_bytes / seconds / 1e9


def limit_of(link: str, size: Size, undo: ExitStack, *, stores: bool = False) -> Measure:
    """Return the side that measures a link's limit, with the workload's bytes and memory.

    A Retrieve copies stored blocks into the host's rows; a Store copies the rows into all slots.
    """
    sources, targets = (size.depth, size.slots) if stores else (size.stored, size.depth)
    if link == UDP:
        blast = Blast(sources * size.block_bytes, targets * size.block_bytes, undo)
        return lambda: blast.gigabytes_per_second(size.turn_bytes)
    copies = Memcpy(size.block_bytes, sources, targets)
    return lambda: rate_gbps(lambda: copies.copy(size.turn_blocks))
