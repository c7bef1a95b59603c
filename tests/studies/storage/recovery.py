"""``recovery``: the blocks per second that a file tier recovers after a restart.

Recovery reads the log's summaries, not the payload, and fills the tier's index. One reference is
the same reads alone at the same depth. The other is a log a quarter as large, to check that the
time grows linearly.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import numpy as np

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.direct_file import SegmentFile, aligned_buffer
from dpu_agent.segments.layout import (
    FIRST_BATCH,
    SUMMARY_ENTRY,
    SegmentState,
    current_superblock,
    padded,
)
from dpu_agent.segments.requests import ItemStatus, Record
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.start.recovery import Ask, scan
from dpu_agent.segments.volume import DirectoryVolume
from dpu_agent.tiers.ssd.cold_tier import ColdTier
from dpu_agent.tiers.ssd.found_blocks import found_in
from kvlane.errors import KvlaneError
from kvlane.kernels.native.rawmem import crc32
from kvlane.kernels.native.records import Address
from kvlane.limits import KEY_BYTES
from kvlane_tools.bench.report import Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress, alternate, per_second
from kvlane_tools.bench.workload import MIB, random_bytes

NAME = "recovery"
BLOCKS = 4096
GROWTH = 4
BLOCK_BYTES = 64 << 10
_BATCH = 16
_SEGMENT_BYTES = 64 * MIB
_TIMEOUT_S = 60.0
_LINEAR = Goal(0.75)
"""A block of a large log costs at most a third more than one of a small log."""


class FilledLog:
    """A closed log of ``blocks`` blocks, which each turn recovers."""

    def __init__(self, folder: Path, blocks: int) -> None:
        folder.mkdir()
        segments = 2 * blocks * BLOCK_BYTES // _SEGMENT_BYTES + 8
        self._config = SegmentLogConfig(
            (folder,), segments * _SEGMENT_BYTES, _SEGMENT_BYTES, BLOCK_BYTES
        )
        self._folder = folder
        self._blocks = blocks
        with closing(SegmentLog.open(self._config)) as log:
            _fill(log, blocks)
        self._asks = list(self._find_asks())

    def _find_asks(self) -> Iterator[tuple[int, Ask]]:
        """Yield the segment and range of each read that recovery makes."""
        with closing(DirectoryVolume(self._folder, self._config.direct)) as volume:
            for number in volume.segments():
                with closing(volume.open_segment(number)) as file:
                    yield from ((number, ask) for ask in _asks_of(file))

    def opened(self) -> int:
        """Open the log and fill a tier's index; return the block count."""
        with closing(SegmentLog.open(self._config)) as log:
            store = BlockStore(
                capacity_blocks=self._blocks,
                block_bytes=BLOCK_BYTES,
                policy=make_policy("lru", self._blocks),
                seed=1,
            )
            lost = ColdTier(store, log).load(found_in(log), 1)
            found = store.stats().blocks
        if lost or found != self._blocks:
            raise KvlaneError(f"{self._blocks} blocks were written, and {found} are found")
        return found

    def headers_read(self) -> int:
        """Make only recovery's reads, at the same depth; return the block count."""
        volume = DirectoryVolume(self._folder, self._config.direct)
        files = {number: volume.open_segment(number) for number in volume.segments()}

        def read(number: int, ask: Ask) -> None:
            files[number].read([aligned_buffer(ask.nbytes)], ask.offset)

        try:
            with ThreadPoolExecutor(self._config.read_depth) as pool:
                for _ in pool.map(read, *zip(*self._asks, strict=True)):
                    pass
        finally:
            for file in files.values():
                file.close()
            volume.close()
        return self._blocks


def _asks_of(file: SegmentFile) -> Iterator[Ask]:
    first = Ask(0, FIRST_BATCH)
    yield first
    superblock = current_superblock(_read(file, first))
    if superblock is None or superblock.state is SegmentState.FREE:
        return
    if superblock.summary.entries:
        yield Ask(superblock.end, padded(superblock.summary.entries * SUMMARY_ENTRY.itemsize))
        return
    steps = scan(superblock)
    ask = next(steps, None)
    while ask is not None:
        yield ask
        try:
            ask = steps.send(_read(file, ask))
        except StopIteration:
            return


def _read(file: SegmentFile, ask: Ask) -> bytes:
    buffer = aligned_buffer(ask.nbytes)
    file.read([buffer], ask.offset)
    return bytes(buffer)


def _fill(log: SegmentLog, blocks: int) -> None:
    memory = np.frombuffer(aligned_buffer(_BATCH * BLOCK_BYTES), np.uint8)
    memory[:] = random_bytes(len(memory))
    addresses = [Address(memory.ctypes.data) + row * BLOCK_BYTES for row in range(_BATCH)]
    sums = [crc32(0, address, BLOCK_BYTES) for address in addresses]
    for first in range(0, blocks, _BATCH):
        records = [
            Record(key.to_bytes(KEY_BYTES, "little"), address, BLOCK_BYTES, checksum)
            for key, address, checksum in zip(range(first, blocks), addresses, sums, strict=False)
        ]
        done = log.wait(log.append(records, durable=True), _TIMEOUT_S)
        if any(status is not ItemStatus.OK for status in done.statuses):
            raise KvlaneError(f"a block ended with {done.statuses}; is the disk full?")


def run(rounds: int, progress: Progress, blocks: int = BLOCKS) -> Report:
    """Run the benchmark."""
    report = Report()
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-recovery-") as folder:
        progress(f"writing {blocks} and {GROWTH * blocks} blocks")
        small = FilledLog(Path(folder) / "small", blocks)
        large = FilledLog(Path(folder) / "large", GROWTH * blocks)
        sides = {
            "small": lambda: per_second(small.opened),
            "large": lambda: per_second(large.opened),
            "reads": lambda: per_second(large.headers_read),
        }
        values = alternate(rounds, sides, progress, report)
    rates, smaller = values["large"], f"1/{GROWTH} of the blocks"
    report.results += [
        summarise(NAME, "blocks/s", rates, "its reads alone", values["reads"]),
        summarise(f"{NAME}-growth", "blocks/s", rates, smaller, values["small"], _LINEAR),
    ]
    return report
