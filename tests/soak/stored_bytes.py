"""Blocks through real agents, every byte compared: ``python -m tests.soak.stored_bytes --help``.

Agents differ in link, workers, channels, tiers and in how many arenas malloc has, because memory
that is used after it was freed shows only where threads share an arena.
"""

from __future__ import annotations

import argparse
import itertools
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import numpy as np

import host_driver
from host_driver import DriverConfig, KeyStatus, SyncDpu
from tests.support.agent_process import AgentProcess

HOSTS = 4
BATCH_BLOCKS = 8
BLOCK_BYTES = 256 << 10
WAITING_TURNS = 4
"""A batch is read back so many turns after it was stored, when others have been."""
_STEP = 0x9E3779B97F4A7C15
_LIMIT_MS = 60_000


@dataclass(frozen=True)
class Case:
    """One agent."""

    link: str
    workers: int
    channels: int
    """Processors that copy on the pcie link; 0 for the other link, which has none."""
    arenas: int
    """Arenas of malloc in the agent; 0 leaves the choice to malloc."""
    has_files: bool

    def arguments(self, folder: str) -> list[str]:
        """Options of the emulated agent; with files, memory is too small for all blocks."""
        numbers = [f"--workers={self.workers}", f"--channels={self.channels}"]
        sizes = ["--capacity=12MiB" if self.has_files else "--capacity=256MiB"]
        if self.has_files:
            sizes += [f"--nvme={folder}", "--nvme-capacity=1GiB", "--nvme-segment=64MiB"]
        return [f"--link={self.link}", *numbers, *sizes]


@dataclass
class Tally:
    """Counts of the hosts of one case."""

    compared: int = 0
    wrong: int = 0
    missing: int = 0
    refused: int = 0
    """Blocks whose checksum the agent found wrong."""
    errors: list[str] = field(default_factory=list)

    def add(self, other: Tally) -> None:
        """Count what another host or case saw too."""
        self.compared += other.compared
        self.wrong += other.wrong
        self.missing += other.missing
        self.refused += other.refused
        self.errors += other.errors

    @property
    def is_right(self) -> bool:
        """Whether all blocks came, each with its bytes."""
        return self.compared > 0 and not (self.wrong or self.missing or self.refused or self.errors)


def keys_of(host: int, turn: int) -> np.ndarray[tuple[int, int], np.dtype[np.uint8]]:
    """The keys of one batch; no other host or turn has them."""
    keys = np.zeros((BATCH_BLOCKS, 32), np.uint8)
    keys[:, 0], keys[:, 1] = host, np.arange(BATCH_BLOCKS)
    keys[:, 2:10] = np.frombuffer(turn.to_bytes(8, "little"), np.uint8)
    return keys


def shift_of(turn: int) -> np.uint64:
    """The number that a host adds to each word of its first batch to get that of a turn."""
    shift: np.uint64 = np.uint64(turn * _STEP % 2**64)
    return shift


def rows_of(memory: np.ndarray, turn: int) -> list[np.ndarray]:
    """The blocks of a turn in a batch's memory: whole rows every fourth turn, else any length."""
    lengths = np.random.default_rng(turn).integers(1, BLOCK_BYTES + 1, BATCH_BLOCKS)
    rows = memory.view(np.uint8).reshape(BATCH_BLOCKS, BLOCK_BYTES)
    return [row[: n if turn % 4 else None] for row, n in zip(rows, lengths, strict=True)]


def exchange(dpu: SyncDpu, host: int, goes_on: Callable[[], bool]) -> Tally:
    """Store a batch a turn, and compare the one of some turns ago with what it was."""
    tally = Tally()
    mine = dpu.alloc(BATCH_BLOCKS * BLOCK_BYTES)
    back = dpu.alloc(BATCH_BLOCKS * BLOCK_BYTES)
    first = np.frombuffer(np.random.default_rng(host).bytes(mine.nbytes), np.uint64)
    expected = np.empty_like(first)
    turn = 0
    while goes_on():
        np.add(first, shift_of(turn), out=mine.view(np.uint64))
        stored = dpu.store(keys_of(host, turn), rows_of(mine, turn)).statuses
        tally.refused += int((stored == KeyStatus.CHECKSUM_MISMATCH).sum())
        if turn >= WAITING_TURNS:
            old = turn - WAITING_TURNS
            found = dpu.retrieve(keys_of(host, old), rows_of(back, old)).ok
            np.add(first, shift_of(old), out=expected)
            pairs = zip(rows_of(back, old), rows_of(expected, old), strict=True)
            differs = np.array([not np.array_equal(*pair) for pair in pairs])
            tally.compared += int(found.sum())
            tally.missing += int((~found).sum())
            tally.wrong += int((differs & found).sum())
            dpu.delete(keys_of(host, old))
        turn += 1
    return tally


def run_case(case: Case, seconds: float) -> Tally:
    """Some hosts at one agent for some seconds."""

    def run_host(host: int) -> Tally:
        config = DriverConfig(
            device_options={"link": case.link},
            verify_checksums=host % 2 == 1,
            operation_timeout_ms=_LIMIT_MS,
        )
        try:
            with host_driver.connect_sync(agent.control, config=config) as dpu:
                end = time.monotonic() + seconds
                return exchange(dpu, host, lambda: time.monotonic() < end)
        except host_driver.errors.KvlaneError as error:
            return Tally(errors=[str(error)])

    total = Tally()
    arenas = {"MALLOC_ARENA_MAX": str(case.arenas)} if case.arenas else {}
    with (
        tempfile.TemporaryDirectory(dir=os.getcwd() if case.has_files else None) as folder,
        AgentProcess(*case.arguments(folder), environment=arenas) as agent,
        ThreadPoolExecutor(HOSTS) as hosts,
    ):
        for tally in hosts.map(run_host, range(HOSTS)):
            total.add(tally)
        if agent.process.poll() is not None:
            total.errors.append(f"the agent ended with {agent.process.returncode}")
    return total


def cases(links: Sequence[str]) -> Iterator[Case]:
    """Every combination, again and again."""
    channels = {"pcie": (2, 16, 8), "udp": (0,)}
    combinations = [
        Case(link, workers, count, arenas, has_files)
        for has_files in (False, True)
        for arenas in (1, 0)
        for workers in (1, 4, 2)
        for link in links
        for count in channels[link]
    ]
    return itertools.cycle(combinations)


def main(arguments: Sequence[str] | None = None) -> int:
    """Exit code 0 when every block was right."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak.stored_bytes", description=__doc__)
    parser.add_argument("--blocks", type=int, default=0, help="compare at least so many")
    parser.add_argument("--minutes", type=float, default=60, help="stop after so long")
    parser.add_argument("--case-seconds", type=float, default=10, help="time for each agent")
    parser.add_argument("--link", action="append", choices=("pcie", "udp"), help="both by default")
    options = parser.parse_args(arguments)
    end = time.monotonic() + 60 * options.minutes
    total = Tally()
    for case in cases(options.link or ("pcie", "udp")):
        if time.monotonic() >= end or 0 < options.blocks <= total.compared:
            break
        tally = run_case(case, options.case_seconds)
        total.add(tally)
        print(f"{case}: {tally}", flush=True)
    print(f"total: {total}")
    return 0 if total.is_right else 1


if __name__ == "__main__":
    sys.exit(main())
