"""Completions and asynchronous events, and the flushing of a queue pair in error."""

from __future__ import annotations

from emulator.roce import state
from emulator.roce._mark_kernels import mark
from emulator.roce.state import Cq, Cqe, Event, Nic, Qp
from kvlane.kernels.jit import check, kernel, shared_kernel
from kvlane.kernels.native.calls import call
from kvlane.transport.verbs.enums import (
    EventType,
    QpState,
    QpType,
    SendFlags,
    WcOpcode,
    WcStatus,
    WrOpcode,
)


@kernel
def tell_failure(nic: Nic, failure: int, qp: Qp, code: int) -> None:
    """Let a listener look at a failure while its operands are still in place."""
    if nic.on_failure != 0:
        call(nic.on_failure, failure, qp.qpn, code, 0)


@kernel
def push_cqe(nic: Nic, cq_index: int, qp: Qp, wr_id: int, status: int, opcode: int) -> Cqe:
    """Append a completion and return its record, so that the caller can fill in the rest.

    A full queue loses the completion and stays in error (IBTA 1.7 section 11.6.3.1, CQ overrun).
    ``end_users_of_failed_cqs`` fails its queue pairs later, when they have finished their step.
    """
    cq = state.cq_at(nic.cqs, cq_index)
    check(qp.in_use != 0)
    check(cq.depth > 0 and cq.number & state.CQ_INDEX_MASK == cq_index)  # the queue still exists
    nic.completions += 1
    mark(nic, nic.moved_qps, qp)
    index = cq.tail % cq.depth
    if cq.overflowed != 0 or cq.tail - cq.head >= cq.depth:
        if cq.overflowed == 0:
            tell_failure(nic, state.Failure.OVERRUN.value, qp, cq_index)
            push_event(nic, EventType.CQ_ERR.value, cq_index)
        cq.overflowed = 1
        nic.cq_errors += 1
        state.counters_at(nic.counters, 0).cq_overflow += 1
        index = cq.depth  # the spare entry behind the ring, which is never polled
    else:
        cq.tail += 1
    if cq.armed == state.ARM_NEXT or (
        cq.armed == state.ARM_SOLICITED and status != WcStatus.SUCCESS.value
    ):
        wake_cq(nic, cq)
    cqe = state.cqe_at(cq.ring, index)
    cqe.wr_id = wr_id
    cqe.status = status
    cqe.opcode = opcode
    cqe.qp_num = qp.qpn
    cqe.src_qp = qp.remote_qpn
    cqe.byte_len = 0
    cqe.imm = 0
    cqe.wc_flags = 0
    cqe.time = nic.now
    cqe.sends = 0
    return cqe


@kernel
def wake_cq(nic: Nic, cq: Cq) -> None:
    """Disarm the queue and mark it ready, so that its completion channel is notified once."""
    check(cq.armed != state.ARM_NONE)
    check(nic.cq_events >= cq.ready)
    cq.armed = state.ARM_NONE
    if cq.ready == 0:
        cq.ready = 1
        nic.cq_events += 1


@kernel
def wake_solicited(nic: Nic, cq_index: int) -> None:
    """Wake a queue that is armed for solicited completions (IBTA 1.7 section 9.2.3)."""
    cq = state.cq_at(nic.cqs, cq_index)
    if cq.armed == state.ARM_SOLICITED:
        wake_cq(nic, cq)


