"""Kernels that check a response completely before they copy its results."""

from __future__ import annotations

from host_driver.command_queue.records import (
    CREDIT_BITS,
    FREE_CREDIT,
    Credit,
    Failure,
    Job,
    Queue,
)
from kvlane.capsule import HEADER_BYTES, KEY_RESULT, KeyStatus, Opcode
from kvlane.kernels._header_kernels import ResponseHeader, is_malformed_response, response_at
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import accessor, bytes_at, copy, words_at
from kvlane.kernels.native.records import NULL, Address

_RESULT_BYTES = int(KEY_RESULT.itemsize)
_STORE, _MATCH = int(Opcode.STORE), int(Opcode.MATCH)
_LAST_KEY_STATUS = int(max(KeyStatus))
_OK = int(KeyStatus.OK)
_CREDIT_MASK = (1 << CREDIT_BITS) - 1

_NONE, _MALFORMED, _FOREIGN = int(Failure.NONE), int(Failure.MALFORMED), int(Failure.FOREIGN)
_NOT_IN_FLIGHT, _OTHER_OPCODE = int(Failure.NOT_IN_FLIGHT), int(Failure.OTHER_OPCODE)
_WRONG_COUNT, _OVERMATCHED = int(Failure.WRONG_COUNT), int(Failure.OVERMATCHED)
_UNKNOWN_KEY_STATUS, _TOO_LONG = int(Failure.UNKNOWN_KEY_STATUS), int(Failure.TOO_LONG)


class KeyResult:
    """The fields of ``KEY_RESULT`` that the driver's kernels use."""

    status: int
    length: int
    checksum: int


job_at = accessor(Job)
credit_at = accessor(Credit)
queue_at = accessor(Queue)
result_at = accessor(KeyResult, KEY_RESULT)


@kernel
def _credit_of(queue: Queue, command_id: int) -> int:
    """The credit of a command that is in flight, or -1."""
    index = command_id & _CREDIT_MASK
    if index >= queue.depth:
        return -1
    credit = credit_at(queue.credits, index)
    check(credit.job == NULL or credit.command_id != FREE_CREDIT)
    if credit.job == NULL or credit.command_id != command_id:
        return -1
    return int(index)


@kernel
def _check_statuses(queue: Queue, body: Address[bytes], count: int) -> int:
    statuses = bytes_at(body, count)
    for i in range(count):
        if statuses[i] > _LAST_KEY_STATUS:
            queue.fault_came = int(statuses[i])
            return _UNKNOWN_KEY_STATUS
    return _NONE


@kernel
def _check_results(queue: Queue, job: Job, start: int, body: Address[KeyResult], count: int) -> int:
    lengths = words_at(job.lengths + 8 * start, count)
    for i in range(count):
        result = result_at(body, i)
        status, came = int(result.status), int(result.length)
        if status > _LAST_KEY_STATUS:
            queue.fault_came = status
            return _UNKNOWN_KEY_STATUS
        if job.opcode != _STORE and status == _OK and came > lengths[i]:
            queue.fault_came = came
            return _TOO_LONG
    return _NONE


@kernel
def _absorb(queue: Queue, job: Job, credit: Credit, data: Address[ResponseHeader]) -> int:
    """Check and copy the results of an executed command, and return a ``Failure``."""
    check(0 <= credit.span < job.next_span <= job.span_count)
    header = response_at(data, 0)
    start, count = int(credit.start), int(credit.stop - credit.start)
    body = data + HEADER_BYTES
    if job.opcode == _MATCH:
        if int(header.key_count) != 0:
            queue.fault_wanted = 0
            return _WRONG_COUNT
        queue.fault_wanted = count
        if int(header.result) > count:
            return _OVERMATCHED
        words_at(job.results + 8 * credit.span, 1)[0] = int(header.result)
        return _NONE
    if int(header.key_count) != count:
        queue.fault_wanted = count
        return _WRONG_COUNT
    if job.addrs == NULL:
        failure = _check_statuses(queue, body, count)
        if failure == _NONE:
            copy(job.results + start, body, count)
    else:
        failure = _check_results(queue, job, start, body, count)
        if failure == _NONE:
            copy(job.results + start * _RESULT_BYTES, body, count * _RESULT_BYTES)
    return failure


@kernel
def response_failure(queue: Queue, data: Address[ResponseHeader], length: int) -> int:
    """Check that ``data`` answers a command in flight, and return a ``Failure``."""
    if is_malformed_response(data, length):
        return _MALFORMED
    header = response_at(data, 0)
    if (
        header.session != queue.session
        or header.boot_low != queue.boot_low
        or header.boot_high != queue.boot_high
    ):
        return _FOREIGN
    index = _credit_of(queue, int(header.command_id))
    if index < 0:
        return _NOT_IN_FLIGHT
    job = job_at(credit_at(queue.credits, index).job, 0)
    if int(header.opcode) != job.opcode:
        queue.fault_wanted = job.opcode
        return _OTHER_OPCODE
    return _NONE


@kernel
def absorb_response(queue: Queue, data: Address[ResponseHeader]) -> int:
    """Record a checked response in its job, and return a ``Failure``."""
    header = response_at(data, 0)
    credit = credit_at(queue.credits, int(header.command_id) & _CREDIT_MASK)
    check(credit.job != NULL)
    job = job_at(credit.job, 0)
    if int(header.status) == 0:
        return _absorb(queue, job, credit, data)
    if job.refusal == 0:
        job.refusal = int(header.status)
    return _NONE


@kernel
def credit_answered(data: Address[ResponseHeader]) -> int:
    """The credit that the response at ``data`` names."""
    return int(response_at(data, 0).command_id) & _CREDIT_MASK
