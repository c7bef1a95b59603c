"""The verbs of a bridge, which its lane calls, and the kernels by which Python reaches a bridge."""

from __future__ import annotations

import select

import numpy as np
from numba import types

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.config.nvmeof import MAX_NAMESPACES
from dpu_agent.data.state import CHECKED_STAMP_AT
from dpu_agent.nvmeof.data import _queue_kernels as queues
from dpu_agent.nvmeof.data import _rdma_kernels as rdma
from dpu_agent.nvmeof.data import _tcp_kernels as tcp
from dpu_agent.nvmeof.data._command_kernels import (
    COMPLETION_WORDS,
    advance,
    complete,
)
from dpu_agent.nvmeof.data.records import (
    COMMAND_COUNT,
    GREETING,
    SIZE_COUNT,
    Bridge,
    Cause,
    Command,
    Queue,
    Session,
    State,
    Target,
    Wanted,
    bridge_at,
    command_at,
    queue_at,
    session_at,
    stock_at,
    target_at,
)
from dpu_agent.nvmeof.limits import MAX_CONNECTIONS
from kvlane.capsule import HEADER_BYTES
from kvlane.kernels.jit import CHECKS, check, external, kernel
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native._eventfd_kernels import silence
from kvlane.kernels.native._scheduling_kernels import try_spinning
from kvlane.kernels.native._sleep_kernels import poll_descriptors, watch
from kvlane.kernels.native.atomics import full_fence, load_acquire, store_release
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.native.rawmem import (
    accessor,
    array_accessor,
    copy,
    keep,
    stack_words,
    words_at,
)
from kvlane.kernels.native.records import NULL, Address, Function
from kvlane.transport.verbs.calls import FAULT
from kvlane.transport.verbs.enums import SendFlags, WcStatus, WrOpcode
from kvlane.transport.verbs.records import RECV_WR, RecvWr, SendWr, Wc

ARENA_KEY = 1
"""The lkey of memory that needs the arena's copier."""
_MOST_EVENTS = 64
_WRITABLE = select.EPOLLOUT
_HUNG_UP = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR
_READABLE = select.EPOLLIN | _HUNG_UP
_SPIN_NS = 50_000
"""The first lane waits so long for the NIC after it has posted, because a sleep costs more."""
_QUIET_NS = 2_000_000
"""After so long without work for the NIC, the first lane waits as its listener does."""
_POLL_NS = 200_000
"""While commands are between their capsules, the sockets wait for at most so long."""
_RETRY_NS = 1_000_000
"""Waiting commands are looked at this often, because another lane may not have seen them wait."""
_AWAITING_PYTHON = int(State.ARRIVED), int(State.UNBUFFERED), int(State.WITH_MEMBER)
_MOVED = int(State.FETCHED), int(State.ANSWERED), int(State.CUT_OFF)
_SIGNALED = int(SendFlags.SIGNALED)
_RECEIVE_BYTES = RECV_WR.itemsize
_completion_at, _request_at = accessor(Wc), accessor(SendWr)
_dwords_at = array_accessor(np.dtype(np.int32))
_epoll_wait = external(
    "epoll_wait", types.int32(types.int32, types.int64, types.int32, types.int32)
)


@kernel
def _take_events(bridge: Bridge, target: Target) -> None:
    most, at_once = np.int32(_MOST_EVENTS), np.int32(0)
    for i in range(_epoll_wait(np.int32(bridge.epoll_fd), bridge.scratch, most, at_once)):
        event = _dwords_at(bridge.scratch + 4 * i * target.event_words, target.event_words)
        happened, fd = event[0], event[target.event_fd_at]
        if fd == bridge.bell:
            silence(fd, bridge.scratch + 4 * _MOST_EVENTS * target.event_words)
        elif fd == target.control_fd:
            queues.want_python(bridge.target)
        for address in words_at(bridge.queues, bridge.queue_count):
            queue = queue_at(address, 0)
            if queue.fd == fd:
                queue.is_readable |= happened & _READABLE != 0
                queue.has_hung_up |= happened & _HUNG_UP != 0
                queue.is_blocked &= happened & _WRITABLE == 0