@kernel
def wc_opcode_of(wr_opcode: int) -> int:
    """The completion opcode of a send work request."""
    if wr_opcode == WrOpcode.RDMA_READ.value:
        return WcOpcode.RDMA_READ.value
    if wr_opcode in (WrOpcode.RDMA_WRITE.value, WrOpcode.RDMA_WRITE_WITH_IMM.value):
        return WcOpcode.RDMA_WRITE.value
    if wr_opcode == WrOpcode.ATOMIC_CMP_AND_SWP.value:
        return WcOpcode.COMP_SWAP.value
    if wr_opcode == WrOpcode.ATOMIC_FETCH_AND_ADD.value:
        return WcOpcode.FETCH_ADD.value
    if wr_opcode == WrOpcode.LOCAL_INV.value:
        return WcOpcode.LOCAL_INV.value
    if wr_opcode == WrOpcode.BIND_MW.value:
        return WcOpcode.BIND_MW.value
    if wr_opcode == WrOpcode.ATOMIC_WRITE.value:
        return WcOpcode.ATOMIC_WRITE.value
    if wr_opcode == WrOpcode.FLUSH.value:
        return WcOpcode.FLUSH.value
    if wr_opcode == WrOpcode.CONFIGURE_MKEY.value:
        return WcOpcode.CONFIGURE_MKEY.value
    return WcOpcode.SEND.value


@kernel
def complete_send(nic: Nic, qp: Qp, status: int) -> None:
    """Complete the oldest send work request; an error is reported even if it is unsignaled."""
    check(qp.sq_reported <= qp.sq_head < qp.sq_tail)
    wqe = state.wqe_at(qp.sq, qp.sq_head % qp.sq_size)
    if status == WcStatus.SUCCESS.value:
        check(wqe.assigned != 0)
        check(wqe.opcode != WrOpcode.RDMA_READ.value or wqe.received == wqe.length)
    if (
        status != WcStatus.SUCCESS.value
        or qp.sq_sig_all != 0
        or (wqe.send_flags & SendFlags.SIGNALED.value) != 0
    ):
        is_cancelled = wqe.opcode == WrOpcode.CONFIGURE_MKEY.value and wqe.mw_key == state.CANCELLED
        opcode = wc_opcode_of(wqe.imm if is_cancelled else wqe.opcode)
        cqe = push_cqe(nic, qp.send_cq, qp, wqe.wr_id, status, opcode)
        cqe.sends = qp.sq_head + 1 - qp.sq_reported
        qp.sq_reported = qp.sq_head + 1
        if wqe.opcode == WrOpcode.RDMA_READ.value:
            cqe.byte_len = wqe.length
        elif wqe.opcode in (WrOpcode.ATOMIC_CMP_AND_SWP.value, WrOpcode.ATOMIC_FETCH_AND_ADD.value):
            cqe.byte_len = 8
    if status not in (WcStatus.SUCCESS.value, WcStatus.WR_FLUSH_ERR.value):
        state.counters_at(nic.counters, 0).req_cqe_error += 1
    qp.sq_head += 1
    mark(nic, nic.moved_qps, qp)


@kernel
def complete_recv(nic: Nic, qp: Qp, status: int, opcode: int, byte_len: int) -> Cqe:
    """Complete the receive in the inbox and return its completion."""
    check(qp.inbox_full != 0)  # no receive completes twice
    rqe = state.rqe_at(qp.inbox, 0)
    check(opcode != WcOpcode.RECV.value or byte_len == 0 or byte_len <= rqe.length)
    qp.inbox_full = 0
    cqe = push_cqe(nic, qp.recv_cq, qp, rqe.wr_id, status, opcode)
    cqe.byte_len = byte_len
    if status not in (WcStatus.SUCCESS.value, WcStatus.WR_FLUSH_ERR.value):
        state.counters_at(nic.counters, 0).resp_cqe_error += 1
    return cqe


@kernel
def _flush_sends(nic: Nic, qp: Qp) -> None:
    while qp.sq_head < qp.sq_tail:
        complete_send(nic, qp, WcStatus.WR_FLUSH_ERR.value)
    qp.sq_next = qp.sq_head


@kernel
def _stop_sending(nic: Nic, qp: Qp) -> None:
    """Move a UC or UD queue pair to SQE, where it only receives. After a modify to RTS it continues
    with the PSN after the last one sent (IBTA 1.7 section 10.3.1.6)."""
    qp.state = QpState.SQE.value
    _flush_sends(nic, qp)
    qp.next_psn = qp.una_psn = qp.high_psn = qp.tx_psn


