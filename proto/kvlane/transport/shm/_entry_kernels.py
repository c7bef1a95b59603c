"""Entry points of the shm device: its ``VerbCalls``, and the kernels that its methods call."""

from __future__ import annotations

import functools
from typing import Any

from numba import types

from kvlane.kernels.jit import JIT_ENABLED, check, kernel
from kvlane.kernels.native._active_set_kernels import activate
from kvlane.kernels.native._sleep_kernels import add_to_word, load_word, store_word
from kvlane.kernels.native.calls import exported
from kvlane.kernels.native.records import Address
from kvlane.transport.shm import _completion_kernels as completions
from kvlane.transport.shm import _progress_kernels as turns
from kvlane.transport.shm import _receive_kernels as receives
from kvlane.transport.shm import _send_kernels as sends
from kvlane.transport.shm import _sleep_kernels as sleeping
from kvlane.transport.shm._sleep_kernels import kick
from kvlane.transport.shm.layout import (
    PROGRESS_BYTES,
    QUEUE_INDEX_MASK,
    Context,
    News,
    context_at,
    cq_at,
    qp_at,
)
from kvlane.transport.verbs.calls import FAULT, PostResult
from kvlane.transport.verbs.enums import QpState
from kvlane.transport.verbs.faults import Fault
from kvlane.transport.verbs.records import RecvWr, SendWr, Wc


@kernel
def progress(context: Address[Context], _now: int, forbids_python: int, _third: int) -> int:
    device = context_at(context, 0)
    device.forbids_python = forbids_python
    return turns.progress(device)


@kernel
def poll_cq(context: Address[Context], handle: int, out: Address[Wc], count: int) -> int:
    device = context_at(context, 0)
    cq = cq_at(device.cqs, handle & QUEUE_INDEX_MASK)
    if handle <= 0 or cq.handle != handle:
        device.fault = Fault.CQ_CLOSED.value
        return FAULT
    was_full = cq.tail - cq.head == cq.depth
    came = completions.poll(cq, out, count)
    if was_full:
        kick(device)
    return came


@kernel
def post_send(context: Address[Context], handle: int, requests: Address[SendWr], count: int) -> int:
    """Post sends and execute one quantum, until ``PROGRESS_BYTES`` have moved since ``progress``.
    That limit lets the caller see arrived bytes while they are still cached."""
    device = context_at(context, 0)
    qp = qp_at(device.qps, handle & QUEUE_INDEX_MASK)
    fault = sends.refusal(requests, count)
    if handle <= 0 or qp.number != handle:
        fault = Fault.QP_CLOSED.value
    elif qp.state == QpState.INIT.value:
        fault = Fault.NOT_CONNECTED.value
    if fault != 0:
        device.fault = fault
        return FAULT
    if count > qp.sq_depth - (qp.sq_tail - qp.sq_done):
        return PostResult.QUEUE_FULL.value
    sends.enqueue(qp, requests, count)
    activate(device.active, handle & QUEUE_INDEX_MASK)
    if device.posted_bytes < PROGRESS_BYTES:
        device.posted_bytes += turns.send_turn(device, qp)
    kick(device)
    return PostResult.POSTED.value


@kernel
def post_recv(context: Address[Context], handle: int, requests: Address[RecvWr], count: int) -> int:
    device = context_at(context, 0)
    qp = qp_at(device.qps, handle & QUEUE_INDEX_MASK)
    if handle <= 0 or qp.number != handle:
        device.fault = Fault.QP_CLOSED.value
        return FAULT
    if count > qp.rq_depth - (qp.rq_tail - qp.rq_head):
        return PostResult.QUEUE_FULL.value
    receives.enqueue(qp, requests, count)
    activate(device.active, handle & QUEUE_INDEX_MASK)
    kick(device)
    return PostResult.POSTED.value


@kernel
def doze(context: Address[Context], timeout_ns: int, wake_fd: int) -> int:
    return sleeping.doze(context_at(context, 0), timeout_ns, wake_fd)


@kernel
def end_sleep(context: Address[Context], readable: int) -> None:
    sleeping.end_sleep(context_at(context, 0), readable)


@kernel
def forget(context: Address[Context], cq: int, number: int) -> None:
    completions.forget(context_at(context, 0), cq, number)


@kernel
def give_up_peer(context: Address[Context], index: int) -> None:
    """Fail a queue pair whose peer is lost: fail its oldest request and flush the rest."""
    device = context_at(context, 0)
    check(0 <= index <= QUEUE_INDEX_MASK)
    qp = qp_at(device.qps, index)
    check(qp.number != 0)  # it is open
    if qp.state == QpState.ERR.value:
        return
    if qp.sq_done < qp.sq_tail and completions.has_room(device, qp):
        completions.fail_oldest(device, qp, completions.GONE)
    completions.enter_error(qp, completions.GONE)
    completions.flush(device, qp)
    activate(device.active, index)
    kick(device)


@kernel
def notify(context: Address[Context], index: int) -> None:
    """Wake the peer of a queue pair if it sleeps."""
    device = context_at(context, 0)
    check(0 <= index <= QUEUE_INDEX_MASK)
    qp = qp_at(device.qps, index)
    check(qp.number != 0)  # it is open
    qp.news |= News.MESSAGE.value
    sleeping.notify(device, qp)
    activate(device.active, index)  # a turn rings again if the bell has failed


@kernel
def kick_sleepers(context: Address[Context]) -> None:
    kick(context_at(context, 0))


@kernel
def prepare_sleep(context: Address[Context]) -> bool:
    device = context_at(context, 0)
    device.forbids_python = 0
    return turns.prepare_sleep(device, False)


def _progress_entry(context: Address[Context], now: int, second: int, third: int) -> int:
    return progress(context, now, second, third)


def _poll_cq_entry(context: Address[Context], handle: int, out: Address[Wc], count: int) -> int:
    return poll_cq(context, handle, out, count)


def _post_send_entry(
    context: Address[Context], handle: int, requests: Address[SendWr], count: int
) -> int:
    return post_send(context, handle, requests, count)


def _post_recv_entry(
    context: Address[Context], handle: int, requests: Address[RecvWr], count: int
) -> int:
    return post_recv(context, handle, requests, count)


def _sleep_entry(context: Address[Context], timeout_ns: int, wake_fd: int, patient: int) -> int:
    """Sleep with the device locked. A thread that wants the lock ends the sleep."""
    if turns.prepare_sleep(context_at(context, 0), patient != 0):
        end_sleep(context, doze(context, timeout_ns, wake_fd))
    return 0


PROGRESS = exported(_progress_entry)
POLL_CQ = exported(_poll_cq_entry)
POST_SEND = exported(_post_send_entry)
POST_RECV = exported(_post_recv_entry)
SLEEP = exported(_sleep_entry)


@functools.cache
def compile_kernels() -> None:
    """Compile the kernels that Python calls, so the first failure or close does not stall."""
    verbs: Any = (progress, poll_cq, post_send, post_recv, forget, give_up_peer)
    sleeps = (prepare_sleep, doze, end_sleep, notify, kick_sleepers)
    if JIT_ENABLED:
        for function in verbs + sleeps + (load_word, store_word, add_to_word):
            function.compile((types.int64,) * function.py_func.__code__.co_argcount)