@kernel
def _obey(bridge: Bridge, queue: Queue) -> None:
    """Do what Python has asked of a queue."""
    wanted, queue.wanted = queue.wanted, Wanted.NOTHING.value
    if wanted == Wanted.DROP.value:
        queues.drop(queue, Cause.IN_ORDER.value)
    elif wanted == Wanted.CLOSE.value:
        queues.close(queue, Cause.IN_ORDER.value, 0)
    elif queue.posted == NULL and queue.outgoing == NULL:
        check(wanted == Wanted.PROBE.value and queue.is_rdma != 0)
        probe = queues.row_of(queue, GREETING)
        probe.payload, probe.lkey = Address(probe.address), queue.lkey
        queues.send_later(bridge, queue, probe)


@kernel
def _advance_all(bridge: Bridge, ends: Address[int]) -> bool:
    words, has_moved = words_at(ends, 1), False
    address, words[0] = words[0], 0
    while address != NULL:
        command = command_at(address, 0)
        check(command.next != address)  # it was pushed once
        address = command.next
        has_moved |= advance(bridge, command)
    return has_moved


@kernel
def _turn(bridge: Bridge, target: Target) -> bool:
    """Receive, advance and send; return whether there was work."""
    has_worked, addresses = False, words_at(bridge.queues, bridge.queue_count)
    if bridge.responded == NULL or bridge.now - bridge.polled_at >= _POLL_NS:
        bridge.polled_at = bridge.now
        _take_events(bridge, target)
    for address in addresses:
        queue = queue_at(address, 0)
        check(queue.bridge == bridge.address)
        if queue.wanted != Wanted.NOTHING.value:
            _obey(bridge, queue)
        has_worked |= tcp.receive(bridge, queue)
    for ends in (queues.RESPONDED, queues.WAITING, queues.READY):
        has_worked |= _advance_all(bridge, bridge.address + ends)
    for address in addresses:
        queue = queue_at(address, 0)
        if not (queue.is_rdma or queue.is_dropped):
            has_worked |= tcp.send(bridge, queue)
    return bool(has_worked or bridge.ready != NULL)


def _progress(address: Address[Bridge], now: int, _second: int, _third: int) -> int:
    bridge = bridge_at(address, 0)
    target, worked = target_at(bridge.target, 0), 0
    if bridge.completion_head < bridge.completion_tail:
        return 1
    store_release(address + queues.HAS_NEWS, 0)
    full_fence()
    is_first = address == target.first
    wanted = bridge.target + queues.IS_PYTHON_WANTED
    if is_first and (load_acquire(wanted) or now >= target.python_at):
        store_release(wanted, 0)
        full_fence()
        worked = call(target.step, now, 0, 0, 0)
    if is_first and target.cq != 0:
        worked |= rdma.poll(target, now)
    if worked == FAULT:
        return FAULT
    enter(bridge.gate)
    bridge.now = now
    has_worked = _turn(bridge, target)
    leave(bridge.gate)
    if is_first and target.cq != 0:
        has_worked |= rdma.post_due(target, now)
    return 1 if worked or has_worked else 0


def _sleep(address: Address[Bridge], timeout_ns: int, _wake_fd: int, _patient: int) -> int:
    """Sleep on the bridge's epoll, which has the lane's wake-up descriptor too."""
    bridge, words = bridge_at(address, 0), stack_words(2)
    target, now, result = target_at(bridge.target, 0), monotonic_ns(words.ctypes.data), 0
    drives_nic = address == target.first and target.cq != 0
    if bridge.completion_head < bridge.completion_tail or bridge.responded != NULL:
        return 0
    idle_ns = now - target.posted_at
    if drives_nic and idle_ns < _SPIN_NS and try_spinning(bridge, idle_ns):
        return 0
    if bridge.waiting != NULL and target.lane_count > 1:
        timeout_ns = min(timeout_ns, _RETRY_NS)
    store_release(address + queues.IS_ASLEEP, 1)
    full_fence()
    if load_acquire(address + queues.HAS_NEWS) == 0:
        if drives_nic and now - target.worked_at < _QUIET_NS:
            timeout_ns = min(timeout_ns, _QUIET_NS)
            result = call(target.nic_sleep, target.nic, timeout_ns, bridge.epoll_fd, 0)
        elif drives_nic:
            result = call(target.nic_idle, target.nic, timeout_ns, bridge.epoll_fd, 0)
        else:
            watch(words, 0, bridge.epoll_fd)
            watch(words, 1, -1)
            poll_descriptors(words, timeout_ns)
    store_release(address + queues.IS_ASLEEP, 0)
    keep(words)
    return int(result)


