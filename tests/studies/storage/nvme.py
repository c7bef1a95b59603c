"""``nvme``: the segment log's appends and reads of 1 MiB blocks, against fio on the same disk.

Appends are durable: the turn ends when fdatasync has covered the last block. Reads verify each
checksum. Both go to a folder beside the kernels' cache, or where TMPDIR points. Every segment has
been written to before, as fio's file has: a file system takes longer for blocks that are new to it.
"""

from __future__ import annotations

import select
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.direct_file import aligned_buffer
from dpu_agent.segments.requests import Completion, ItemStatus, Read, Record
from dpu_agent.segments.segment_log import SegmentLog
from kvlane.errors import KvlaneError
from kvlane.kernels.native.rawmem import crc32
from kvlane.kernels.native.records import Address
from kvlane.limits import KEY_BYTES
from kvlane_tools.bench.peers.interface import PeerUnavailableError
from kvlane_tools.bench.report import Goal, MissingPeer, Report, summarise, unrivalled
from kvlane_tools.bench.rounds import Measure, Progress, alternate, rate_gbps
from kvlane_tools.bench.workload import MIB, random_bytes
from tests.studies.peers.fio import FIO, Fio

NAME = "nvme"
GOAL = Goal(0.85)
DEPTH = 16
TURN_BLOCKS = 1024
_OURS_APPEND, _OURS_READ = "append", "read"
_FIO_WRITE, _FIO_READ = "fio write", "fio read"


class LogTurns:
    """A log, and memory for ``DEPTH`` blocks that it appends and reads."""

    def __init__(
        self, folder: Path, blocks: int, undo: ExitStack, data: int = 1, parity: int = 0
    ) -> None:
        segment_bytes = 256 * MIB if blocks >= 256 else 32 * MIB
        needed = 2 * blocks * MIB // segment_bytes + 8
        self._turns_to_fill = -(-needed * segment_bytes // (blocks * MIB))
        paths = tuple(folder / str(number) for number in range(data + parity))
        for path in paths:
            path.mkdir()
        file_bytes = segment_bytes // data
        config = SegmentLogConfig(paths, needed * file_bytes, file_bytes, MIB, parity=parity)
        self.log = SegmentLog.open(config)
        undo.callback(self.log.close)
        self._blocks = blocks
        memory = np.frombuffer(aligned_buffer(DEPTH * MIB), np.uint8)
        memory[:] = random_bytes(len(memory))
        self._memory = memory
        base: Address[bytes] = Address(memory.ctypes.data)
        self._rows = [base + row * MIB for row in range(DEPTH)]
        self._checksums = [crc32(0, row, MIB) for row in self._rows]
        self._next_key = 0
        self.locations: list[int] = []

    def lay_out(self) -> None:
        """Write to all segments once."""
        for _ in range(self._turns_to_fill):
            self.append_gbps()

    def append_gbps(self) -> float:
        """Append new blocks durably and return the rate. Deleting the old blocks is not timed."""
        self._make_room()
        keys = range(self._next_key, self._next_key + self._blocks)
        self._next_key += self._blocks

        def start(number: int, row: int) -> int:
            key = keys[number].to_bytes(KEY_BYTES, "little")
            record = Record(key, self._rows[row], MIB, self._checksums[row])
            return self.log.append([record], durable=True)

        return rate_gbps(lambda: self._turn(start, self.locations.append))

    def read_gbps(self) -> float:
        """Read every block once in random order, and return the rate."""
        if not self.locations:
            self.append_gbps()
        order = np.random.default_rng(len(self.locations)).permutation(self._blocks)

        def start(number: int, row: int) -> int:
            location = self.locations[order[number]]
            return self.log.read([Read(location, self._rows[row], MIB)])

        try:
            return rate_gbps(lambda: self._turn(start, lambda _: None))
        finally:
            # The reads overwrote the rows, so the next appends need new checksums.
            self._checksums = [crc32(0, row, MIB) for row in self._rows]

    def _turn(self, start: Callable[[int, int], int], keep: Callable[[int], None]) -> int:
        """Transfer all blocks with ``DEPTH`` in flight; return the byte count."""
        rows: dict[int, int] = {}
        free = list(range(DEPTH))
        started = ended = 0
        while ended < self._blocks:
            while free and started < self._blocks:
                row = free.pop()
                rows[start(started, row)] = row
                started += 1
            for completion in self._completions():
                free.append(rows.pop(completion.ticket))
                keep(completion.locations[0])
                ended += 1
        return self._blocks * MIB

    def _completions(self) -> Sequence[Completion]:
        waiting = select.poll()
        waiting.register(self.log, select.POLLIN)
        waiting.poll()
        done = self.log.poll()
        for completion in done:
            if completion.statuses != (ItemStatus.OK,):
                raise KvlaneError(f"a block ended with {completion.statuses[0].name}")
        return done

    def _make_room(self) -> None:
        if self.locations:
            self.log.wait(self.log.delete(self.locations, durable=True))
            self.locations.clear()
            self.log.compact_once(1 << 40)


def run(rounds: int, progress: Progress, blocks: int = TURN_BLOCKS) -> Report:
    """Run the benchmark."""
    report = Report()
    with ExitStack() as undo:
        folder = Path(undo.enter_context(tempfile.TemporaryDirectory(prefix="kvlane-bench-nvme-")))
        ours = LogTurns(folder, blocks, undo)
        progress("laying out the log's files")
        ours.lay_out()
        fio_sides: dict[str, Measure] = {}
        try:
            fio = Fio(folder, MIB, DEPTH, blocks * MIB)
            fio_sides = {_FIO_WRITE: fio.write_gbps, _FIO_READ: fio.read_gbps}
        except PeerUnavailableError as error:
            report.miss([MissingPeer(FIO, str(error))])
        sides: dict[str, Measure] = {_OURS_APPEND: ours.append_gbps, _OURS_READ: ours.read_gbps}
        values = alternate(rounds, {**sides, **fio_sides}, progress, report)
    for side, reference in ((_OURS_APPEND, _FIO_WRITE), (_OURS_READ, _FIO_READ)):
        name, theirs = f"{NAME}-{side}", values.get(reference)
        report.results.append(
            unrivalled(name, "GB/s", values[side], reference, GOAL)
            if theirs is None
            else summarise(name, "GB/s", values[side], reference, theirs, GOAL)
        )
    return report
