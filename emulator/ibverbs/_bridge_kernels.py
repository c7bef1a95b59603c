"""The loop that carries work requests from programs to the transport engine, and completions back.

The bridge covers the NIC's link. It takes submissions right after frames have arrived, so a frame
finds every receive that was posted before it was sent. All kernels need the NIC's lock.
"""

from __future__ import annotations

from numba import types

from emulator.ibverbs import layout
from emulator.ibverbs._payload_kernels import finish_writes
from emulator.ibverbs.layout import RECV_QUEUES, SHARED_QUEUES, SUBMISSIONS, offset_of
from emulator.ibverbs.state import (
    Bridge,
    SharedCq,
    bridge_at,
    context_at,
    shared_cq_at,
    work_queue_at,
)
from emulator.roce._mark_kernels import next_marked, unmark
from emulator.roce._queue_kernels import post_receives, post_srq_receives, post_work
from emulator.roce.state import (
    ARM_SOLICITED,
    OWNER_SHIFT,
    Cq,
    Nic,
    Rqe,
    Wqe,
    cq_at,
    nic_at,
    qp_at,
    srq_at,
    wqe_at,
)
from emulator.wire.frames import BurstRecord, burst_at
from kvlane.kernels.jit import as_int, external, kernel
from kvlane.kernels.jit.target import TARGET
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native._eventfd_kernels import silence
from kvlane.kernels.native._scheduling_kernels import UNYIELDING_NS, try_spinning
from kvlane.kernels.native.atomics import fetch_add, full_fence, load_acquire, store_release
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.native.rawmem import stack_words, table_accessor
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.enums import SendFlags

_NAPS, _NEWS, _POLLERS, _RETIRED, _LATE_WRITES = (
    offset_of(layout.DEVICE_PAGE, name)
    for name in ("naps", "news", "pollers", "retired", "late_writes")
)
_TAIL, _HEAD, _RING = (offset_of(layout.CONTEXT_PAGE, name) for name in ("tail", "head", "ring"))
_SEND, _RECEIVE, _INLINED = (
    offset_of(layout.SUBMISSION, name) for name in ("send", "receive", "inlined")
)
_CQ_HEAD, _CQ_TAIL, _ARMS, _SOLICITED_ARMS, _OVERRUN = (
    offset_of(layout.CQ_PAGE, name)
    for name in ("head", "tail", "arms", "solicited_arms", "overrun")
)
_SUBMISSION_BYTES = layout.SUBMISSION.itemsize
_IDLE_NS = 1_000_000_000
_SPIN_NS = 1_000_000
"""The loop stays awake so long after work, because waking an idle processor costs many packets."""
_SYS_FUTEX, _SYS_WRITE = (202, 1) if TARGET.machine == "x86_64" else (98, 64)
_FUTEX_WAKE, _ALL_WAITERS = 1, 0x7FFF_FFFF

_syscall = external("syscall", types.int64(*(types.int64,) * 4))
_sends_at = table_accessor(Wqe)
_receives_at = table_accessor(Rqe)


@kernel
def _post(bridge: Bridge, nic: Nic, owner: int, submission: Address[int]) -> None:
    """Post one request. The library has checked the queue's state and room."""
    number = load_acquire(submission)
    if number >= layout.WORK_QUEUES and bridge.obey != NULL:
        order, origin = number - layout.WORK_QUEUES, wqe_at(submission + _SEND, 0).origin
        call(bridge.obey, nic.foreign, order, owner << OWNER_SHIFT, origin)
    if not 0 <= number < layout.WORK_QUEUES or work_queue_at(bridge.queues, number).owner != owner:
        return
    work_queue_at(bridge.queues, number).taken += 1
    bridge.requests += 1
    if number >= SHARED_QUEUES:
        post_srq_receives(nic, number - SHARED_QUEUES, _receives_at(submission + _RECEIVE, 1))
    elif number >= RECV_QUEUES:
        post_receives(nic, number - RECV_QUEUES, _receives_at(submission + _RECEIVE, 1))
    else:
        work = wqe_at(submission + _SEND, 0)
        work.sum_addr, work.settings = NULL, submission + _INLINED
        if work.send_flags & SendFlags.INLINE.value:
            work.num_sge = 1
            work.sge_addr[0], work.sge_length[0] = submission + _INLINED, work.length
        post_work(nic, number, _sends_at(submission + _SEND, 1))


@kernel
def _has_submissions(bridge: Bridge) -> bool:
    """Note how far each program has filled its ring."""
    found = False
    for owner in range(bridge.context_high):
        context = context_at(bridge.contexts, owner)
        if context.page != 0:
            context.tail = min(load_acquire(context.page + _TAIL), context.head + SUBMISSIONS)
            found |= context.tail > context.head
    return found


@kernel
def take_requests(address: Address[Bridge]) -> None:
    """Free the polled completions, and post the submitted requests.

    The rings' tails are read first: a program that polls and then posts must find room.
    """
    bridge = bridge_at(address, 0)
    nic = nic_at(bridge.engine, 0)
    bridge.staged_bytes = bridge.window_from = 0  # the program may have changed its memory
    _has_submissions(bridge)
    for index in range(bridge.cq_high):
        shared, cq = shared_cq_at(bridge.cqs, index), cq_at(nic.cqs, index)
        if shared.page != 0:
            cq.head = min(max(load_acquire(shared.page + _CQ_HEAD), cq.head), cq.tail)
    for owner in range(bridge.context_high):
        context = context_at(bridge.contexts, owner)
        while context.head < context.tail:
            entry = context.head % SUBMISSIONS
            _post(bridge, nic, owner, context.page + _RING + entry * _SUBMISSION_BYTES)
            context.head += 1
            store_release(context.page + _HEAD, context.head)


