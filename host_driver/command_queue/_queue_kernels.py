"""The command queue's compiled loop: it takes completions, sends capsules and finishes jobs."""

from __future__ import annotations

from host_driver.command_queue import _flow_kernels as flows
from host_driver.command_queue._command_kernels import write_command
from host_driver.command_queue._response_kernels import (
    absorb_response,
    credit_answered,
    credit_at,
    job_at,
    queue_at,
    response_failure,
)
from host_driver.command_queue._spread_kernels import note_sent
from host_driver.command_queue._window_kernels import map_blocks, unmap_blocks
from host_driver.command_queue.records import (
    CREDIT_BITS,
    FREE_CREDIT,
    NO_FLOW,
    Credit,
    Failure,
    Flow,
    Job,
    Left,
    Queue,
)
from kvlane.kernels.jit import as_int, check, kernel, shared_kernel
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native._scheduling_kernels import try_spinning
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.rawmem import accessor, copy, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_CAPSULE_BYTES
from kvlane.transport.verbs import _call_kernels as verbs
from kvlane.transport.verbs.calls import FAULT, NEEDS_PYTHON, PostResult, VerbCalls
from kvlane.transport.verbs.enums import WcOpcode, WcStatus
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, SendWr, Wc

_NONE, _COMPLETION = int(Failure.NONE), int(Failure.COMPLETION)
_NIC, _POST, _NOT_IN_FLIGHT = int(Failure.NIC), int(Failure.POST), int(Failure.NOT_IN_FLIGHT)
_DONE, _FAILED, _IDLE = int(Left.DONE), int(Left.FAILED), int(Left.IDLE)
_ASKED, _CANNOT_SLEEP = int(Left.ASKED), int(Left.CANNOT_SLEEP)
_POSTED = int(PostResult.POSTED)
_SUCCESS, _RECV = int(WcStatus.SUCCESS), int(WcOpcode.RECV)
_SEND_WR_BYTES, _RECV_WR_BYTES = int(SEND_WR.itemsize), int(RECV_WR.itemsize)
_ID_MASK = 0xFFFFFFFF
_BURST_BYTES = 16 << 10
"""Commands of about this length are posted together."""
_FREE = int(FREE_CREDIT)
_CALL_WORDS = len(VerbCalls._fields)
assert _CALL_WORDS == 8

_completion_at = accessor(Wc)
_send_at = accessor(SendWr)


@kernel
def enqueue(queue_address: Address[Queue], job_address: Address[Job]) -> None:
    """Append a job to the waiting list; a second call does nothing."""
    job = job_at(job_address, 0)
    if job.linked != 0:
        return
    check(job.next_job == NULL and job.next_span == 0)
    check(job.open_spans == job.span_count > 0)
    job.linked = 1
    queue = queue_at(queue_address, 0)
    if queue.waiting_head == NULL:
        queue.waiting_head = job_address
    else:
        check(job_at(queue.waiting_tail, 0).next_job == NULL)
        job_at(queue.waiting_tail, 0).next_job = job_address
    queue.waiting_tail = job_address


@kernel
def withdraw(queue_address: Address[Queue], job_address: Address[Job]) -> None:
    """Remove a job from the waiting list, if it is there."""
    queue = queue_at(queue_address, 0)
    before: Address[Job] = NULL
    here = queue.waiting_head
    while here != NULL and here != job_address:
        before = here
        here = job_at(here, 0).next_job
    if here == NULL:
        return
    after = job_at(here, 0).next_job
    check((after == NULL) == (queue.waiting_tail == here))
    if before == NULL:
        queue.waiting_head = after
    else:
        job_at(before, 0).next_job = after
    if queue.waiting_tail == here:
        queue.waiting_tail = before
    job_at(here, 0).next_job = NULL


@kernel
def forget_finished(queue_address: Address[Queue]) -> None:
    """Remove the first job of the finished list."""
    queue = queue_at(queue_address, 0)
    check(queue.finished_head != NULL)
    check(job_at(queue.finished_head, 0).open_spans == 0)
    queue.finished_head = job_at(queue.finished_head, 0).next_job


