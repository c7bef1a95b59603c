"""The functions of ``VerbCalls`` for a TCP device. The caller holds the device.

A completion queue is only a number. Completions stay in their queue pair until they are polled, so
none overflows, and those of a closed queue pair are gone.
"""

from __future__ import annotations

from kvlane.kernels.jit import CHECKS, as_int, check, kernel, shared_kernel
from kvlane.kernels.native._active_set_kernels import (
    activate,
    active_count,
    active_row,
    count_idle_turn,
    deactivate,
)
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native._eventfd_kernels import ring, silence
from kvlane.kernels.native._sleep_kernels import poll_descriptors, watch
from kvlane.kernels.native.atomics import full_fence, load_acquire
from kvlane.kernels.native.calls import exported
from kvlane.kernels.native.rawmem import copy, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_TCP_QUEUE_PAIRS, MAX_TCP_READS
from kvlane.transport.tcp._outgoing_kernels import fail
from kvlane.transport.tcp._push_kernels import forget_push
from kvlane.transport.tcp._readiness_kernels import (
    MAX_DESCRIPTORS,
    OWN_DESCRIPTORS,
    ROW_MASK,
    active_at,
    address_of,
    awaited_events,
    list_sockets,
    note_events,
    park,
)
from kvlane.transport.tcp._socket_kernels import receive, send, shake_hands
from kvlane.transport.tcp.records import (
    MAX_MESSAGE_BYTES,
    Device,
    Fault,
    Phase,
    QueuePair,
    completion_at,
    device_at,
    qp_at,
    receive_at,
    send_at,
)
from kvlane.transport.verbs.calls import FAULT, PostResult
from kvlane.transport.verbs.enums import QpState, SendFlags, WcOpcode, WcStatus, WrOpcode
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC, RecvWr, SendWr, Wc

KEEPALIVE_NS = 10_000_000_000
"""An idle connection carries an ACK this often, so that no proxy or NAT forgets it."""
_SWEEP_NS = 500_000_000
"""The precision of timeouts."""
IDLE_TURNS = 32
"""Polling a socket so often costs about as much as parking it and reviving it."""
NEVER_PARKED = 4
"""The queue pairs that stay active without work, which spares a host the calls of epoll."""
_SIGNALED = int(SendFlags.SIGNALED)
_INLINE = int(SendFlags.INLINE)
_SEND_BYTES = SEND_WR.itemsize
_RECEIVE_BYTES = RECV_WR.itemsize
_COMPLETION_BYTES = WC.itemsize


@kernel
def _refuse(device: Device, fault: int) -> int:
    device.fault = fault
    return FAULT


@kernel
def _wake_waiters(device: Device) -> None:
    if device.waiters != 0 and device.has_rung == 0:
        device.has_rung = 1
        ring(device.waiters_fd, device.scratch)


@kernel
def _check_queues(qp: QueuePair) -> None:
    """Check the order of a queue pair's counts. Only a failed one retires what is not done."""
    check(0 <= qp.done <= qp.acked <= qp.framed <= qp.posted and qp.sent <= qp.framed)
    check(0 <= qp.posted - qp.retired <= qp.send_depth)
    check(qp.receives_done <= qp.receives_posted)
    check(0 <= qp.receives_posted - qp.receives_retired <= qp.receive_depth)
    check(0 <= qp.reads_tail - qp.reads_head <= MAX_TCP_READS)
    check(0 <= qp.awaited_reads <= qp.framed - qp.done)
    if qp.state != QpState.ERR.value:
        check(qp.retired <= min(qp.done, qp.sent) and qp.receives_retired <= qp.receives_done)
        check(qp.awaited_reads > 0 or qp.read_bytes == 0)
        check(qp.framed < qp.posted or qp.framed_bytes == 0)


# Posting


def _post_send(context: Address[Device], handle: int, requests: Address[SendWr], count: int) -> int:
    device = device_at(context, 0)
    if address_of(device, handle) == NULL:
        return _refuse(device, Fault.QP_CLOSED.value)
    qp = qp_at(address_of(device, handle), 0)
    if qp.state == QpState.INIT.value:
        return _refuse(device, Fault.NOT_CONNECTED.value)
    if count > qp.send_depth - (qp.posted - qp.retired):
        return PostResult.QUEUE_FULL.value
    for index in range(count):
        request = send_at(requests, index)
        is_known = 0 <= request.opcode <= WrOpcode.RDMA_READ.value
        if not is_known or request.send_flags & _INLINE:
            return _refuse(device, Fault.BAD_REQUEST.value)
        if not 0 <= request.length <= MAX_MESSAGE_BYTES:
            return _refuse(device, Fault.BAD_REQUEST.value)
        row = (qp.posted + index) % qp.send_depth
        copy(qp.sends + row * _SEND_BYTES, requests + index * _SEND_BYTES, _SEND_BYTES)
    device.now = monotonic_ns(device.scratch)
    if qp.done == qp.posted:
        qp.moved_at = device.now
    qp.posted += count
    activate(device.active, handle & ROW_MASK)
    if CHECKS:
        _check_queues(qp)
    send(device, qp)
    _wake_waiters(device)
    return PostResult.POSTED.value


