"""The responder's pending answers: one ACK or NAK, and a ring of response jobs in PSN order."""

from __future__ import annotations

from emulator.roce import state
from emulator.roce._completion_kernels import enter_error, push_event, tell_failure
from emulator.roce._psn_kernels import PSN_MASK, packets_of, psn_add, psn_diff
from emulator.wire.aeth import UNLIMITED_CREDITS, NakCode
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import copy
from kvlane.transport.verbs.enums import EventType, QpType

_NAK_CLASS = 0x60
RNR_CLASS = 0x20
NAK_PSN = _NAK_CLASS | int(NakCode.PSN_SEQUENCE_ERROR)
NAK_INVALID = _NAK_CLASS | int(NakCode.INVALID_REQUEST)
NAK_ACCESS = _NAK_CLASS | int(NakCode.REMOTE_ACCESS_ERROR)
NAK_OPERATION = _NAK_CLASS | int(NakCode.REMOTE_OPERATIONAL_ERROR)
"""AETH syndromes (IBTA 1.7 section 9.7.5); an RNR NAK is ``RNR_CLASS`` plus a timer code."""


@kernel
def owe_ack(qp: state.Qp, psn: int) -> None:
    """Schedule an ACK. It replaces a pending ACK, which it covers."""
    if qp.kind == QpType.RC.value and qp.answer != state.ANSWER_NAK:
        qp.answer = state.ANSWER_ACK
        qp.answer_psn = psn
        qp.answer_syndrome = UNLIMITED_CREDITS


@kernel
def owe_nak(qp: state.Qp, psn: int, syndrome: int) -> None:
    """Schedule a NAK; later packets get no answer until the expected PSN arrives."""
    check(qp.kind == QpType.RC.value)
    check(0 <= psn <= PSN_MASK and RNR_CLASS <= syndrome <= NAK_OPERATION)
    qp.answer = state.ANSWER_NAK
    qp.answer_psn = psn
    qp.answer_syndrome = syndrome
    qp.nak_sent = 1


@kernel
def refuse(nic: state.Nic, qp: state.Qp, psn: int, syndrome: int) -> None:
    """Refuse a faulty request (IBTA 1.7 section 9.9.3). RC sends a NAK and enters ERR (class C); UC
    silently drops the rest of the message (class D)."""
    check(NAK_INVALID <= syndrome <= NAK_OPERATION)
    tell_failure(nic, state.Failure.REQUEST.value, qp, syndrome - _NAK_CLASS)
    counters = state.counters_at(nic.counters, 0)
    if syndrome == NAK_ACCESS:
        counters.resp_remote_access_errors += 1
    elif syndrome == NAK_INVALID:
        counters.resp_invalid_request += 1
    if qp.kind != QpType.RC.value:
        qp.inbound = state.INBOUND_SKIP
        return
    owe_nak(qp, psn, syndrome)
    event = EventType.QP_ACCESS_ERR if syndrome == NAK_ACCESS else EventType.QP_REQ_ERR
    push_event(nic, event.value, qp.qpn)
    enter_error(nic, qp)


@kernel
def answered_by_response(qp: state.Qp) -> None:
    """Cancel the pending ACK, because a queued response acknowledges all earlier requests."""
    if qp.answer == state.ANSWER_ACK:
        qp.answer = state.ANSWER_NONE


@kernel
def may_queue(qp: state.Qp, repeated: bool) -> bool:
    """Return whether the job ring has room for one more new or repeated request."""
    if repeated:
        repeated_jobs = qp.job_tail - qp.job_head - qp.new_jobs
        return bool(repeated_jobs < state.MAX_READ_JOBS - state.MAX_RD_ATOMIC)
    return bool(qp.new_jobs < qp.max_dest_rd_atomic)


@kernel
def _new_job(qp: state.Qp, psn: int, repeated: bool) -> state.Job:
    """Insert a job in PSN order, the order in which the requester needs the responses. The caller
    has checked ``may_queue``."""
    check(may_queue(qp, repeated))
    index = qp.job_tail
    while repeated and index > qp.job_head:
        if psn_diff(state.job_at(qp.jobs, (index - 1) % state.MAX_READ_JOBS).psn, psn) <= 0:
            break
        target = qp.jobs + index % state.MAX_READ_JOBS * state.JOB_BYTES
        copy(target, qp.jobs + (index - 1) % state.MAX_READ_JOBS * state.JOB_BYTES, state.JOB_BYTES)
        index -= 1
    qp.job_tail += 1
    check(qp.job_tail - qp.job_head <= state.MAX_READ_JOBS)
    if not repeated:
        qp.new_jobs += 1
    job = state.job_at(qp.jobs, index % state.MAX_READ_JOBS)
    job.repeated = 1 if repeated else 0
    job.psn = job.unsent_psn = psn
    job.started = 0
    return job


@kernel
def queue_read(qp: state.Qp, psn: int, addr: int, rkey: int, length: int, repeated: bool) -> bool:
    """Queue a READ's response, replacing a job with overlapping PSNs; False without room."""
    check(0 <= length <= state.MAX_MESSAGE_BYTES)
    packets = packets_of(length, qp.mtu)
    index = qp.job_head
    while index < qp.job_tail:
        job = state.job_at(qp.jobs, index % state.MAX_READ_JOBS)
        if psn_diff(psn, job.last_psn) <= 0 and psn_diff(psn_add(psn, packets - 1), job.psn) >= 0:
            break
        index += 1
    if index < qp.job_tail:
        job = state.job_at(qp.jobs, index % state.MAX_READ_JOBS)
    elif may_queue(qp, repeated):
        job = _new_job(qp, psn, repeated)
    else:
        return False
    job.psn = psn
    job.last_psn = psn_add(psn, packets - 1)
    job.addr = addr
    job.rkey = rkey
    job.left = length
    job.started = 0
    job.kind = state.JOB_READ
    return True


@kernel
def queue_answer(qp: state.Qp, psn: int, kind: int, value: int, repeated: bool) -> None:
    """Queue a one-packet response, unless the ring is full or already holds it.

    With two copies queued, the first would let the requester send a new request while the second
    still occupies that request's entry.
    """
    check(kind == state.JOB_VALUE or kind == state.JOB_EMPTY)
    for index in range(qp.job_head, qp.job_tail):
        job = state.job_at(qp.jobs, index % state.MAX_READ_JOBS)
        if job.kind != state.JOB_READ and job.psn == psn:
            return
    if not may_queue(qp, repeated):
        return
    job = _new_job(qp, psn, repeated)
    job.last_psn = psn
    job.left = 0
    job.kind = kind
    job.value = value
