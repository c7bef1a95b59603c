"""Our side of a benchmark: a private emulated agent, keys, and a host with buffers."""

from __future__ import annotations

from hashlib import blake2b
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

import host_driver
from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane.errors import KvlaneError

UDP = "udp"
PCIE = "pcie"
LINKS = (PCIE, UDP)

MIB = 1 << 20
STORED_BLOCKS = 64
"""Blocks that a Retrieve cycles through; at 1 MiB each they exceed the processor's cache."""
TURNOVERS = 3
"""An SSD tier counts as full once it has taken its capacity so many times."""
REREAD_EVERY = 4
REREAD_AFTER_TIERS = 0.6
"""A flood reads the blocks of every fourth STORE once, when this part of the tier has followed.
Without reads, whole segments would die in order, and reclaiming would copy nothing."""


def emulated_target(
    link: str, capacity_blocks: int, block_bytes: int, spin_us: int | None = None
) -> str:
    """The target of a private agent."""
    options = {"link": link, "capacity": capacity_blocks * block_bytes, "block_bytes": block_bytes}
    if link == UDP:
        del options["link"]
    if spin_us is not None:
        options["spin_us"] = spin_us
    return "emulated:?" + "&".join(f"{name}={value}" for name, value in options.items())


def driver_config(link: str, queue_depth: int) -> host_driver.DriverConfig:
    """Return the driver's settings for an agent on ``link``."""
    options = {"link": link} if link != UDP else {}
    return host_driver.DriverConfig(queue_depth=queue_depth, device_options=options)


def start_agent(link: str, capacity_blocks: int, block_bytes: int) -> EmulatedAgent:
    """Start an agent that several connections can share."""
    target = emulated_target(link, capacity_blocks, block_bytes)
    return EmulatedAgent(parse_emulated(target))


def new_directories(folder: Path, count: int) -> str:
    """Make directories in a folder, and return them as a value of ``nvme.directories``."""
    paths = [folder / f"ssd-{number}" for number in range(count)]
    for path in paths:
        path.mkdir()
    return ":".join(map(str, paths))


def bench_keys(first: int, count: int) -> NDArray[np.uint8]:
    """Return the keys of ``count`` blocks from number ``first``, one per row."""
    digests = (
        blake2b(number.to_bytes(8, "little"), digest_size=32).digest()
        for number in range(first, first + count)
    )
    return np.frombuffer(b"".join(digests), np.uint8).reshape(count, 32)


def random_bytes(nbytes: int) -> NDArray[np.uint8]:
    """Return pseudo-random bytes, the same in every run."""
    return np.random.default_rng(1).integers(0, 256, nbytes, dtype=np.uint8)


def require_moved(statuses: NDArray[np.uint8]) -> None:
    """Raise ``KvlaneError`` unless every status is OK: failures would distort the result."""
    if statuses.tobytes().strip(b"\0"):  # with cold caches, any() takes a part of a short call
        raise KvlaneError(f"a block was not moved: {statuses.tolist()}")


class BenchHost:
    """A connection with ``depth`` rows of registered memory, one block each."""

    def __init__(self, dpu: host_driver.SyncDpu, block_bytes: int, depth: int) -> None:
        self._dpu = dpu
        self.block_bytes, self.depth = block_bytes, depth
        self.rows = dpu.alloc(depth * block_bytes).reshape(depth, block_bytes)
        self.rows[:] = random_bytes(block_bytes)
        self._stored = 0

    def new_keys(self, batches: int) -> list[NDArray[np.uint8]]:
        """Return batches of unused keys."""
        firsts = range(self._stored, self._stored + batches * self.depth, self.depth)
        self._stored = firsts.stop
        return [bench_keys(first, self.depth) for first in firsts]

    def store(self, batches: list[NDArray[np.uint8]]) -> int:
        """Store the rows under each batch of keys; return the byte count."""
        for keys in batches:
            require_moved(self._dpu.store(keys, self.rows).statuses)
        return len(batches) * self.rows.nbytes

    def stored_keys(self, blocks: int) -> list[NDArray[np.uint8]]:
        """Batches of keys of the ``blocks`` blocks stored last."""
        firsts = range(self._stored - blocks, self._stored, self.depth)
        return [bench_keys(first, self.depth) for first in firsts]

    def retrieve(self, batches: list[NDArray[np.uint8]], repeat: int) -> int:
        """Retrieve all batches ``repeat`` times; return the byte count."""
        for _ in range(repeat):
            for keys in batches:
                require_moved(self._dpu.retrieve(keys, self.rows).statuses)
        return repeat * len(batches) * self.rows.nbytes


class Memcpy:
    """Single-threaded memcpy that cycles through source and target blocks."""

    def __init__(self, block_bytes: int, sources: int, targets: int) -> None:
        self._sources = random_bytes(sources * block_bytes).reshape(sources, block_bytes)
        self._targets = np.ones((targets, block_bytes), np.uint8)

    def copy(self, blocks: int) -> int:
        """Copy ``blocks`` blocks; return the byte count."""
        for number in range(blocks):
            source = self._sources[number % len(self._sources)]
            self._targets[number % len(self._targets)] = source
        return blocks * int(self._sources[0].nbytes)