@kernel
def enter_error(nic: Nic, qp: Qp) -> None:
    """Move the queue pair to ERR and flush both queues in order (IBTA 1.7 section 10.3.1.7).

    READs that came before a refused request are still answered: the NAK acknowledges them. An SRQ
    keeps its receives; QP_LAST_WQE_REACHED reports that this QP holds none of them.
    """
    if qp.srq >= 0 and qp.state != QpState.ERR.value:
        push_event(nic, EventType.QP_LAST_WQE_REACHED.value, qp.qpn)
    qp.state = QpState.ERR.value
    qp.ack_deadline = 0
    qp.rnr_deadline = 0
    qp.inbound = 0
    _flush_sends(nic, qp)
    if qp.inbox_full != 0:
        complete_recv(nic, qp, WcStatus.WR_FLUSH_ERR.value, WcOpcode.RECV.value, 0)
    while qp.rq_head < qp.rq_tail:
        rqe = state.rqe_at(qp.rq, qp.rq_head % qp.rq_size)
        push_cqe(nic, qp.recv_cq, qp, rqe.wr_id, WcStatus.WR_FLUSH_ERR.value, WcOpcode.RECV.value)
        qp.rq_head += 1


@kernel
def stop_answering(qp: Qp) -> None:
    """Discard all pending responses and the pending ACK or NAK."""
    qp.job_head = qp.job_tail
    qp.new_jobs = 0
    qp.answer = state.ANSWER_NONE


@kernel
def fail_send(nic: Nic, qp: Qp, status: int) -> None:
    """Fail the oldest send work request with ``status``, and move to ERR (RC) or SQE."""
    check(status != WcStatus.SUCCESS.value)
    stop_answering(qp)
    if qp.sq_head < qp.sq_tail:
        tell_failure(nic, state.Failure.SEND.value, qp, status)
        complete_send(nic, qp, status)
    if qp.kind == QpType.RC.value:
        enter_error(nic, qp)
    else:
        _stop_sending(nic, qp)


@kernel
def push_event(nic: Nic, event: int, subject: int) -> None:
    """Queue an asynchronous event, or count it as lost (IBTA 1.7 section 11.6.3)."""
    check(0 <= nic.event_tail - nic.event_head <= state.MAX_EVENTS)
    if nic.event_tail - nic.event_head >= state.MAX_EVENTS:
        state.counters_at(nic.counters, 0).events_lost += 1
        return
    entry = state.event_at(nic.events, nic.event_tail % state.MAX_EVENTS)
    entry.event = event
    entry.subject = subject
    nic.event_tail += 1


@kernel
def take_event(nic: Nic, out: Event) -> bool:
    """Move the oldest event into the record ``out``; False without one."""
    check(0 <= nic.event_tail - nic.event_head <= state.MAX_EVENTS)
    if nic.event_head == nic.event_tail:
        return False
    entry = state.event_at(nic.events, nic.event_head % state.MAX_EVENTS)
    out.event = entry.event
    out.subject = entry.subject
    nic.event_head += 1
    return True


@kernel
def forget_events(nic: Nic) -> None:
    """Discard all queued events."""
    nic.event_head = nic.event_tail


@shared_kernel
def end_users_of_failed_cqs(nic: Nic) -> None:
    """Move every queue pair that uses an overrun completion queue to ERR.

    Each gets a QP_FATAL event, since its flushed requests cannot be reported (IBTA 1.7 section
    11.6.3.2). The flush may overrun its other completion queue, hence the loop.
    """
    while nic.cq_errors != 0:
        nic.cq_errors = 0
        for index in range(nic.qp_high):
            qp = state.qp_at(nic.qps, index)
            if qp.in_use == 0 or qp.state in (QpState.RESET.value, QpState.ERR.value):
                continue
            failed = (
                state.cq_at(nic.cqs, qp.send_cq).overflowed
                + state.cq_at(nic.cqs, qp.recv_cq).overflowed
            )
            if failed != 0:
                push_event(nic, EventType.QP_FATAL.value, qp.qpn)
                stop_answering(qp)
                enter_error(nic, qp)
