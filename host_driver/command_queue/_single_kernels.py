"""Kernels for a call of one capsule: from the caller's arrays to the response in one step."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue._queue_kernels import enqueue, forget_finished, run_until, send_one
from host_driver.command_queue._response_kernels import job_at, queue_at, result_at
from host_driver.command_queue.records import MOST_PIECES, Job, Left, Single
from host_driver.regions._placement_kernels import NOWHERE, Words, region_of
from kvlane.capsule import KeyStatus, Opcode
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor, bytes_at, copy, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_BLOCK_BYTES, MAX_KEYS_PER_CAPSULE, MAX_MAPPED_BYTES

_single_at = accessor(Single)
_LINE_MASK = 63
_SLOW_BYTES = 1 << 20
"""An OFFLOAD of so many bytes outlasts any spinning, which would only cost the host its time."""
_MOST_QUEUED_BYTES = 1 << 20
"""The most staging of a job that shares the queue. Larger calls overlap copies and transfers."""


@kernel
def _fits(single: Single, opcode: int, length: int) -> bool:
    """True for a buffer length that the namespace allows."""
    if opcode == Opcode.STORE.value and single.block_bytes != 0:
        return bool(length == single.block_bytes)
    return bool(max(single.block_bytes, 1) <= length <= MAX_BLOCK_BYTES)


@kernel
def _is_staged(single: Single, addr: Address[bytes], length: int) -> bool:
    """Whether a block lies in the part of staging that the job uses."""
    return bool(0 <= addr - single.staging <= single.staged_bytes - length)


@kernel
def _place(single: Single, job: Job, count: int, regions: Words, staging_bytes: int) -> bool:
    """Give each block an address and a remote key, in its region, the window or staging."""
    buffers, lengths = words_at(single.buffers, count), words_at(job.lengths, count)
    addrs, rkeys = words_at(job.addrs, count), words_at(job.rkeys, count)
    window_key, mapped_bytes = queue_at(single.queue, 0).window_key, 0
    for i in range(count):
        if not _fits(single, job.opcode, lengths[i]):
            return False
        region = region_of(regions[0], regions[1], buffers[i], lengths[i])
        if region != NOWHERE:
            addrs[i], rkeys[i] = buffers[i], regions[2, region]
        elif window_key != 0:
            addrs[i], rkeys[i] = buffers[i], window_key
            mapped_bytes += lengths[i]
        else:
            addrs[i], rkeys[i] = single.staging + single.staged_bytes, single.staging_rkey
            single.staged_bytes += (lengths[i] + _LINE_MASK) & ~_LINE_MASK
        if rkeys[i] < 0 or single.staged_bytes > staging_bytes or mapped_bytes > MAX_MAPPED_BYTES:
            return False
        result = result_at(job.results, i)
        result.status, result.length, result.checksum = KeyStatus.ABORTED.value, 0, 0
    return True


@kernel
def _cut(single: Single, job: Job, most: int) -> None:
    """Cut a STORE into commands with about equally many staged bytes."""
    count = single.key_count
    pieces = min(single.staged_bytes // single.piece_bytes, most, MOST_PIECES)
    buffers, addrs = words_at(single.buffers, count), words_at(job.addrs, count)
    spans, made = words_at(job.spans, 2 * MOST_PIECES), 1
    for i in range(1, count if pieces > 1 else 0):
        staged_before = addrs[i] - single.staging
        if addrs[i] != buffers[i] and staged_before * pieces >= made * single.staged_bytes:
            spans[2 * made - 1], spans[2 * made], spans[2 * made + 1] = i, i, count
            made += 1
    check(made <= min(most, MOST_PIECES))  # each piece needs a credit at once
    job.span_count = job.open_spans = made


@kernel
def _fill(single: Single, job: Job, span: int) -> None:
    """Copy the blocks of one command of a STORE to staging."""
    check(0 <= span < job.span_count and single.staged_bytes <= single.staging_bytes)
    count, bounds = single.key_count, words_at(job.spans + 16 * span, 2)
    buffers, addrs = words_at(single.buffers, count), words_at(job.addrs, count)
    for i in range(bounds[0], bounds[1]):
        if addrs[i] != buffers[i]:
            if CHECKS:
                check(_is_staged(single, addrs[i], words_at(job.lengths, count)[i]))
            copy(addrs[i], buffers[i], words_at(job.lengths, count)[i])


@kernel
def _place_pairs(single: Single, job: Job, count: int, regions: Words) -> bool:
    """Give the sources and targets of an OFFLOAD their remote keys; none may need staging."""
    addrs, lengths = words_at(single.buffers, count), words_at(job.lengths, count)
    job.addrs, rkeys = single.buffers, words_at(job.rkeys, count)
    for pair in range(count // 2 if single.source_bytes != 0 else 0):
        addrs[2 * pair] = single.first_source + pair * single.source_step
        addrs[2 * pair + 1] = single.first_target + pair * single.target_step
        lengths[2 * pair], lengths[2 * pair + 1] = single.source_bytes, single.target_bytes
    for i in range(count):
        region = region_of(regions[0], regions[1], addrs[i], lengths[i])
        if region == NOWHERE or regions[2, region] < 0 or not 0 < lengths[i] <= MAX_BLOCK_BYTES:
            return False
        rkeys[i], result = regions[2, region], result_at(job.results, i)
        result.status, result.length, result.checksum = KeyStatus.ABORTED.value, 0, 0
    return True


@kernel
def prepare(
    address: Address[Single],
    opcode: int,
    count: int,
    rows: NDArray[np.uint8],
    regions: Words,
    is_direct: bool,
) -> bool:
    """Fill a SINGLE record whose keys are in place; False if the call needs the general path.

    ``rows`` are the blocks, or empty if Python has listed them. ``regions`` is
    ``Registrations.snapshot``. A job with staged bytes that is not direct needs ``stage`` next.
    """
    single, job = _single_at(address, 0), job_at(Address(address), 0)
    check(job.linked == 0 or job.open_spans == 0)  # no command of its last call is in flight
    check(0 < count <= MAX_KEYS_PER_CAPSULE and (len(rows) == 0 or len(rows) == count))
    job.opcode, single.key_count = opcode, count
    job.next_span = job.refusal = job.linked = single.staged_bytes = 0
    job.next_job = job.addrs = NULL
    job.span_count = job.open_spans = 1
    words_at(job.spans, 2)[1] = count
    if opcode == Opcode.MATCH.value:
        words_at(job.results, 1)[0] = 0
        return True
    if opcode == Opcode.OFFLOAD.value:
        return _place_pairs(single, job, count, regions)
    if opcode != Opcode.STORE.value and opcode != Opcode.RETRIEVE.value:
        bytes_at(job.results, count)[:] = KeyStatus.ABORTED.value
        return True
    job.addrs = single.named_addrs
    for i in range(len(rows)):
        words_at(single.buffers, count)[i] = int(rows.ctypes.data) + i * rows.shape[1]
        words_at(job.lengths, count)[i] = rows.shape[1]
    room = single.staging_bytes if is_direct else min(single.staging_bytes, _MOST_QUEUED_BYTES)
    return _place(single, job, count, regions, room)


@kernel
def stage(address: Address[Single], piece: Address[bytes]) -> None:
    """Move a prepared job to its own piece of staging, and copy a STORE's blocks there."""
    single, job = _single_at(address, 0), job_at(Address(address), 0)
    count = single.key_count
    buffers, addrs = words_at(single.buffers, count), words_at(job.addrs, count)
    for i in range(count):
        if addrs[i] != buffers[i]:
            addrs[i] += piece - single.staging
    single.staging = piece
    if job.opcode == Opcode.STORE.value:
        _fill(single, job, as_int(0))