@kernel
def _finish(queue: Queue, job_address: Address[Job]) -> None:
    """Append a job to the finished list."""
    check(job_address != queue.waiting_head and job_at(job_address, 0).next_job == NULL)
    job_at(job_address, 0).next_job = NULL
    if queue.finished_head == NULL:
        queue.finished_head = job_address
    else:
        check(queue.finished_tail != job_address)
        check(job_at(queue.finished_tail, 0).next_job == NULL)
        job_at(queue.finished_tail, 0).next_job = job_address
    queue.finished_tail = job_address


@kernel
def _retire(queue: Queue, index: int) -> None:
    """Free a credit whose response has come and whose SEND has completed."""
    check(0 <= index < queue.depth)
    credit = credit_at(queue.credits, index)
    check(credit.command_id != _FREE)  # no credit is freed twice
    if credit.job == NULL and credit.sent != 0:
        check(queue.in_flight > 0 and queue.free_count + queue.in_flight == queue.depth)
        words_at(queue.free, queue.depth)[queue.free_count] = index
        queue.free_count += 1
        queue.in_flight -= 1
        credit.sent = 0
        credit.command_id = _FREE


@kernel
def _take_sent(queue: Queue, index: int) -> None:
    """Note a completed SEND; ignore one that names a free credit."""
    check(0 <= index < queue.depth)
    credit = credit_at(queue.credits, index)
    if credit.command_id != _FREE:
        credit.sent = 1
        _retire(queue, index)


@kernel
def _take_response(queue: Queue, flow: Flow, buffer: int, length: int) -> int:
    """Process the response in a receive buffer, and return a ``Failure``."""
    check(0 <= buffer < queue.receive_depth)
    data = flow.receive_memory + buffer * MAX_CAPSULE_BYTES
    queue.fault_buffer, queue.fault_qp = buffer, flow.qp
    failure = response_failure(queue, data, length)
    if failure == _NONE and credit_at(queue.credits, credit_answered(data)).qp != flow.qp:
        failure = _NOT_IN_FLIGHT  # its own flow's thread may still move its blocks
    if failure == _NONE:
        failure = absorb_response(queue, data)
    if failure != _NONE:
        return failure
    index = credit_answered(data)
    unmap_blocks(queue, index)
    credit = credit_at(queue.credits, index)
    if credit.room_bytes != 0:
        flows.note_answer(queue, credit)
    address = credit.job
    credit.job = NULL
    job = job_at(address, 0)
    check(job.open_spans > job.span_count - job.next_span)  # the unsent spans stay open
    job.open_spans -= 1
    if job.open_spans == 0:
        _finish(queue, address)
    _retire(queue, index)
    return _NONE


@kernel
def _take_completions(queue_address: Address[Queue], calls: VerbCalls) -> int:
    """Poll once, and return the number of completions. An error sets ``queue.failure``."""
    queue = queue_at(queue_address, 0)
    count = verbs.poll_cq(calls, queue.cq, queue.completions, queue.depth + queue.receive_depth)
    if count == FAULT:
        queue.failure = _NIC
        return 0
    received = 0
    for i in range(count):
        completion = _completion_at(queue.completions, i)
        index, row = int(completion.wr_id), flows.row_of(queue, int(completion.qp_num))
        if row < 0:
            continue
        flow = flows.flow_at(queue, row)
        if completion.status != _SUCCESS and queue.flow_count > 1:
            queue.needs_look = flow.has_failed = 1
            continue
        if completion.status != _SUCCESS:
            queue.failure = _COMPLETION
            queue.fault_came = completion.status
            return count
        received_here = completion.opcode == _RECV
        if not 0 <= index < (queue.receive_depth if received_here else queue.depth):
            queue.failure = _NIC
            return count
        if received_here:
            length = int(completion.byte_len)
            failure = _take_response(queue, flow, index, length)
            if failure != _NONE:
                queue.failure = failure
                queue.fault_length = length
                return count
            source = flow.receives + index * _RECV_WR_BYTES
            if flow.qp == queue.qp:
                copy(queue.incoming + received * _RECV_WR_BYTES, source, _RECV_WR_BYTES)
                received += 1
            elif verbs.post_recv(calls, flow.qp, source, as_int(1)) != _POSTED:
                queue.failure = _NIC
        else:
            _take_sent(queue, index)
    if received and verbs.post_recv(calls, queue.qp, queue.incoming, received) != _POSTED:
        queue.failure = _NIC
    return count


