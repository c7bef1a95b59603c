"""The invariants of a queue pair between two steps. Call these kernels only under ``CHECKS``."""

from __future__ import annotations

from emulator.roce._psn_kernels import PSN_MASK, psn_span
from emulator.roce.state import ANSWER_NONE, INBOUND_SEND, MAX_RD_ATOMIC, MAX_READ_JOBS, Qp
from kvlane.kernels.jit import check, kernel
from kvlane.transport.verbs.enums import QpState, QpType


@kernel
def _check_requester(qp: Qp) -> None:
    """Check the PSNs and counts of a queue pair that may send."""
    in_flight = psn_span(qp.high_psn, qp.una_psn)
    check(psn_span(qp.tx_psn, qp.una_psn) <= in_flight <= (PSN_MASK + 1) // 2)
    check(0 <= qp.rd_outstanding <= qp.sq_next - qp.sq_head)
    check(qp.rd_outstanding <= qp.read_packets <= in_flight)
    check(0 <= qp.retries_left <= qp.retry_count)
    check(0 <= qp.rnr_retries_left <= qp.rnr_retry_count)
    if qp.sq_head == qp.sq_tail:  # without a request, it waits for nothing
        check(in_flight == 0 and qp.next_psn == qp.una_psn)
        check(qp.ack_deadline == 0)


@kernel
def _check_responder(qp: Qp) -> None:
    jobs = qp.job_tail - qp.job_head
    check(0 <= qp.rq_tail - qp.rq_head <= qp.rq_size)
    check(0 <= qp.expected_psn <= PSN_MASK)
    check(0 <= qp.new_jobs <= MAX_RD_ATOMIC)
    check(0 <= jobs - qp.new_jobs <= MAX_READ_JOBS - MAX_RD_ATOMIC)  # those for duplicates
    check(qp.inbound != INBOUND_SEND or qp.inbox_full != 0)
    check(qp.kind == QpType.RC.value or (jobs == 0 and qp.answer == ANSWER_NONE))


@kernel
def check_queue_pair(qp: Qp) -> None:
    """Check a queue pair that has handled a frame, or has had its turn to send."""
    check(qp.sq_reported <= qp.sq_head <= qp.sq_next <= qp.sq_tail <= qp.sq_head + qp.sq_size)
    if qp.state in (QpState.RTS.value, QpState.SQD.value):
        _check_requester(qp)
    else:
        check(qp.sq_head == qp.sq_tail)
        check(qp.ack_deadline == 0 and qp.rnr_deadline == 0)  # nothing would stop these timers
    if qp.state == QpState.ERR.value:
        check(qp.rq_head == qp.rq_tail and qp.inbox_full == 0)
    _check_responder(qp)