@kernel
def deliver(address: Address[Single]) -> None:
    """Copy the retrieved blocks that lie in staging to the caller's buffers."""
    single, job = _single_at(address, 0), job_at(Address(address), 0)
    if single.staged_bytes == 0 or job.opcode != Opcode.RETRIEVE.value:
        return
    count = single.key_count
    buffers, addrs = words_at(single.buffers, count), words_at(job.addrs, count)
    for i in range(count):
        result = result_at(job.results, i)
        if addrs[i] != buffers[i] and result.status == KeyStatus.OK.value:
            if CHECKS:
                length = words_at(job.lengths, count)[i]
                check(result.length <= length and _is_staged(single, addrs[i], length))
            copy(buffers[i], addrs[i], result.length)


@kernel
def call_directly(
    address: Address[Single], opcode: int, count: int, rows: NDArray[np.uint8], regions: Words
) -> int:
    """Prepare, send and await one call, and return a ``Left``.

    Any result but DONE and DECLINED leaves the job in the queue, with ``queue.direct`` set.
    """
    single, job = _single_at(address, 0), job_at(Address(address), 0)
    queue = queue_at(single.queue, 0)
    # With no other job, all of staging is free.
    is_busy = queue.in_flight | queue.waiting_head | queue.finished_head | queue.closed
    if is_busy != 0 or not prepare(address, opcode, count, rows, regions, True):
        return Left.DECLINED.value
    check(queue.direct == 0 and queue.free_count == queue.depth)  # an idle queue has all credits
    if opcode == Opcode.STORE.value and single.staged_bytes != 0:
        if single.piece_bytes != 0:
            _cut(single, job, queue.free_count)
        _fill(single, job, as_int(0))
    queue.direct = 1
    enqueue(single.queue, Address(address))
    for span in range(1, job.span_count):  # the agent reads one piece while the next is copied
        send_one(single.queue)
        _fill(single, job, span)
    spin_ns, stay_ns = single.spin_ns, single.stay_ns
    if opcode == Opcode.OFFLOAD.value and count * words_at(job.lengths, 1)[0] >= 2 * _SLOW_BYTES:
        spin_ns, stay_ns = as_int(0), single.long_stay_ns
    left = run_until(single.queue, spin_ns, stay_ns, True, single.wake_fd)
    if left != Left.DONE.value:
        return left
    check(queue.finished_head == address and queue.waiting_head == NULL)
    if job.refusal != 0:
        return Left.ASKED.value
    forget_finished(single.queue)
    deliver(address)
    queue.direct = 0
    return left