@kernel
def _next_keys(queue: Queue) -> tuple[int, int]:
    """Return the start and stop of the next waiting span."""
    job = job_at(queue.waiting_head, 0)
    check(0 <= job.next_span < job.span_count)
    bounds = words_at(job.spans + 16 * job.next_span, 2)
    return int(bounds[0]), int(bounds[1])


@kernel
def _put_send(queue: Queue, index: int, position: int) -> None:
    """Put the SEND of a credit's capsule at ``position``."""
    check(0 <= position < queue.depth)
    request = queue.outgoing + position * _SEND_WR_BYTES
    copy(request, queue.sends + index * _SEND_WR_BYTES, _SEND_WR_BYTES)
    _send_at(request, 0).length = credit_at(queue.credits, index).capsule_bytes


@kernel
def _write_next(queue: Queue, keys: tuple[int, int], position: int) -> Credit:
    """Write a command for keys of the next waiting span, and put its SEND at ``position``."""
    check(queue.closed == 0 and queue.waiting_head != NULL)
    check(queue.free_count > 0 and queue.free_count + queue.in_flight == queue.depth)
    address = queue.waiting_head
    queue.free_count -= 1
    index = int(words_at(queue.free, queue.depth)[queue.free_count])
    check(0 <= index < queue.depth)
    queue.sequence += 1
    command_id = (queue.sequence << CREDIT_BITS | index) & _ID_MASK
    credit = credit_at(queue.credits, index)
    check(credit.command_id == _FREE and credit.job == NULL)
    credit.command_id = command_id
    credit.job = address
    credit.span = job_at(address, 0).next_span
    credit.start, credit.stop = keys
    credit.qp, credit.sent, credit.room_bytes = queue.qp, 0, 0
    out = queue.send_memory + index * MAX_CAPSULE_BYTES
    credit.capsule_bytes = write_command(out, address, keys, command_id, queue.session)
    map_blocks(queue, index, out)
    _put_send(queue, index, position)
    queue.in_flight += 1
    return credit


@kernel
def _end_span(queue: Queue) -> None:
    """Go on to the span after the one whose commands are written."""
    address = queue.waiting_head
    job = job_at(address, 0)
    job.next_span += 1
    if job.next_span == job.span_count:
        check((job.next_job == NULL) == (queue.waiting_tail == address))
        queue.waiting_head = job.next_job
        job.next_job = NULL


@kernel
def _send_next(queue: Queue, position: int) -> int:
    """Write the next waiting span, put its SEND at ``position``, and return its length."""
    length = _write_next(queue, _next_keys(queue), position).capsule_bytes
    _end_span(queue)
    return int(length)


@kernel
def _post(queue: Queue, calls: VerbCalls, qp: int, count: int) -> None:
    if verbs.post_send(calls, qp, queue.outgoing, count) != _POSTED:
        queue.failure = _POST


@kernel
def _send_large(queue: Queue, calls: VerbCalls) -> int:
    """Send the next span, in pieces if several flows help; return the number of commands.

    The last piece goes first, as the agent also reports a command's last key first to its policy.
    """
    job, (start, stop) = job_at(queue.waiting_head, 0), _next_keys(queue)
    nbytes, count = flows.bytes_of(job, start, stop), 0
    pieces = flows.pieces_for(queue, job, nbytes)
    queue.has_spread = pieces != 0
    note_sent(flows.rule_for(queue, job), monotonic_ns(queue.clock), nbytes)
    while stop > start:
        first = flows.start_of_last_piece(job, start, stop, max(pieces - count, 1))
        qp = flows.least_loaded(queue) if pieces else queue.qp
        credit = _write_next(queue, (first, stop), as_int(0))
        credit.qp, credit.room_bytes = qp, flows.bytes_of(job, first, stop)
        _post(queue, calls, qp, as_int(1))
        stop, count = first, count + 1
    job.open_spans += count - 1
    _end_span(queue)
    return count


@kernel
def _is_next_large(queue: Queue) -> bool:
    start, stop = _next_keys(queue)
    return flows.bytes_of(job_at(queue.waiting_head, 0), start, stop) >= flows.PIECE_BYTES