def _post_recv(context: Address[Device], handle: int, requests: Address[RecvWr], count: int) -> int:
    device = device_at(context, 0)
    if address_of(device, handle) == NULL:
        return _refuse(device, Fault.QP_CLOSED.value)
    qp = qp_at(address_of(device, handle), 0)
    if count > qp.receive_depth - (qp.receives_posted - qp.receives_retired):
        return PostResult.QUEUE_FULL.value
    for index in range(count):
        if not 0 <= receive_at(requests, index).length <= MAX_MESSAGE_BYTES:
            return _refuse(device, Fault.BAD_REQUEST.value)
        forget_push(device, qp, receive_at(requests, index).local_addr)
        row = (qp.receives_posted + index) % qp.receive_depth
        copy(qp.receives + row * _RECEIVE_BYTES, requests + index * _RECEIVE_BYTES, _RECEIVE_BYTES)
    qp.receives_posted += count
    activate(device.active, handle & ROW_MASK)
    if CHECKS:
        _check_queues(qp)
    _wake_waiters(device)
    return PostResult.POSTED.value


# Polling


@kernel
def _ended_sends(qp: QueuePair) -> int:
    """A peer's early ACK must not free memory that the socket has yet to read."""
    return int(qp.posted if qp.state == QpState.ERR.value else min(qp.done, qp.sent))


@kernel
def _ended_receives(qp: QueuePair) -> int:
    return int(qp.receives_posted if qp.state == QpState.ERR.value else qp.receives_done)


@kernel
def _has_completions(qp: QueuePair) -> bool:
    return bool(qp.retired < _ended_sends(qp) or qp.receives_retired < _ended_receives(qp))


@kernel
def _status_of(qp: QueuePair, number: int, done: int) -> int:
    """The first request of each queue that is not done gets the cause of the failure."""
    if number < done:
        return WcStatus.SUCCESS.value
    return int(qp.status) if number == done else WcStatus.WR_FLUSH_ERR.value


@kernel
def _completed_opcode(opcode: int) -> int:
    if opcode == WrOpcode.RDMA_READ.value:
        return WcOpcode.RDMA_READ.value
    return WcOpcode.SEND.value if opcode >= WrOpcode.SEND.value else WcOpcode.RDMA_WRITE.value


@kernel
def _take_completions(qp: QueuePair, out: Address[Wc], capacity: int) -> int:
    count = 0
    while count < capacity and qp.retired < _ended_sends(qp):
        request = send_at(qp.sends, qp.retired % qp.send_depth)
        if request.send_flags & _SIGNALED or qp.retired >= qp.done:
            completion = completion_at(out, count)
            completion.wr_id = request.wr_id
            completion.status = _status_of(qp, qp.retired, qp.done)
            completion.opcode = _completed_opcode(request.opcode)
            completion.byte_len = request.length
            completion.qp_num = qp.handle
            completion.wc_flags = 0
            count += 1
        qp.retired += 1
    while count < capacity and qp.receives_retired < _ended_receives(qp):
        row = qp.receives_retired % qp.receive_depth
        arrival = qp.arrivals + row * _COMPLETION_BYTES
        copy(out + count * _COMPLETION_BYTES, arrival, _COMPLETION_BYTES)
        completion = completion_at(out, count)
        completion.wr_id = receive_at(qp.receives, row).wr_id
        completion.status = _status_of(qp, qp.receives_retired, qp.receives_done)
        completion.qp_num = qp.handle
        count += 1
        qp.receives_retired += 1
    if CHECKS:
        _check_queues(qp)
    return count


def _poll_cq(context: Address[Device], handle: int, out: Address[Wc], capacity: int) -> int:
    device = device_at(context, 0)
    if words_at(device.cqs, MAX_TCP_QUEUE_PAIRS)[handle & ROW_MASK] != handle:
        return _refuse(device, Fault.CQ_CLOSED.value)
    count = 0
    for _ in range(active_count(device.active)):
        device.polled_row += 1
        if device.polled_row >= active_count(device.active):
            device.polled_row = 0
        address = active_at(device, device.polled_row)
        if address != NULL and qp_at(address, 0).cq == handle:
            free = out + count * _COMPLETION_BYTES
            count += _take_completions(qp_at(address, 0), free, capacity - count)
        check(count <= capacity)
        if count == capacity:
            break
    return count


# Progress


@kernel
def _awaits_only_acks(qp: QueuePair) -> bool:
    """Whether all open requests are SENDs that have left. Their ACK may ride on a late command."""
    for number in range(qp.done, qp.posted):
        opcode = send_at(qp.sends, number % qp.send_depth).opcode
        if number >= qp.sent or _completed_opcode(opcode) != WcOpcode.SEND.value:
            return False
    return True


