"""The software NIC's kernels: receiving, sending, sleeping, and its ``VerbCalls``.

All but ``doze`` need the NIC's lock.
"""

from __future__ import annotations

from emulator.roce import _queue_kernels as queues
from emulator.roce._completion_kernels import forget_events
from emulator.roce._receive_kernels import receive_burst
from emulator.roce._transmit_kernels import next_deadline, transmit_burst
from emulator.roce.state import CQ_INDEX_MASK, Nic, cq_at, nic_at, qp_at
from emulator.wire.frames import FRAME, BurstRecord, burst_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native._eventfd_kernels import ring, silence
from kvlane.kernels.native._sleep_kernels import poll_descriptors, watch
from kvlane.kernels.native.atomics import full_fence, load_acquire
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.native.rawmem import (
    accessor,
    copy,
    stack_words,
    table_accessor,
)
from kvlane.kernels.native.records import Address, Function, dtype_of
from kvlane.transport.verbs.calls import FAULT, PostResult
from kvlane.transport.verbs.faults import Fault
from kvlane.transport.verbs.records import RecvWr, SendWr, Wc

SCRATCH_WORDS = 8


class SoftNic:
    """State of a software NIC, with the addresses of its transport engine, link and bursts."""

    engine: Address[Nic]
    tx: Address[BurstRecord]  # the burst that waits to be sent
    rx: Address[BurstRecord]
    link_context: int  # this and the next three fields come from LinkCalls
    link_send: Address[Function]
    link_receive: Address[Function]
    link_next_release: Address[Function]
    take_observed: Address[Function]  # callback (0, now) that receives while the engine is observed
    fill_observed: Address[Function]
    link_fd: int  # readable when frames have arrived
    kick_fd: int  # eventfd that wakes sleeping threads
    wanted: Address[int]  # the count of threads that wait for the lock
    scratch: Address[int]  # SCRATCH_WORDS words
    sleepers: int
    sleep_until: int  # earliest wake-up time of the current sleepers
    has_more: int  # 1: sending paused for receiving; UC and UD have no timer to resume it
    closed: int
    is_down: int  # 1: the port has no carrier, so all frames are lost
    keeps_events: int  # 1: the caller of the compiled verbs has an event listener
    fault: int  # Fault of the last call of a verb by address


SOFT_NIC = dtype_of(SoftNic)

soft_nic_at = accessor(SoftNic)

_TRANSMIT_ROUNDS = 4
"""Bursts sent before received frames, acknowledgements above all, get their turn."""
_POLLED = 3
_FRAME_BYTES = FRAME.itemsize

_CLOCK_AT = 16
"""Offset of the clock's words in the scratch memory, after the eventfd's."""

_completions_at = table_accessor(Wc)
_sends_at = table_accessor(SendWr)
_receives_at = table_accessor(RecvWr)


@kernel
def _checked(soft: SoftNic, answer: int) -> int:
    """Return a callback's result; if the callback failed, record the fault and return 0."""
    if answer >= 0:
        return answer
    soft.fault = Fault.CALLBACK.value
    return 0


@kernel
def _take(soft: SoftNic, nic: Nic, now: int) -> None:
    """Pass the received burst to the transport engine."""
    if nic.observed != 0:
        _checked(soft, call(soft.take_observed, 0, now, 0, 0))
        return
    rx = burst_at(soft.rx, 0)
    receive_burst(nic, rx.frames, rx.arena, rx.count, now)


@kernel
def _fill(soft: SoftNic, nic: Nic, now: int) -> int:
    """Have the transport engine fill the empty send burst; return the frame count."""
    if nic.observed != 0:
        return _checked(soft, call(soft.fill_observed, 0, now, 0, 0))
    tx = burst_at(soft.tx, 0)
    tx.count = transmit_burst(nic, now)
    return int(tx.count)


