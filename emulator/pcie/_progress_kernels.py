"""The pcie device's scheduler, which serves queue pairs round robin, one quantum each."""

from __future__ import annotations

from emulator.pcie import _completion_kernels as completions
from emulator.pcie import _sleep_kernels as sleeping
from emulator.pcie import layout
from emulator.pcie._receive_kernels import receive
from emulator.pcie._send_kernels import execute, retire
from kvlane.kernels.jit import check, kernel, shared_kernel
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.calls import call
from kvlane.transport.verbs.calls import FAULT, NEEDS_PYTHON
from kvlane.transport.verbs.enums import QpState, WrOpcode

_SEND = int(WrOpcode.SEND)
_SEND_WITH_IMM = int(WrOpcode.SEND_WITH_IMM)


@kernel
def _flush(context: layout.Context, qp: layout.Qp) -> int:
    """Flush a failed queue pair's requests, and notify the peer."""
    moved = completions.flush(context, qp)
    if qp.attached:
        sleeping.notify(context, qp)
    return moved


@shared_kernel
def send_turn(context: layout.Context, qp: layout.Qp) -> int:
    """Execute posted sends for one quantum, and complete the finished ones."""
    if qp.state == QpState.ERR.value:
        return _flush(context, qp)
    if not qp.attached:
        return 0
    check(qp.state == QpState.RTS.value and qp.outbound != 0)
    moved = execute(context, qp)
    moved += retire(context, qp)
    if qp.state == QpState.ERR.value:
        return moved + _flush(context, qp)
    sleeping.notify(context, qp)
    return moved


@kernel
def _turn(context: layout.Context, qp: layout.Qp) -> int:
    check(qp.number != 0)  # ``live`` lists only open queue pairs
    if qp.state == QpState.ERR.value:
        return _flush(context, qp)
    if not qp.attached:
        return 0
    # Read first: all that the peer sent before it failed is then already in the ring.
    has_failed = load_acquire(qp.inbound + layout.CHANNEL_SENDER_FAILED) != 0
    moved = receive(context, qp)
    moved += send_turn(context, qp)
    if (
        has_failed
        and moved == 0
        and (qp.sq_done == qp.sq_tail or completions.has_room(context, qp))
    ):
        # The peer wrote its verdict first, so the oldest request has already ended with it.
        completions.enter_error(qp, completions.GONE)
        sleeping.notify(context, qp)
        return layout.REQUEST_COST_BYTES
    return moved


@shared_kernel
def progress(context: layout.Context) -> int:
    """Serve queue pairs for up to ``PROGRESS_BYTES``; return 1 if there was work. Return ``FAULT``
    while an exception from ``_attend`` awaits ``take_fault``."""
    worked = _attend(context)
    if context.has_fault:
        return FAULT
    if worked == NEEDS_PYTHON:
        return NEEDS_PYTHON
    context.posted_bytes = 0
    moved, count = 0, context.live_count
    check(0 <= count <= layout.QUEUE_CAPACITY and context.cursor >= 0)
    for _ in range(count):
        if context.cursor >= count:
            context.cursor = 0
        qp = layout.qp_at(context.qps, load_acquire(context.live + 8 * context.cursor))
        context.cursor += 1
        moved += _turn(context, qp)
        if moved >= layout.PROGRESS_BYTES:
            break
    if moved != 0:
        sleeping.kick(context)
        return 1
    return worked


@kernel
def _attend(context: layout.Context) -> int:
    """Call Python to handle control messages and dead peers when due; return 1 if it had work."""
    context.ticks += 1
    eager = context.attend_due or context.unattached
    if context.closed or (not eager and context.ticks % layout.ATTEND_EVERY != 0):
        return 0
    if (
        not context.remarks
        and not sleeping.is_backlog_due(context)
        and not sleeping.is_attention_due(context)
    ):
        context.attend_due = 0
        return 0
    if context.forbids_python:
        context.attend_due = 1
        return NEEDS_PYTHON
    context.attend_due = 0
    return int(call(context.attend, 0, 0, 0, 0))


@kernel
def _is_taking_awaited(context: layout.Context) -> bool:
    """Whether a request is stalled, or a READ or WRITE must wait for a peer to empty its ring."""
    for index in range(context.live_count):
        qp = layout.qp_at(context.qps, load_acquire(context.live + 8 * index))
        if qp.sq_next < qp.sq_tail:
            return True
        for position in range(qp.sq_done, qp.sq_next):
            if layout.send_entry_at(qp.sq, position % qp.sq_depth).opcode not in (
                _SEND,
                _SEND_WITH_IMM,
            ):
                return True
    return False


@kernel
def prepare_sleep(context: layout.Context, patient: bool) -> bool:
    """Announce a sleep and return True, unless there is work. ``patient``: see ``VerbCalls``."""
    if context.closed or completions.any_unpolled(context):
        return False
    sleeping.begin_sleep(context, patient and not _is_taking_awaited(context))
    if progress(context) or completions.any_unpolled(context) or load_acquire(context.wanted) != 0:
        sleeping.end_sleep(
            context, sleeping.RUNG
        )  # a peer may have seen the announcement and rung already
        return False
    context.sleeps += 1
    return True