@kernel
def _watch_time(device: Device, qp: QueuePair) -> None:
    """Give a peer up. As with RDMA, a queue pair without requests does not notice its loss."""
    qp.owes_ack |= device.now - qp.framed_at > KEEPALIVE_NS
    if qp.state != QpState.RTS.value or _ended_sends(qp) == qp.posted:
        return
    if qp.phase == Phase.ENDED.value:
        fail(qp, WcStatus.RETRY_EXC_ERR.value, 0)
    elif 0 < qp.patience_ns < device.now - qp.moved_at:
        if qp.sent == qp.posted and _awaits_only_acks(qp):
            qp.moved_at = device.now
        else:
            device.tcp_timeouts += 1
            fail(qp, WcStatus.RETRY_EXC_ERR.value, 0)


@kernel
def _sweep(device: Device) -> None:
    """Activate the parked queue pairs that a timer or a new socket has given work."""
    device.sweep_at = device.now + _SWEEP_NS
    for address in words_at(device.qps, device.qp_rows):
        if address != NULL:
            qp = qp_at(address, 0)
            _watch_time(device, qp)
            may_ack = qp.owes_ack != 0 and qp.phase == Phase.OPEN.value
            if may_ack or _has_completions(qp) or qp.seen_events != awaited_events(qp):
                qp.seen_events = awaited_events(qp)
                activate(device.active, qp.handle & ROW_MASK)


@kernel
def _take_turn(device: Device, qp: QueuePair) -> bool:
    """Sending comes first. So an ACK waits for one turn, in which a response can take it along."""
    check(qp.state != QpState.RESET.value)
    worked = qp.phase == Phase.HANDSHAKE.value and shake_hands(device, qp)
    worked |= send(device, qp)
    worked |= receive(device, qp)
    _watch_time(device, qp)
    if CHECKS:
        _check_queues(qp)
    return worked


@shared_kernel
def _take_turns(device: Device, polls: int) -> int:
    """Give each active queue pair a turn, and park the idle ones; return 1 if any had work."""
    device.now = monotonic_ns(device.scratch)
    if device.now >= device.sweep_at:
        _sweep(device)
    if polls:
        poll_descriptors(list_sockets(device, device.descriptors), 0)
        if note_events(device):
            _wake_waiters(device)  # their lists lack the queue pairs that have left the epoll
    device.is_polled = 0
    worked, active = False, device.active
    for position in range(active_count(active) - 1, -1, -1):
        row, address = active_row(active, position), active_at(device, position)
        if address == NULL:
            deactivate(active, position)
        elif _take_turn(device, qp_at(address, 0)):
            activate(active, row)
            worked = True
        elif count_idle_turn(active, row) >= IDLE_TURNS and active_count(active) > NEVER_PARKED:
            qp = qp_at(address, 0)
            if not _has_completions(qp) and park(device, qp):
                deactivate(active, position)
    if worked:
        _wake_waiters(device)
    return int(worked)


def _progress(context: Address[Device], _now: int, _third: int, _fourth: int) -> int:
    device = device_at(context, 0)
    return _take_turns(device, 1 - device.is_polled)


# Sleeping


@kernel
def _prepare(device: Device, address: Address[int], own_fd: int, wake_fd: int) -> int:
    """List the descriptors for a sleep; return their number, or 0 if completions wait."""
    if device.is_closed:
        return 0
    for position in range(active_count(device.active)):
        record = active_at(device, position)
        if record != NULL and _has_completions(qp_at(record, 0)):
            return 0
    own = words_at(address, OWN_DESCRIPTORS)
    watch(own, 0, own_fd)
    watch(own, 1, wake_fd)
    return OWN_DESCRIPTORS + len(list_sockets(device, address))


@kernel
def _poll(address: Address[int], count: int, timeout_ns: int) -> int:
    check(OWN_DESCRIPTORS < count <= MAX_DESCRIPTORS)
    return poll_descriptors(words_at(address, count), min(timeout_ns, _SWEEP_NS))


def _sleep(context: Address[Device], timeout_ns: int, wake_fd: int, _patient: int) -> int:
    device = device_at(context, 0)
    if _take_turns(device, as_int(0)):  # the sleep itself polls
        return 0
    count = _prepare(device, device.descriptors, device.kick_fd, wake_fd)
    if count == 0:
        return 0
    device.sleepers = 1
    full_fence()  # a thread that wants the lock counts itself, and then reads ``sleepers``
    if load_acquire(device.wanted) == 0:
        if _poll(device.descriptors, count, timeout_ns) & 1:
            silence(device.kick_fd, device.scratch)
        device.is_polled = note_events(device)
        if device.is_polled:
            _wake_waiters(device)
    device.sleepers = 0
    return 0


def _prepare_wait(
    context: Address[Device], descriptors: Address[int], wake_fd: int, _fourth: int
) -> int:
    device = device_at(context, 0)
    if _take_turns(device, as_int(1)):
        return 0
    return _prepare(device, descriptors, device.waiters_fd, wake_fd)


def _wait(_context: Address[Device], descriptors: Address[int], count: int, timeout_ns: int) -> int:
    """Sleep without holding the device."""
    return _poll(descriptors, count, timeout_ns)


PROGRESS = exported(_progress)
POLL_CQ = exported(_poll_cq)
POST_SEND = exported(_post_send)
POST_RECV = exported(_post_recv)
SLEEP = exported(_sleep)
PREPARE_WAIT = exported(_prepare_wait)
WAIT = exported(_wait)
