"""The shm device's scheduler, which serves active queue pairs round robin, one quantum each.

A peer rings no bell while the device is awake. So each turn reads the tails of a few rings, and
those of all are read before a sleep.
"""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel, shared_kernel
from kvlane.kernels.native._active_set_kernels import (
    activate,
    active_count,
    active_row,
    count_idle_turn,
    deactivate,
)
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import words_at
from kvlane.transport.shm import _completion_kernels as completions
from kvlane.transport.shm import _sleep_kernels as sleeping
from kvlane.transport.shm import layout
from kvlane.transport.shm._receive_kernels import receive
from kvlane.transport.shm._send_kernels import execute, retire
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
    check(qp.number != 0)  # closed ones have been dropped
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


@kernel
def _has_input(qp: layout.Qp) -> bool:
    """Whether the peer has sent a fragment or has failed."""
    unread = load_acquire(qp.inbound + layout.CHANNEL_TAIL) - qp.rx_head
    has_news = unread | load_acquire(qp.inbound + layout.CHANNEL_SENDER_FAILED) != 0
    return bool(has_news and qp.state != QpState.ERR.value)


@kernel
def _is_idle(qp: layout.Qp) -> bool:
    """Whether only a post or the peer can give a queue pair work."""
    must_flush = qp.state == QpState.ERR.value and qp.rq_head < qp.rq_tail
    must_ring = qp.news != 0 and qp.attached != 0
    return not (qp.sq_done < qp.sq_tail or must_ring or must_flush or _has_input(qp))


@kernel
def _look_for_input(context: layout.Context, looks: int) -> None:
    """Activate those of the next open queue pairs that have input."""
    count, position = context.live_count, context.look_at
    check(0 <= count <= layout.QUEUE_CAPACITY)
    live = words_at(context.live, count)
    for _ in range(min(looks, count)):
        position = position + 1 if position + 1 < count else 0
        if _has_input(layout.qp_at(context.qps, live[position])):
            activate(context.active, live[position])
    context.look_at = position


@kernel
def _drop_idle(context: layout.Context) -> None:
    """End the turns of closed queue pairs, and of those that have long had no work."""
    for position in range(active_count(context.active) - 1, -1, -1):
        index = active_row(context.active, position)
        qp = layout.qp_at(context.qps, index)
        is_old = count_idle_turn(context.active, index) >= layout.IDLE_TURNS
        if qp.number == 0 or (is_old and _is_idle(qp)):
            deactivate(context.active, position)


@kernel
def _take_turns(context: layout.Context) -> int:
    """Serve the active queue pairs; return the work done, measured in bytes."""
    _drop_idle(context)
    moved, count = 0, active_count(context.active)
    for _ in range(count):
        context.cursor = context.cursor + 1 if context.cursor + 1 < count else 0
        index = active_row(context.active, context.cursor)
        step = _turn(context, layout.qp_at(context.qps, index))
        if step != 0:
            activate(context.active, index)
        moved += step
        if moved >= layout.PROGRESS_BYTES:
            break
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
    _look_for_input(context, layout.LOOKS_A_TURN + context.posted_bytes // layout.BYTES_A_LOOK)
    context.posted_bytes = 0
    moved = _take_turns(context)
    if moved != 0:
        _look_for_input(context, moved // layout.BYTES_A_LOOK)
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
    for member in range(active_count(context.active)):
        qp = layout.qp_at(context.qps, active_row(context.active, member))
        if qp.number == 0:
            continue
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
    _look_for_input(context, context.live_count)
    if progress(context) or completions.any_unpolled(context) or load_acquire(context.wanted) != 0:
        sleeping.end_sleep(
            context, sleeping.RUNG
        )  # a peer may have seen the announcement and rung already
        return False
    context.sleeps += 1
    return True
