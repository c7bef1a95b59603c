"""A wrapper around a segment log that compresses blocks transparently.

Background threads only compress and decompress. Blocks are compressed into a small pool of buffers
and appended in the caller's order. Blocks that do not shrink are appended without a copy.

Reads go straight into the caller's memory. A record shorter than the requested block is compressed,
and is decompressed in place.
"""

from __future__ import annotations

import logging
import os
import select
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress, count

import numpy as np

from dpu_agent.segments.direct_file import aligned_buffer
from dpu_agent.segments.io_queue import IoQueue
from dpu_agent.segments.layout import padded
from dpu_agent.segments.locations import NOWHERE
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import Completion, ItemStatus, Read, Record
from dpu_agent.tiers.ssd.block_codec import BlockCodec
from dpu_agent.tiers.ssd.encoded_block import HEADER_BYTES, ZSTD, compressed_tag
from dpu_agent.tiers.ssd.medium import PollableMedium
from kvlane.kernels.native.rawmem import crc32
from kvlane.kernels.native.records import Address

_JOB_BYTES = 1 << 20
"""Small blocks are grouped into jobs of up to this size."""
_LEAST_BUFFERS, _MOST_BUFFERS, _BUFFERED_BYTES = 2, 16, 64 << 20
"""Limits of the buffer pool. Jobs wait for a free buffer, which bounds memory use."""
_log = logging.getLogger(__name__)


@dataclass(eq=False, slots=True)
class Append:
    """The progress of one ``append`` call; ``missing`` counts its pending records."""

    ticket: int
    lengths: list[int]
    durable: bool
    missing: int
    statuses: list[ItemStatus]
    locations: list[int]


@dataclass(eq=False, slots=True)
class CompressionJob:
    """Consecutive records of one call that are compressed into one buffer and appended together."""

    append: Append
    first: int
    records: RecordBatch
    nbytes: int = 0
    """The padded length of the plain blocks, if they are to be compressed."""
    buffer: memoryview | None = None
    cpu_ns: int = 0
    is_ready: bool = False


def parts_of(lengths: Sequence[int]) -> Iterator[tuple[int, int, int]]:
    """Split blocks into jobs of ``_JOB_BYTES`` or one block; yield first, end and padded bytes."""
    first = nbytes = 0
    for index, room in enumerate(map(padded, lengths)):
        if nbytes and nbytes + room > _JOB_BYTES:
            yield first, index, nbytes
            first, nbytes = index, 0
        nbytes += room
    if nbytes:
        yield first, len(lengths), nbytes


def encoded(codec: BlockCodec, job: CompressionJob) -> list[Record]:
    """Compress a job into its buffer and return the records to append."""
    assert job.buffer is not None
    base: Address[bytes] = Address(np.frombuffer(job.buffer, np.uint8).ctypes.data)
    records: list[Record] = []
    at = 0
    for record in job.records:
        # A compressed block is at least a page shorter, so the remaining ones fit.
        target = job.buffer[at:]
        stored = codec.encode(record.address, record.length, record.checksum, target)
        if stored:
            tag = compressed_tag(record.tag, target[:HEADER_BYTES].tobytes())
            checksum = crc32(0, base + at, stored)
            record = replace(
                record, address=base + at, length=stored, checksum=checksum, tag=tag, encoding=ZSTD
            )
            at += padded(stored)
        records.append(record)
    return records


@dataclass(slots=True)
class CompressionFigures:
    """Compression counters since the agent started; ``tiers/counters.py`` has their meanings."""

    compressed: int = 0
    stored_raw: int = 0
    plain_bytes: int = 0
    stored_bytes: int = 0
    decompressed: int = 0
    compress_cpu_us: int = 0
    decompress_cpu_us: int = 0


@dataclass(eq=False, slots=True)
class _DecodedRead:
    """The progress of one ``read`` call; ``missing`` counts its pending decompressions."""

    ticket: int
    reads: Sequence[Read]
    statuses: list[ItemStatus] = field(default_factory=list)
    lengths: list[int] = field(default_factory=list)
    missing: int = 0