@kernel
def _send_burst(queue: Queue, calls: VerbCalls) -> int:
    """Send one burst, so that the agent starts while more are written; return its size."""
    count, nbytes = 0, 0
    while queue.waiting_head != NULL and queue.free_count > 0 and nbytes < _BURST_BYTES:
        if queue.may_spread and _is_next_large(queue):
            if count == 0:
                return _send_large(queue, calls)
            break
        nbytes += _send_next(queue, count)
        count += 1
    if count:
        _post(queue, calls, queue.qp, count)
    return count


@kernel
def _send_orphans(queue: Queue, calls: VerbCalls) -> None:
    """Send the capsules of a lost flow again, unless they are answered."""
    queue.has_orphans = 0
    for index in range(queue.depth):
        credit = credit_at(queue.credits, index)
        if credit.qp == NO_FLOW and credit.job == NULL:
            _take_sent(queue, index)
        elif credit.qp == NO_FLOW:
            credit.qp, credit.sent = flows.least_loaded(queue), 0
            _put_send(queue, index, as_int(0))
            _post(queue, calls, credit.qp, as_int(1))


@kernel
def _send_waiting(queue_address: Address[Queue], calls: VerbCalls) -> int:
    """Send while there are commands and credits, and return the number sent."""
    queue = queue_at(queue_address, 0)
    if queue.has_orphans:
        _send_orphans(queue, calls)
    count = burst = _send_burst(queue, calls)
    while burst != 0 and queue.failure == _NONE:
        burst = _send_burst(queue, calls)
        count += burst
    return count


@kernel
def calls_at(address: Address[int]) -> VerbCalls:
    """Read a device's verbs from their words; passing them from Python would be slow."""
    words = words_at(address, _CALL_WORDS)
    return VerbCalls(words[0], words[1], words[2], words[3], words[4], words[5], words[6], words[7])


@kernel
def send_one(queue_address: Address[Queue]) -> None:
    """Send the next waiting command, for which a credit must be free."""
    queue = queue_at(queue_address, 0)
    _send_next(queue, as_int(0))
    _post(queue, calls_at(queue.verbs), queue.qp, as_int(1))


@kernel
def pump(queue_address: Address[Queue]) -> int:
    """Take completions and send waiting commands; return the sum of both counts."""
    return int(_pump(queue_address, calls_at(queue_at(queue_address, 0).verbs)))


@shared_kernel
def _pump(queue_address: Address[Queue], calls: VerbCalls) -> int:
    worked = _take_completions(queue_address, calls)
    if queue_at(queue_address, 0).failure == _NONE:
        worked += _send_waiting(queue_address, calls)
    return worked


@kernel
def run_until(
    queue_address: Address[Queue],
    spin_ns: int,
    limit_ns: int,
    may_sleep: bool,
    wake_fd: int,
) -> int:
    """Drive NIC and queue until a job finishes or ``limit_ns`` pass, and return a ``Left``.

    Without work the loop spins for ``spin_ns``. Then it sleeps, or returns unless ``may_sleep``.
    """
    queue = queue_at(queue_address, 0)
    calls = calls_at(queue.verbs)
    now = monotonic_ns(queue.clock)
    leave_at = now + limit_ns
    idle_since = now
    while True:
        worked = verbs.progress_compiled(calls, now, queue.direct)
        if worked == NEEDS_PYTHON:
            return _ASKED
        if worked == FAULT:
            queue.failure = _NIC
            return _FAILED
        worked += _pump(queue_address, calls)
        if queue.failure != _NONE:
            return _FAILED
        if queue.finished_head != NULL:
            return _DONE
        now = monotonic_ns(queue.clock)
        if (
            load_acquire(queue.interrupt) | queue.needs_look != 0
            or verbs.is_wanted(calls)
            or now >= leave_at
        ):
            return _ASKED
        if worked:
            idle_since = now
        elif now - idle_since < spin_ns and try_spinning(queue, now - idle_since):
            continue
        elif not may_sleep:
            return _IDLE
        elif verbs.sleep(calls, leave_at - now, wake_fd, True) == FAULT:
            return _CANNOT_SLEEP
        else:
            now = monotonic_ns(queue.clock)