def _poll_cq(address: Address[Bridge], _handle: int, out: Address[Wc], most: int) -> int:
    bridge = bridge_at(address, 0)
    check(0 <= bridge.completion_tail - bridge.completion_head <= bridge.completion_room)
    count = min(most, bridge.completion_tail - bridge.completion_head)
    for i in range(count):
        position = (bridge.completion_head + i) % bridge.completion_room
        words = words_at(bridge.completions + position * 8 * COMPLETION_WORDS, COMPLETION_WORDS)
        completion = _completion_at(out, i)
        completion.wr_id, completion.byte_len, completion.status = words[0], words[1], words[2]
    bridge.completion_head += count
    if bridge.completion_head == bridge.completion_tail:  # so the ring stays in the cache
        bridge.completion_head = bridge.completion_tail = 0
    return int(count)


def _post_recv(
    _address: Address[Bridge], handle: Address[Session], requests: Address[RecvWr], count: int
) -> int:
    session = session_at(handle, 0)
    for i in range(count):
        check(session.receive_tail - session.receive_head < session.receive_room)
        place = session.receives + session.receive_tail % session.receive_room * _RECEIVE_BYTES
        copy(place, requests + i * _RECEIVE_BYTES, _RECEIVE_BYTES)
        session.receive_tail += 1
    return 0


