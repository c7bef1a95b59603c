"""Kernels that call a device's verbs through its table. ``VerbCalls`` describes each one."""

from __future__ import annotations

from kvlane.kernels.jit import kernel
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.calls import VerbCalls
from kvlane.transport.verbs.records import RecvWr, SendWr, Wc


@kernel
def is_wanted(calls: VerbCalls) -> bool:
    """Whether another thread waits for the device."""
    return bool(load_acquire(calls.wanted) != 0)


@kernel
def progress(calls: VerbCalls, now: int) -> int:
    return int(call(calls.progress, calls.context, now, 0, 0))


@kernel
def progress_compiled(calls: VerbCalls, now: int, forbids_python: int) -> int:
    """As ``progress``; with ``forbids_python`` it may return ``NEEDS_PYTHON``."""
    return int(call(calls.progress, calls.context, now, forbids_python, 0))


@kernel
def poll_cq(calls: VerbCalls, cq: int, completions: Address[Wc], count: int) -> int:
    return int(call(calls.poll_cq, calls.context, cq, completions, count))


@kernel
def post_send(calls: VerbCalls, qp: int, requests: Address[SendWr], count: int) -> int:
    return int(call(calls.post_send, calls.context, qp, requests, count))


@kernel
def post_recv(calls: VerbCalls, qp: int, requests: Address[RecvWr], count: int) -> int:
    return int(call(calls.post_recv, calls.context, qp, requests, count))


@kernel
def sleep(calls: VerbCalls, timeout_ns: int, wake_fd: int, patient: bool) -> int:
    """Sleep until there may be work. A negative timeout counts as 0."""
    return int(call(calls.sleep, calls.context, max(timeout_ns, 0), wake_fd, 1 if patient else 0))
