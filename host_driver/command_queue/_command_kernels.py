"""Kernels that fill a JOB record, and write some of a job's keys as a capsule."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.records import JOB, Job
from kvlane.capsule import HEADER_BYTES, TRACE_AT, TRACE_BYTES
from kvlane.kernels._header_kernels import (
    CommandHeader,
    Descriptor,
    command_header_at,
    descriptor_at,
    write_header,
)
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import accessor, array_accessor, copy, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import KEY_BYTES, MAX_CAPSULE_BYTES, MAX_KEYS_PER_CAPSULE

_Words = NDArray[np.int64]
_sums_at = array_accessor(np.dtype(np.uint32))
_job_at = accessor(Job)


@kernel
def _write_descriptors(out: Address[Descriptor], job: Job, start: int, count: int) -> None:
    check(job.rkeys != NULL and job.lengths != NULL)
    addrs = words_at(job.addrs + 8 * start, count)
    rkeys = words_at(job.rkeys + 8 * start, count)
    lengths = words_at(job.lengths + 8 * start, count)
    for i in range(count):
        descriptor = descriptor_at(out, i)
        descriptor.addr = addrs[i]
        descriptor.rkey = rkeys[i]
        descriptor.length = lengths[i]
        descriptor.checksum = 0
        descriptor.reserved = 0
    if job.checksums != NULL:
        sums = _sums_at(job.checksums + 4 * start, count)
        for i in range(count):
            descriptor_at(out, i).checksum = sums[i]
    if job.tokens != NULL:
        tokens = _sums_at(job.tokens + 4 * start, count)
        for i in range(count):
            descriptor_at(out, i).reserved = tokens[i]


@kernel
def write_command(
    out: Address[CommandHeader],
    job_address: Address[Job],
    keys: tuple[int, int],
    command_id: int,
    session: int,
) -> int:
    """Write the capsule for a job's keys from start to stop at ``out``, and return its length."""
    job = _job_at(job_address, 0)
    start, count = keys[0], keys[1] - keys[0]
    check(start >= 0 and 0 <= count <= MAX_KEYS_PER_CAPSULE)
    described = 0
    if job.addrs != NULL:
        described = count
        _write_descriptors(out + HEADER_BYTES + count * KEY_BYTES, job, start, count)
    kind = job.opcode, job.command_flags, job.part_offset
    length = write_header(out, kind, command_id, session, count, described)
    if job.step != NULL:
        check(length + job.part_offset <= MAX_CAPSULE_BYTES)
        copy(out + length, job.step, job.part_offset)
        length += job.part_offset
        command_header_at(out, 0).length = length
    check(length <= MAX_CAPSULE_BYTES)
    if job.trace_ids != NULL:
        copy(out + TRACE_AT, job.trace_ids, TRACE_BYTES)
    copy(out + HEADER_BYTES, job.keys + start * KEY_BYTES, count * KEY_BYTES)
    return length


JOB_WORDS = int(JOB.itemsize) // 8


@kernel
def _address_or_0(array: NDArray[np.int64 | np.uint32]) -> Address[Any]:
    return Address(array.ctypes.data) if len(array) else NULL


@kernel
def describe_job(
    words: NDArray[np.int64],
    kind: tuple[int, int, int],
    keys: Address[bytes],
    results: Address[Any],
    spans: NDArray[np.int64],
    moves: tuple[_Words, _Words, _Words, NDArray[np.uint32], NDArray[np.uint32]],
) -> Address[Job]:
    """Fill ``words`` as a JOB record, and return its address.

    ``kind`` is (opcode, command flags, part offset); ``moves`` has the fields of ``jobs.Moves``.
    """
    check(len(words) >= JOB_WORDS)
    check(len(moves[0]) == len(moves[1]) == len(moves[2]))
    check(len(moves[3]) == 0 or len(moves[3]) == len(moves[0]))
    check(len(moves[4]) == 0 or len(moves[4]) == len(moves[0]))
    words[:] = 0
    address: Address[Job] = Address(words.ctypes.data)
    job = _job_at(address, 0)
    job.opcode, job.command_flags, job.part_offset = kind
    job.keys, job.results = keys, results
    job.addrs, job.rkeys = _address_or_0(moves[0]), _address_or_0(moves[1])
    job.lengths, job.checksums = _address_or_0(moves[2]), _address_or_0(moves[3])
    job.tokens = _address_or_0(moves[4])
    job.spans = Address(spans.ctypes.data)
    job.span_count = job.open_spans = len(spans)
    return address
