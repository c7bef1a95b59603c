"""Reads records: adjacent ones in one system call, and without a copy into aligned memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter

import numpy as np

from dpu_agent.segments.direct_file import aligned_buffer, failure_of, memory_at
from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.layout import PAGE_BYTES, padded, vouch_for
from dpu_agent.segments.parity.striped_file import read_errors, repaired
from dpu_agent.segments.requests import ItemStatus, Read
from dpu_agent.segments.segment_table import Segment
from dpu_agent.segments.state import LogState
from dpu_agent.segments.tickets import Ticket
from kvlane.kernels.native.rawmem import copy, crc32
from kvlane.kernels.native.records import Address

JOB_BYTES = 1 << 20
"""The most bytes that adjacent records share a read for. Beyond it parallel reads are faster."""
_JOB_READS = 256


@dataclass(frozen=True, slots=True)
class _WantedRecord:
    ticket: Ticket
    index: int
    segment: Segment
    offset: int
    address: Address[bytes]
    length: int
    checksum: int


class Reader:
    """The reading half of the log; ``start`` runs under its lock."""

    def __init__(self, log: LogState) -> None:
        self._log = log
        self.on_loss: Callable[[], None] = lambda: None

    def start(self, ticket: Ticket, reads: Sequence[Read]) -> None:
        """Queue reads with their directories. An invalid read completes at once."""
        wanted = [self._wanted(ticket, index, read) for index, read in enumerate(reads)]
        found = sorted(filter(None, wanted), key=attrgetter("segment.incarnation", "offset"))
        for job in _jobs(found):
            job[0].segment.holders += len(job)
            directory = self._log.directories[job[0].segment.directory]
            directory.reads.submit(partial(self._run, job))

    def _wanted(self, ticket: Ticket, index: int, read: Read) -> _WantedRecord | None:
        found = self._log.table.find(read.location)
        if found is None or found[1]["life"] not in (Life.LIVE, Life.MOVED):
            ticket.finish(index, ItemStatus.NOT_FOUND)
            return None
        segment, entry = found
        length = int(entry["length"])
        if length > read.capacity:
            ticket.finish(index, ItemStatus.TOO_SHORT, read.location, length)
            return None
        offset = int(entry["page"]) * PAGE_BYTES
        checksum = int(entry["checksum"])
        return _WantedRecord(ticket, index, segment, offset, read.address, length, checksum)

    def _run(self, job: list[_WantedRecord]) -> None:
        """Read and verify adjacent records. Runs in an I/O thread."""
        file, good = job[0].segment.file, [False] * len(job)
        former_errors = read_errors(file)
        failure = failure_of(_read_adjacent, job)
        for number, each in enumerate(job):
            good[number] = not failure and crc32(0, each.address, each.length) == each.checksum
            # A repair also writes unreadable pages again.
            if not good[number] or read_errors(file) != former_errors:
                try:
                    good[number] |= _repair(each)
                except OSError as error:
                    failure = error
        has_failed = failure is not None or read_errors(file) != former_errors
        # After a failed read the record may still be whole, so it is not given up as damaged.
        fault = ItemStatus.IO_ERROR if has_failed else ItemStatus.BAD_CHECKSUM
        bad = (each for each, is_right in zip(job, good, strict=True) if not is_right)
        lost = {(each.segment.incarnation, each.offset) for each in bad}
        if not has_failed and not lost <= self._log.losses:
            self.on_loss()
        with self._log.lock:
            if has_failed:
                self._log.counters.io_errors += not all(good)
                self._note_failure(job[0].segment, failure)
            else:
                self._log.counters.checksum_failures += good.count(False)
                self._log.losses.update(lost)
            for each, is_right in zip(job, good, strict=True):
                each.segment.holders -= 1
                each.ticket.finish(each.index, ItemStatus.OK if is_right else fault, 0, each.length)
            self._log.lock.notify_all()

    def _note_failure(self, segment: Segment, failure: OSError | None) -> None:
        name = self._log.directories[segment.directory].volume.name
        cause = failure.strerror if failure else "a device has reported an error"
        self._log.read_failure = f"{name}: a read of segment {segment.number} has failed ({cause})"


def _read_adjacent(job: list[_WantedRecord]) -> None:
    targets = [_Target(each.address, each.length) for each in job]
    job[0].segment.file.read([p for target in targets for p in target.pieces], job[0].offset)
    for target in targets:
        target.settle()


def _repair(record: _WantedRecord) -> bool:
    """Put a damaged record's right bytes into the caller's memory, if parity has them."""
    length, vouch = record.length, vouch_for(record.length, record.checksum)
    if (right := repaired(record.segment.file, record.offset, padded(length), vouch)) is not None:
        memory_at(record.address, length)[:] = right[:length]
    return right is not None


class _Target:
    """The buffers of one read: the caller's aligned pages, and a bounce buffer for the rest."""

    def __init__(self, address: Address[bytes], length: int) -> None:
        self._address, self._length = address, length
        self._whole = 0 if address % PAGE_BYTES else length - length % PAGE_BYTES
        self.pieces: list[memoryview] = []
        if self._whole:
            self.pieces.append(memory_at(address, self._whole))
        rest = padded(length) - self._whole
        self._bounce = aligned_buffer(rest) if rest else None
        if self._bounce is not None:
            self.pieces.append(self._bounce)

    def settle(self) -> None:
        """Copy the bounce buffer to the caller's memory after the read."""
        if self._bounce is not None:
            source: Address[bytes] = Address(np.frombuffer(self._bounce, np.uint8).ctypes.data)
            copy(self._address + self._whole, source, self._length - self._whole)


def _jobs(wanted: Sequence[_WantedRecord]) -> list[list[_WantedRecord]]:
    """Group sorted records into runs of adjacent ones."""
    jobs: list[list[_WantedRecord]] = []
    nbytes = 0
    for each in wanted:
        last = jobs[-1][-1] if jobs else None
        nbytes += padded(each.length)
        if (
            last is not None
            and last.segment is each.segment
            and last.offset + padded(last.length) == each.offset
            and nbytes <= JOB_BYTES
            and len(jobs[-1]) < _JOB_READS
        ):
            jobs[-1].append(each)
        else:
            jobs.append([each])
            nbytes = padded(each.length)
    return jobs