@kernel
def _take_response(bridge: Bridge, session: Session, response: Address[bytes]) -> None:
    header = words_at(Address(response), CHECKED_STAMP_AT // 8 + 1)
    check(header[1] & 0xFFFFFFFF < session.receive_room)  # the lane answers only our capsules
    awaited = words_at(session.awaited + 8 * (header[1] & 0xFFFFFFFF), 1)
    check(awaited[0] != 0)
    command = command_at(awaited[0], 0)
    check(command.state == State.IN_LANE.value and command.credit == header[1] & 0xFFFFFFFF)
    awaited[0] = 0
    command.capsule_status, command.reply = header[0] >> 48 & 0xFFFF, header[HEADER_BYTES // 8]
    command.stamp, command.state = header[CHECKED_STAMP_AT // 8], State.RESPONDED.value
    queues.push(bridge.address + queues.RESPONDED, command)


def _post_send(
    address: Address[Bridge], handle: Address[Session], requests: Address[SendWr], count: int
) -> int:
    """A SEND is a response. A READ or WRITE is a copy between a block and a buffer."""
    bridge, session = bridge_at(address, 0), session_at(handle, 0)
    check(session.bridge == address)
    for i in range(count):
        request = _request_at(requests, i)
        into: Address[bytes] = Address(request.remote_addr)  # the peer is this process
        source = request.local_addr
        if request.opcode == WrOpcode.RDMA_READ.value:
            into, source = source, into
        if request.opcode == WrOpcode.SEND.value:
            _take_response(bridge, session, source)
        elif bridge.copier == NULL or request.lkey != ARENA_KEY:
            copy(into, source, request.length)
        elif call(bridge.copier, into, source, request.length, 0) < 0:
            complete(bridge, request.wr_id, 0, WcStatus.LOC_PROT_ERR.value)
            break
        if request.send_flags & _SIGNALED:
            complete(bridge, request.wr_id, request.length, 0)
    return 0


_FUNCTIONS: tuple[Function, ...] = _progress, _poll_cq, _post_send, _post_recv, _sleep
VERBS = tuple(map(exported, _FUNCTIONS))
"""In the order of ``VerbCalls``."""


# For Python in the lane's own thread


@kernel
def end_session(handle: Address[Session]) -> None:
    """Let the commands of a session end without an answer."""
    session = session_at(handle, 0)
    check(session.is_open != 0)  # a second end would push its commands again
    session.is_open = 0
    for address in words_at(session.awaited, session.receive_room):
        if address != 0:
            check(command_at(address, 0).state == State.IN_LANE.value)
            check(command_at(address, 0).session == handle)
            queues.push(session.bridge + queues.RESPONDED, command_at(address, 0))


# For Python in the first lane's thread


@kernel
def add_queue(address: Address[Queue]) -> None:
    """Have a queue's bridge serve it."""
    bridge = bridge_at(queue_at(address, 0).bridge, 0)
    enter(bridge.gate)
    check(bridge.queue_count < MAX_CONNECTIONS)
    bridge.queue_count += 1
    words_at(bridge.queues, bridge.queue_count)[-1] = address
    leave(bridge.gate)


@kernel
def _check_idle(queue: Queue) -> None:
    check(queue.is_dropped != 0 and queue.open == 0)
    check(queue.outgoing == NULL and queue.posted == NULL and queue.receiving == NULL)
    for index in range(COMMAND_COUNT):
        row = queues.row_of(queue, index)
        check(row.state == State.FREE.value and row.buffer == NULL and row.buffer_bytes == 0)


@kernel
def remove_queue(address: Address[Queue]) -> None:
    """Forget a queue that is dropped and idle."""
    bridge = bridge_at(queue_at(address, 0).bridge, 0)
    enter(bridge.gate)
    addresses = words_at(bridge.queues, bridge.queue_count)
    check(bridge.queue_count > 0)
    if CHECKS:
        _check_idle(queue_at(address, 0))
    for i in range(len(addresses)):
        if addresses[i] == address:
            addresses[i] = addresses[-1]
    bridge.queue_count -= 1
    leave(bridge.gate)


@kernel
def want(address: Address[Queue], wanted: int) -> None:
    """Ask a queue's lane for a probe, or to close or drop it."""
    queue = queue_at(address, 0)
    enter(bridge_at(queue.bridge, 0).gate)
    queue.wanted = max(queue.wanted, wanted)
    leave(bridge_at(queue.bridge, 0).gate)
    queues.rouse(queue.bridge)


@kernel
def take_passed(address: Address[Bridge]) -> tuple[Address[Command], bool]:
    """Return the first of the commands that wait for Python, which follow each other, or NULL;
    and whether a queue has gone on in its closing."""
    bridge = bridge_at(address, 0)
    enter(bridge.gate)
    first, has_closings = bridge.passed, bridge.has_closings != 0
    bridge.passed, bridge.has_closings = NULL, 0
    leave(bridge.gate)
    return Address(first), bool(has_closings)


@kernel
def resume(address: Address[Command], state: int) -> None:
    """Give a command back to its lane."""
    command = command_at(address, 0)
    bridge = bridge_at(queue_at(command.queue, 0).bridge, 0)
    enter(bridge.gate)
    check(command.state not in (State.FREE.value, State.ENDED.value))
    is_passed = command.state in _AWAITING_PYTHON or command.state in _MOVED
    check(is_passed or state == State.ENDED.value)  # a stop ends Python's tasks at any point
    command.state = state
    queues.push(bridge.address + queues.READY, command)
    leave(bridge.gate)
    queues.rouse(bridge.address)


@kernel
def admit(address: Address[Command], nsid: int) -> None:
    """Have the lane run a command, and give its session to the later ones of its namespace."""
    command = command_at(address, 0)
    check(0 < nsid <= MAX_NAMESPACES and command.state == State.ARRIVED.value)
    check(session_at(command.session, 0).bridge == queue_at(command.queue, 0).bridge)
    store_release(queue_at(command.queue, 0).sessions + 8 * nsid, command.session)
    resume(address, State.ADMITTED.value)


@kernel
def take_spare_buffers(address: Address[Bridge]) -> Address[int]:
    """Return the first buffer that lay idle since the last call, or NULL. Each names the next."""
    bridge, first = bridge_at(address, 0), NULL
    enter(bridge.gate)
    for index in range(2 * SIZE_COUNT):
        stock = stock_at(bridge.stocks, index)
        for _ in range(stock.least):
            buffer = queues.take_buffer(stock)
            words_at(buffer, 1)[0] = first
            first = buffer
        stock.least = stock.idle
    leave(bridge.gate)
    return Address(first)