@kernel
def _send(soft: SoftNic) -> bool:
    """Send the burst and keep the refused frames; return True if the link accepted all."""
    tx = burst_at(soft.tx, 0)
    if soft.is_down != 0:
        tx.count = 0
        return True
    accepted = _checked(soft, call(soft.link_send, soft.link_context, soft.tx, 0, 0))
    left = tx.count - accepted
    if left > 0 and accepted > 0:
        copy(tx.frames, tx.frames + accepted * _FRAME_BYTES, left * _FRAME_BYTES)
    tx.count = left
    return bool(left == 0)


@kernel
def transmit(soft: SoftNic, now: int) -> int:
    """Send up to ``_TRANSMIT_ROUNDS`` bursts; return 1 if there was anything to send."""
    nic = nic_at(soft.engine, 0)
    tx = burst_at(soft.tx, 0)
    worked = 0
    soft.has_more = 0
    for _ in range(_TRANSMIT_ROUNDS):
        if tx.count == 0 and _fill(soft, nic, now) == 0:
            return worked
        worked = 1
        if not _send(soft):
            return worked
    soft.has_more = 1
    return worked


@kernel
def turn(context: Address[SoftNic], now: int) -> int:
    """Receive one burst and send pending frames; return 1 if there was any work."""
    soft = soft_nic_at(context, 0)
    if soft.closed != 0:
        return 0
    nic = nic_at(soft.engine, 0)
    before = nic.completions
    rx = burst_at(soft.rx, 0)
    rx.count = 0
    received = _checked(soft, call(soft.link_receive, soft.link_context, soft.rx, now, 0))
    if received > 0 and soft.is_down == 0:
        _take(soft, nic, now)
    worked = transmit(soft, now)
    wake_sleepers(soft, before, now)
    return 1 if received > 0 else worked


@kernel
def next_event(soft: SoftNic, now: int) -> int:
    """Return when the next timer or delayed frame is due, in ns."""
    deadline = next_deadline(nic_at(soft.engine, 0))
    if soft.link_next_release == 0:
        return int(deadline)
    release = _checked(soft, call(soft.link_next_release, soft.link_context, now, 0, 0))
    return int(min(deadline, release)) if release > 0 else int(deadline)


@kernel
def _is_something_left(soft: SoftNic) -> bool:
    return bool(burst_at(soft.tx, 0).count != 0 or soft.has_more != 0)


@kernel
def wake_sleepers(soft: SoftNic, completions_before: int, now: int) -> None:
    """Wake sleeping threads if there are new completions, unsent frames or an earlier timer."""
    if soft.sleepers == 0:
        return
    if (
        nic_at(soft.engine, 0).completions != completions_before
        or _is_something_left(soft)
        or next_event(soft, now) < soft.sleep_until
    ):
        ring(soft.kick_fd, soft.scratch)


@kernel
def prepare_sleep(context: Address[SoftNic], now: int, timeout_ns: int) -> int:
    """Return the time to sleep in ns. Unless 0, the caller is a sleeper until ``end_sleep``."""
    soft = soft_nic_at(context, 0)
    if soft.closed != 0:
        return 0
    until = min(now + timeout_ns, next_event(soft, now))
    if until <= now or _is_something_left(soft):
        return 0
    soft.sleep_until = min(until, soft.sleep_until) if soft.sleepers != 0 else until
    soft.sleepers += 1
    full_fence()
    return int(until - now)


@kernel
def doze(context: Address[SoftNic], limit_ns: int, wake_fd: int) -> None:
    """Poll until something is readable or time is up."""
    soft = soft_nic_at(context, 0)
    descriptors = stack_words(_POLLED)
    watch(descriptors, 0, soft.link_fd)
    watch(descriptors, 1, soft.kick_fd)
    watch(descriptors, 2, wake_fd)
    poll_descriptors(descriptors, limit_ns)


@kernel
def end_sleep(context: Address[SoftNic]) -> None:
    """Unregister a sleeper. The last one resets the wake-up eventfd, unless the NIC is closed."""
    soft = soft_nic_at(context, 0)
    soft.sleepers -= 1
    if soft.sleepers == 0 and soft.closed == 0:
        silence(soft.kick_fd, soft.scratch)


