"""Turn a lane's readings into requests of Linux AIO, and take their completions.

With parity, consecutive pages of a segment lie in different files. A request then gathers one
file's pages, so each page goes straight to its place in the slot.
"""

from __future__ import annotations

from numba import types

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.data.tiering.ssd_state import (
    QUEUE_DEPTH,
    READINGS,
    REQUEST_PAGES,
    STALL_NS,
    SUBMITTED_AT_ONCE,
    Reader,
    Reading,
    reading_at,
    ssd_tier_at,
)
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES
from dpu_agent.segments.reads._map_kernels import Map, MappedSegment, map_at, row_of, segment_at
from dpu_agent.segments.reads.aio import IOVEC, Iocb, IoEvent, Iovec
from kvlane.kernels.jit import as_int, check, external, kernel
from kvlane.kernels.native.atomics import fetch_add, full_fence
from kvlane.kernels.native.rawmem import accessor, words_at

_syscall = external("syscall", types.int64(*[types.int64] * 6))
_iocb_at = accessor(Iocb)
_event_at = accessor(IoEvent)
_iovec_at = accessor(Iovec)
_FIRST_PAGE = FIRST_BATCH // PAGE_BYTES
_VECTOR_BYTES = REQUEST_PAGES * IOVEC.itemsize
_WORD_BYTES = 8


@kernel
def _pages_of(reading: Reading) -> int:
    return int(-(-reading.length // PAGE_BYTES))


@kernel
def _end_request(reader: Reader, index: int, has_failed: bool) -> None:
    check(0 <= index < READINGS)
    reading = reading_at(reader.readings, index)
    check(reading.begun_at != 0 and reading.in_flight > 0)  # no request ends twice
    reading.has_failed |= has_failed
    reading.in_flight -= 1
    if reading.in_flight == 0:
        check(reader.arrived_tail - reader.arrived_head < READINGS)
        words_at(reader.arrived, READINGS)[reader.arrived_tail % READINGS] = index
        reader.arrived_tail += 1


@kernel
def _form_request(reader: Reader, segment: MappedSegment, index: int, position: int) -> bool:
    """Write a reading's next request; return False if its file is closed."""
    check(0 <= position < SUBMITTED_AT_ONCE)
    reading, columns = reading_at(reader.readings, index), segment.columns
    first, span = reading.next_page, REQUEST_PAGES * columns
    stripe, column = divmod(reading.page - _FIRST_PAGE + first, columns)
    descriptor = words_at(segment.descriptors, columns)[column]
    if descriptor < 0:
        return False
    span_end = first - first % span + span
    pages = -(-(min(span_end, _pages_of(reading)) - first) // columns)
    check(0 < pages <= REQUEST_PAGES)
    vectors = reader.vectors + position * _VECTOR_BYTES
    count = 1 if columns == 1 else pages
    for i in range(count):
        vector = _iovec_at(vectors, i)
        vector.iov_base = reading.address + (first + i * columns) * PAGE_BYTES
        vector.iov_len = pages // count * PAGE_BYTES
        # Linux writes only into the pages of the block.
        check(vector.iov_base + vector.iov_len - reading.address <= _pages_of(reading) * PAGE_BYTES)
    request = _iocb_at(reader.requests, position)
    request.aio_data = pages * READINGS + index
    request.aio_fildes, request.aio_offset = descriptor, FIRST_BATCH + stripe * PAGE_BYTES
    request.aio_buf, request.aio_nbytes = vectors, count
    reading.next_page = first + 1 if first % span + 1 < columns else span_end
    reading.in_flight += 1
    return True


@kernel
def _form_requests(reader: Reader, segments: Map) -> int:
    """Write the next requests of the queued readings, and return their count."""
    count, most = 0, min(SUBMITTED_AT_ONCE, reader.depth - reader.in_flight)
    while count < most and reader.queued_head < reader.queued_tail:
        index = words_at(reader.queued, READINGS)[reader.queued_head % READINGS]
        reading = reading_at(reader.readings, index)
        check(reading.begun_at != 0 and reading.in_flight > 0)  # its place in the ring counts
        row = -1 if reading.has_failed else row_of(segments, reading.location)
        is_formed = row >= 0 and _form_request(reader, segment_at(segments.rows, row), index, count)
        count += is_formed
        if not is_formed or reading.next_page >= _pages_of(reading):
            reader.queued_head += 1
            _end_request(reader, index, not is_formed)
    return count


@kernel
def is_stalled(reader: Reader, now: int) -> bool:
    """Return whether none of the requests in flight has ended for a long time."""
    return bool(reader.in_flight > 0 and now - reader.heard_at > STALL_NS)


@kernel
def submit(reader: Reader, now: int) -> bool:
    """Give Linux the next requests; return whether any reading has got on."""
    if reader.queued_head == reader.queued_tail:
        return False
    if is_stalled(reader, now):  # the queued readings may be of other SSDs
        for number in range(reader.queued_head, reader.queued_tail):
            _end_request(reader, words_at(reader.queued, READINGS)[number % READINGS], True)
        reader.queued_head = reader.queued_tail
        return True
    if reader.in_flight >= reader.depth:
        return False
    address = ssd_tier_at(reader.tier, 0).map
    segments = map_at(address, 0)
    enter(segments.gate)
    count = _form_requests(reader, segments)
    fetch_add(address, 1)
    leave(segments.gate)
    if reader.in_flight == 0:
        reader.heard_at = now
    first = 0
    while first < count:
        addresses = reader.request_addresses + first * _WORD_BYTES
        taken = _syscall(reader.io_submit, reader.context, count - first, addresses, 0, 0)
        if taken <= 0:
            reader.io_errors += 1
            _end_request(reader, _iocb_at(reader.requests, first).aio_data % READINGS, True)
        reader.in_flight += max(taken, 0)
        first += max(taken, 1)
    check(reader.in_flight <= QUEUE_DEPTH)
    check(segments.submitters > 0)  # this lane still counts
    full_fence()
    fetch_add(address, -1)
    return True


@kernel
def reap(reader: Reader, now: int) -> bool:
    """Take the completions that Linux has; return whether there were any."""
    if reader.in_flight == 0:
        return False
    count = _syscall(
        reader.io_getevents, reader.context, 0, QUEUE_DEPTH, reader.events, reader.no_wait
    )
    for i in range(count):
        check(reader.in_flight > 0)  # each completion has its request
        event = _event_at(reader.events, i)
        pages, index = divmod(as_int(event.aio_data), READINGS)
        check(0 < pages <= REQUEST_PAGES)
        has_failed = event.res != pages * PAGE_BYTES
        _end_request(reader, index, has_failed)
        reader.io_errors += has_failed
        reader.in_flight -= 1
        reader.heard_at = now
    return bool(count > 0)