class CompressedMedium:
    """A ``PollableMedium`` for one thread. It reads compressed blocks even with compression off."""

    def __init__(
        self,
        log: PollableMedium,
        new_codec: Callable[[], BlockCodec],
        *,
        compresses: bool,
        block_bytes: int,
        threads: int,
    ) -> None:
        """Use ``threads`` threads per direction, each with a codec. The caller closes the log."""
        self.figures = CompressionFigures()
        self.cold_keys: Counter[bytes] = Counter()
        """Keys whose blocks are compressed even with compression off. Any thread may change it."""
        self._medium = log
        self._compresses = compresses
        self._block_bytes = block_bytes
        self._new_codec, self._per_thread = new_codec, threading.local()
        # Hosts wait for reads, so reads must not queue behind writes.
        self._encoders = IoQueue("kvlane-compress", threads)
        self._decoders = IoQueue("kvlane-decompress", threads)
        self._tickets = count(1)
        self._buffers: list[memoryview] = []
        self._taken: list[int] = []
        """The sizes of the buffers that jobs have."""
        self._waiting: deque[CompressionJob] = deque()
        self._started: deque[CompressionJob] = deque()
        self._decoded: deque[tuple[_DecodedRead, int, ItemStatus, int]] = deque()
        self._ends: dict[int, Callable[[Completion], None]] = {}
        """The completion handler for each ticket of the log."""
        self._done: list[Completion] = []
        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._epoll = select.epoll()
        self._epoll.register(self._wake_fd, select.EPOLLIN)
        self._epoll.register(log.fileno(), select.EPOLLIN)

    def fileno(self) -> int:
        """Return a descriptor that is readable while ``poll`` has work."""
        return self._epoll.fileno()

    def append(self, records: Sequence[Record], *, durable: bool) -> int:
        """Start an append and return its ticket. The blocks must not change until it completes."""
        batch = RecordBatch.checked(records, self._block_bytes)
        lengths = batch.entries["length"].tolist()
        ticket = next(self._tickets)
        statuses, locations = [ItemStatus.IO_ERROR] * len(records), [NOWHERE] * len(records)
        append = Append(ticket, lengths, durable, len(records), statuses, locations)
        is_cold = self.cold_keys and any(
            map(self.cold_keys.__contains__, batch.entries["key"].tolist())
        )
        if lengths and (self._compresses or is_cold):
            for first, end, nbytes in parts_of(lengths):
                self._waiting.append(CompressionJob(append, first, batch[first:end], nbytes))
        else:
            self._waiting.append(CompressionJob(append, 0, batch, is_ready=True))
        self._start_jobs()
        self._append_ready()
        return ticket

    def read(self, reads: Sequence[Read]) -> int:
        """Start a read and return its ticket."""
        reading = _DecodedRead(next(self._tickets), tuple(reads))
        self._ends[self._medium.read(reads)] = partial(self._end_read, reading)
        return reading.ticket

    def delete(self, locations: Sequence[int], *, durable: bool) -> int:
        """Forward a delete to the log and return a ticket."""
        return self._pass_on(self._medium.delete(locations, durable=durable))

    def bury(self, keys: Sequence[bytes]) -> int:
        """Forward a durable removal to the log and return a ticket."""
        return self._pass_on(self._medium.bury(keys))

    def mark(self, keys: Sequence[bytes]) -> int:
        """Forward marks to the log and return a ticket."""
        return self._pass_on(self._medium.mark(keys))

    def restamp(self, keys: Sequence[bytes], stamps: Sequence[int]) -> int:
        """Forward stamps to the log and return a ticket."""
        return self._pass_on(self._medium.restamp(keys, stamps))

    def _pass_on(self, inner: int) -> int:
        """Return a ticket that completes with the log's ticket ``inner``."""
        ticket = next(self._tickets)
        self._ends[inner] = lambda done: self._done.append(replace(done, ticket=ticket))
        return ticket

    def moved(self) -> Sequence[tuple[int, int]]:
        """Return the log's moves, including those of blocks whose append is still pending."""
        return self._medium.moved()

    def keys_at(self, locations: Sequence[int]) -> Sequence[bytes]:
        """Return the log's keys at these locations."""
        return self._medium.keys_at(locations)

    def poll(self) -> Sequence[Completion]:
        """Advance all pending work and return the new completions."""
        with suppress(BlockingIOError):
            os.eventfd_read(self._wake_fd)
        self._append_ready()
        for done in self._medium.poll():
            self._ends.pop(done.ticket)(done)
        while self._decoded:
            self._end_decoding(*self._decoded.popleft())
        self._start_jobs()
        self._append_ready()
        completed, self._done = self._done, []
        return completed

    def close(self) -> None:
        """Stop the threads and discard the appends that have not reached the log."""
        self._waiting.clear()
        self._encoders.close()
        self._decoders.close()
        self._epoll.close()
        os.close(self._wake_fd)

    def _codec(self) -> BlockCodec:
        if not hasattr(self._per_thread, "codec"):
            self._per_thread.codec = self._new_codec()
        codec: BlockCodec = self._per_thread.codec
        return codec

    def _wake(self) -> None:
        os.eventfd_write(self._wake_fd, 1)

    # Appends

    def _start_jobs(self) -> None:
        """Start waiting jobs while buffers are available."""
        while self._waiting:
            job = self._waiting[0]
            if not job.is_ready:
                job.buffer = self._take_buffer(job.nbytes)
                if job.buffer is None:
                    return
                self._encoders.submit(partial(self._encode, job))
            self._started.append(self._waiting.popleft())

    def _take_buffer(self, nbytes: int) -> memoryview | None:
        is_many = len(self._taken) >= _MOST_BUFFERS or sum(self._taken) + nbytes > _BUFFERED_BYTES
        if is_many and len(self._taken) >= _LEAST_BUFFERS:
            return None
        buffer = self._buffers.pop() if self._buffers else None
        if buffer is None or len(buffer) < nbytes:
            buffer = aligned_buffer(max(nbytes, _JOB_BYTES))
        self._taken.append(len(buffer))
        return buffer

    def _encode(self, job: CompressionJob) -> None:
        """Compress a job; runs in an encoder thread."""
        began = time.thread_time_ns()
        try:
            job.records = RecordBatch.checked(encoded(self._codec(), job), self._block_bytes)
        except Exception:
            _log.exception("a block could not be compressed and is stored as it is")
        job.cpu_ns = time.thread_time_ns() - began
        job.is_ready = True
        self._wake()

    def _append_ready(self) -> None:
        """Append finished jobs to the log in their original order."""
        while self._started and self._started[0].is_ready:
            job = self._started.popleft()
            inner = self._medium.append(job.records, durable=job.append.durable)
            self._ends[inner] = partial(self._end_job, job)

    def _count(self, job: CompressionJob, done: Completion) -> None:
        """Count a job. Blocks that the log refused add only CPU time."""
        figures, entries, is_written = self.figures, job.records.entries, done.have(ItemStatus.OK)
        figures.compress_cpu_us += job.cpu_ns // 1000
        compressed = np.count_nonzero(entries["encoding"][is_written] == ZSTD)
        figures.compressed += int(compressed)
        figures.stored_raw += int(np.count_nonzero(is_written) - compressed)
        lengths = job.append.lengths[job.first : job.first + len(entries)]
        figures.plain_bytes += sum(compress(lengths, is_written.tolist()))
        figures.stored_bytes += int(entries["length"][is_written].sum())

    def _end_job(self, job: CompressionJob, done: Completion) -> None:
        self._count(job, done)
        if job.buffer is not None:
            self._taken.remove(len(job.buffer))
            if len(job.buffer) + sum(map(len, self._buffers)) <= _BUFFERED_BYTES:
                self._buffers.append(job.buffer)
        append = job.append
        part = slice(job.first, job.first + len(done.statuses))
        append.statuses[part], append.locations[part] = done.statuses, done.locations
        append.missing -= len(done.statuses)
        if not append.missing:
            statuses, locations = tuple(append.statuses), tuple(append.locations)
            self._done.append(Completion(append.ticket, statuses, locations, tuple(append.lengths)))

    # Reads

    def _end_read(self, reading: _DecodedRead, done: Completion) -> None:
        reading.statuses, reading.lengths = list(done.statuses), list(done.lengths)
        for index, read in enumerate(reading.reads):
            stored = done.lengths[index]
            if done.statuses[index] is ItemStatus.OK and stored < read.capacity:
                reading.missing += 1
                self._decoders.submit(partial(self._decode, reading, index, read, stored))
        self._end_reading(reading)

    def _decode(self, reading: _DecodedRead, index: int, read: Read, stored: int) -> None:
        """Decompress a block; runs in a decoder thread."""
        began = time.thread_time_ns()
        status = ItemStatus.BAD_CHECKSUM
        try:
            if self._codec().decode(read.address, stored, read.capacity):
                status = ItemStatus.OK
        except MemoryError:
            status = ItemStatus.IO_ERROR  # the block is sound, and stays for the next read
        except Exception:
            _log.exception("a block could not be decompressed")
        cpu_ns = time.thread_time_ns() - began
        self._decoded.append((reading, index, status, cpu_ns))
        self._wake()

    def _end_decoding(
        self, reading: _DecodedRead, index: int, status: ItemStatus, cpu_ns: int
    ) -> None:
        self.figures.decompressed += status is ItemStatus.OK
        self.figures.decompress_cpu_us += cpu_ns // 1000
        reading.lengths[index] = reading.reads[index].capacity
        reading.statuses[index] = status
        reading.missing -= 1
        self._end_reading(reading)

    def _end_reading(self, reading: _DecodedRead) -> None:
        if not reading.missing:
            locations = tuple(read.location for read in reading.reads)
            statuses, lengths = tuple(reading.statuses), tuple(reading.lengths)
            self._done.append(Completion(reading.ticket, statuses, locations, lengths))