def _progress(context: Address[SoftNic], now: int, _second: int, _third: int) -> int:
    soft = soft_nic_at(context, 0)
    worked = turn(context, now)
    if soft.keeps_events == 0:
        forget_events(nic_at(soft.engine, 0))
    return FAULT if soft.fault != 0 else worked


def _poll_cq(context: Address[SoftNic], handle: int, out: Address[Wc], count: int) -> int:
    soft = soft_nic_at(context, 0)
    nic = nic_at(soft.engine, 0)
    index = handle & CQ_INDEX_MASK
    if handle <= 0 or cq_at(nic.cqs, index).number != handle:
        soft.fault = Fault.CQ_CLOSED.value
        return FAULT
    came = queues.poll_cq(nic, index, _completions_at(out, count))
    if came == queues.OVERRUN:
        soft.fault = Fault.OVERRUN.value
        return FAULT
    return int(came)


@kernel
def _qp_index(context: Address[SoftNic], handle: int) -> int:
    """Index of the queue pair that has this number, or -1."""
    nic = nic_at(soft_nic_at(context, 0).engine, 0)
    index = handle & (nic.qp_capacity - 1)
    qp = qp_at(nic.qps, index)
    return index if qp.in_use != 0 and qp.qpn == handle else -1


@kernel
def _posted(context: Address[SoftNic], result: int) -> int:
    """Translate the transport engine's result to a ``PostResult`` or ``FAULT``."""
    if result == queues.POSTED:
        return PostResult.POSTED.value
    if result == queues.QUEUE_FULL:
        return PostResult.QUEUE_FULL.value
    soft_nic_at(context, 0).fault = Fault.NOT_CONNECTED.value
    return FAULT


def _post_send(
    context: Address[SoftNic], handle: int, requests: Address[SendWr], count: int
) -> int:
    """Post sends; their first packets leave before this returns."""
    soft = soft_nic_at(context, 0)
    index = _qp_index(context, handle)
    if index < 0:
        soft.fault = Fault.QP_CLOSED.value
        return FAULT
    nic = nic_at(soft.engine, 0)
    before = nic.completions
    result = _posted(context, queues.post_send(nic, index, _sends_at(requests, count)))
    if result == PostResult.POSTED.value:
        finish_use(context, before, monotonic_ns(soft.scratch + _CLOCK_AT))
    return result


def _post_recv(
    context: Address[SoftNic], handle: int, requests: Address[RecvWr], count: int
) -> int:
    index = _qp_index(context, handle)
    if index < 0:
        soft_nic_at(context, 0).fault = Fault.QP_CLOSED.value
        return FAULT
    nic = nic_at(soft_nic_at(context, 0).engine, 0)
    return _posted(context, queues.post_recv(nic, index, _receives_at(requests, count)))


def _sleep(context: Address[SoftNic], timeout_ns: int, wake_fd: int, _third: int) -> int:
    """Sleep with the lock held. New work, or a thread that wants the lock, ends the sleep."""
    soft = soft_nic_at(context, 0)
    now = monotonic_ns(soft.scratch + _CLOCK_AT)
    limit_ns = prepare_sleep(context, now, timeout_ns)
    if limit_ns == 0:
        return 0
    if load_acquire(soft.wanted) == 0:
        doze(context, limit_ns, wake_fd)
    end_sleep(context)
    return 0


@kernel
def finish_use(context: Address[SoftNic], completions_before: int, now: int) -> None:
    """Send the posted requests, and wake sleeping threads if needed."""
    soft = soft_nic_at(context, 0)
    if soft.closed == 0:
        transmit(soft, now)
        wake_sleepers(soft, completions_before, now)


PROGRESS = exported(_progress)
POLL_CQ = exported(_poll_cq)
POST_SEND = exported(_post_send)
POST_RECV = exported(_post_recv)
SLEEP = exported(_sleep)