@kernel
def _retire(bridge: Bridge, number: int, waiting: int) -> None:
    queue = work_queue_at(bridge.queues, number)
    store_release(bridge.page + _RETIRED + 8 * number, queue.taken - waiting)


@kernel
def _notify(nic: Nic, cq: Cq, shared: SharedCq) -> None:
    """Send a completion event if the program asked for it (IBTA 1.7 section 11.4.2.2).

    The transport engine's queue is always armed for solicited completions, to tell them apart.
    """
    is_solicited = cq.armed != ARM_SOLICITED
    nic.cq_events -= cq.ready
    cq.armed, cq.ready = ARM_SOLICITED, 0
    full_fence()  # the program arms and then polls; one side must see the other
    arms = load_acquire(shared.page + _ARMS)
    solicited_arms = load_acquire(shared.page + _SOLICITED_ARMS)
    if arms != shared.arms or (is_solicited and solicited_arms != shared.solicited_arms):
        shared.arms, shared.solicited_arms = arms, solicited_arms
        event = stack_words(1)
        event[0] = cq.number
        _syscall(_SYS_WRITE, shared.channel_fd, event.ctypes.data, 8)


@kernel
def _publish_cq(nic: Nic, cq: Cq, shared: SharedCq) -> bool:
    """Show a queue's new completions; return True if it has any."""
    if cq.overflowed != 0:
        store_release(shared.page + _OVERRUN, 1)
    added = cq.tail - shared.published  # negative after a queue pair's completions were purged
    if added != 0:
        shared.published = cq.tail
        store_release(shared.page + _CQ_TAIL, cq.tail)
    if added > 0 and shared.channel_fd >= 0:
        _notify(nic, cq, shared)
    return bool(added > 0)


@kernel
def publish_results(address: Address[Bridge]) -> None:
    """Show payload, then the room in work queues, then completions, and wake pollers."""
    bridge = bridge_at(address, 0)
    nic = nic_at(bridge.engine, 0)
    finish_writes(bridge)
    if bridge.has_fault != 0:
        return
    if bridge.obey != NULL:
        store_release(bridge.page + _LATE_WRITES, nic.late_writes)
    index = next_marked(nic.moved_qps, 0, nic.qp_high)
    while index < nic.qp_high:
        qp = qp_at(nic.qps, index)
        _retire(bridge, index, qp.sq_tail - qp.sq_head)
        _retire(bridge, RECV_QUEUES + index, qp.rq_tail - qp.rq_head)
        unmark(nic.moved_qps, index)
        index = next_marked(nic.moved_qps, index + 1, nic.qp_high)
    for index in range(bridge.srq_high):
        srq = srq_at(nic.srqs, index)
        _retire(bridge, SHARED_QUEUES + index, srq.tail - srq.head)
    has_news = False
    for index in range(bridge.cq_high):
        shared = shared_cq_at(bridge.cqs, index)
        if shared.page != 0:
            has_news |= _publish_cq(nic, cq_at(nic.cqs, index), shared)
    if has_news:
        fetch_add(bridge.page + _NEWS, 1)
        full_fence()
        if load_acquire(bridge.page + _POLLERS) != 0:
            store_release(bridge.page + _POLLERS, 0)
            _syscall(_SYS_FUTEX, bridge.page + _NEWS, _FUTEX_WAKE, _ALL_WAITERS)


def _receive(address: Address[Bridge], burst: Address[BurstRecord], now: int, _third: int) -> int:
    bridge = bridge_at(address, 0)
    count = call(bridge.link_receive, bridge.link_context, burst, now, 0)
    take_requests(address)
    return int(count)


def _send(address: Address[Bridge], burst: Address[BurstRecord], _second: int, _third: int) -> int:
    """Send a burst. After a failed copy it is lost, since it may carry or confirm wrong bytes."""
    bridge = bridge_at(address, 0)
    finish_writes(bridge)
    if bridge.has_fault != 0:
        return int(burst_at(burst, 0).count)
    return int(call(bridge.link_send, bridge.link_context, burst, 0, 0))


@kernel
def _nap(bridge: Bridge, scratch: Address[int]) -> None:
    """Sleep until there is work. A program that sees odd ``naps`` rings the doorbell."""
    fetch_add(bridge.page + _NAPS, 1)
    full_fence()
    if not _has_submissions(bridge):
        call(bridge.nic_sleep, bridge.nic, _IDLE_NS, bridge.doorbell_fd, 0)
        silence(bridge.doorbell_fd, scratch)
    fetch_add(bridge.page + _NAPS, 1)


@kernel
def serve(address: Address[Bridge], until_ns: int) -> None:
    """Drive the NIC until Python has something to do, another thread wants the lock, or a time."""
    bridge = bridge_at(address, 0)
    nic = nic_at(bridge.engine, 0)
    scratch = stack_words(2)
    worked_at = 0
    while True:
        now = monotonic_ns(scratch.ctypes.data)
        worked = call(bridge.nic_progress, bridge.nic, now, 0, 0)
        publish_results(address)
        has_events = nic.cq_events != 0 or nic.event_head != nic.event_tail
        if worked < 0 or has_events or bridge.has_fault or load_acquire(bridge.wanted) != 0:
            return
        if now >= until_ns:
            return
        if worked != 0:
            worked_at = monotonic_ns(scratch.ctypes.data)
        elif now - worked_at > _SPIN_NS or not try_spinning(bridge, as_int(UNYIELDING_NS)):
            _nap(bridge, scratch.ctypes.data)


RECEIVE = exported(_receive)
SEND = exported(_send)
