"""The transmit path: each queue pair in turn sends its responses, its ACK and its requests."""

from __future__ import annotations

from emulator.roce import _emit_kernels as emit
from emulator.roce._answer_kernels import NAK_ACCESS
from emulator.roce._completion_kernels import (
    end_users_of_failed_cqs,
    enter_error,
    push_event,
    stop_answering,
    tell_failure,
)
from emulator.roce._invariant_kernels import check_queue_pair
from emulator.roce._mark_kernels import next_marked, unmark
from emulator.roce._memory_kernels import copy_out, host_address, readable, tell_step
from emulator.roce._mkey_kernels import begin_use, use_mkey
from emulator.roce._pacing_kernels import is_before, is_early, is_paused, spend_pace
from emulator.roce._psn_kernels import psn_add, psn_diff
from emulator.roce._requester_kernels import check_ack_timer, transmit_requests
from emulator.roce.state import (
    ANSWER_NONE,
    JOB_EMPTY,
    JOB_READ,
    JOB_VALUE,
    MAX_READ_JOBS,
    Failure,
    Job,
    MkeyOp,
    Nic,
    Qp,
    Step,
    counters_at,
    job_at,
    qp_at,
)
from emulator.wire._byte_kernels import put_be
from emulator.wire.aeth import UNLIMITED_CREDITS
from emulator.wire.frames import frame_at
from emulator.wire.opcode import Opcode
from kvlane.kernels.jit import CHECKS, check, kernel, shared_kernel
from kvlane.kernels.native.rawmem import bytes_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.enums import AccessFlags, EventType, QpState

_QUOTA = 60
"""Packets that a queue pair may send in one turn. 60 full packets fill four socket calls of
64 KiB, so no packet needs a call of its own."""

NEVER = 1 << 62
"""The deadline when no timer runs."""

_ACKNOWLEDGE = int(Opcode.RC_ACKNOWLEDGE)
_ATOMIC_ACKNOWLEDGE = int(Opcode.RC_ATOMIC_ACKNOWLEDGE)
_RESPONSE_FIRST = int(Opcode.RC_RDMA_READ_RESPONSE_FIRST)
_RESPONSE_MIDDLE = int(Opcode.RC_RDMA_READ_RESPONSE_MIDDLE)
_RESPONSE_LAST = int(Opcode.RC_RDMA_READ_RESPONSE_LAST)
_RESPONSE_ONLY = int(Opcode.RC_RDMA_READ_RESPONSE_ONLY)
_CNP = int(Opcode.CNP)
_CNP_PAYLOAD_BYTES = 16
_BECN = 0x40


@kernel
def _is_idle(qp: Qp) -> bool:
    """Whether a queue pair can get work only by a post, a frame or a modify, which all mark it."""
    has_requests = qp.sq_head < qp.sq_tail or qp.state == QpState.SQD.value
    has_answers = qp.job_head < qp.job_tail or qp.answer != ANSWER_NONE or qp.cnp_due != 0
    has_timer = qp.ack_deadline != 0 or qp.rnr_deadline != 0 or qp.pace_wait != 0
    return bool(qp.in_use == 0 or not (has_requests or has_answers or has_timer))


@kernel
def _take_turn(nic: Nic, index: int, now: int) -> None:
    qp = qp_at(nic.qps, index)
    if qp.in_use != 0:
        qp.pace_wait = 0
        if nic.tx_count == 0:
            nic.next_qp = index + 1
        # A NAK that put this QP in error must still go out.
        _transmit_answers(nic, qp, now, _QUOTA)
        if qp.state in (QpState.RTS.value, QpState.SQD.value):
            check_ack_timer(nic, qp, now)
            transmit_requests(nic, qp, now, _QUOTA)
        if CHECKS:
            check_queue_pair(qp)
        end_users_of_failed_cqs(nic)
    if _is_idle(qp):
        unmark(nic.busy_qps, index)


@shared_kernel
def transmit_burst(nic: Nic, now: int) -> int:
    """Fill the empty burst of ``nic``; return the number of frames in it.

    The next burst begins behind the first queue pair that has sent, so all get equal turns.
    """
    check(0 <= nic.qp_high <= nic.qp_capacity)
    first = nic.next_qp
    nic.now = now
    nic.tx_count = 0
    nic.tx_bytes = 0
    tell_step(nic, Step.TURN.value, 0, 0)
    middle = first % max(1, nic.qp_high)
    for start, end in ((middle, nic.qp_high), (0, middle)):
        index = next_marked(nic.busy_qps, start, end)
        while index < end and emit.has_room(nic):
            _take_turn(nic, index, now)
            index = next_marked(nic.busy_qps, index + 1, end)
    if nic.tx_count == 0:
        nic.next_qp = first
    return int(nic.tx_count)


@kernel
def next_deadline(nic: Nic) -> int:
    """Return the earliest deadline in ns: ``NEVER`` without one, 0 if an answer is due now."""
    earliest = NEVER
    index = next_marked(nic.busy_qps, 0, nic.qp_high)
    while index < nic.qp_high:
        qp = qp_at(nic.qps, index)
        index = next_marked(nic.busy_qps, index + 1, nic.qp_high)
        if qp.in_use == 0:
            continue
        may_send = not is_paused(nic, qp.traffic_class)
        if may_send and qp.job_head < qp.job_tail:
            earliest = min(earliest, qp.pace_wait)
        elif may_send and qp.answer != ANSWER_NONE:
            earliest = min(earliest, qp.answers_from)
        if qp.ack_deadline != 0:
            earliest = min(earliest, qp.ack_deadline)
        if qp.rnr_deadline != 0:
            earliest = min(earliest, qp.rnr_deadline)
        if qp.cnp_due != 0 and not is_paused(nic, nic.cnp_tos):
            earliest = min(earliest, qp.cnp_time + nic.cnp_interval_ns)
        if qp.pace_wait != 0:
            earliest = min(earliest, qp.pace_wait)
    return int(earliest)


@kernel
def _emit_aeth(nic: Nic, qp: Qp, opcode: int, psn: int, syndrome: int) -> None:
    address = emit.begin_frame(nic, qp, opcode, psn, False)
    emit.put_aeth(address + emit.BTH_BYTES, syndrome, qp.msn)
    emit.finish_frame(nic, address, emit.BTH_BYTES + emit.AETH_BYTES, 0)


@kernel
def _end_job(qp: Qp, job: Job) -> None:
    """Take the oldest request off the ring."""
    check(qp.job_head < qp.job_tail)
    if job.repeated == 0:
        qp.new_jobs -= 1
    qp.job_head += 1
    check(0 <= qp.new_jobs <= qp.job_tail - qp.job_head)


@kernel
def _response_opcode(first: bool, last: bool) -> int:
    if last:
        return _RESPONSE_ONLY if first else _RESPONSE_LAST
    return _RESPONSE_FIRST if first else _RESPONSE_MIDDLE


@kernel
def _stop_response(nic: Nic, qp: Qp, job: Job) -> None:
    """Abort a READ response whose region was deregistered.

    A NAK may interrupt a response (IBTA 1.7 section 9.7.5.2.4) and ends the connection. A repeated
    READ is only dropped: a requester that still needs it asks again and is refused.
    """
    if job.repeated != 0:
        _end_job(qp, job)
        return
    tell_failure(nic, Failure.RESPONSE.value, qp, job.rkey)
    counters_at(nic.counters, 0).resp_remote_access_errors += 1
    _emit_aeth(nic, qp, _ACKNOWLEDGE, job.psn, NAK_ACCESS)
    stop_answering(qp)
    push_event(nic, EventType.QP_ACCESS_ERR.value, qp.qpn)
    enter_error(nic, qp)


@kernel
def _read_through_mkey(nic: Nic, qp: Qp, job: Job, nbytes: int) -> Address[bytes]:
    """Return a response's next bytes. A request for whole packets may be a part of its READ."""
    use = begin_use(nic, qp.pd, job.rkey, job.addr, nbytes, AccessFlags.REMOTE_READ.value)
    use.left, use.begins, use.ends = job.left - nbytes, job.started == 0, job.left % qp.mtu != 0
    use.serial = job.last_psn
    use.is_repeated = job.repeated != 0 or psn_diff(job.psn, job.unsent_psn) < 0
    if not use.is_repeated:
        job.unsent_psn = psn_add(job.psn, 1)
    return Address(use_mkey(nic, qp, MkeyOp.SEND.value))


@kernel
def _emit_read_response(nic: Nic, qp: Qp, job: Job) -> None:
    """Send the next packet of a READ response."""
    payload = min(qp.mtu, job.left)
    last = job.psn == job.last_psn
    check(job.left >= 0 and last == (job.left == payload))
    source: Address[bytes] = NULL
    if payload > 0:
        source = host_address(nic, qp, job.rkey, job.addr, payload, AccessFlags.REMOTE_READ.value)
        if source == 0:
            source = _read_through_mkey(nic, qp, job, payload)
        if source == 0:
            _stop_response(nic, qp, job)
            return
    opcode = _response_opcode(job.started == 0, last)
    address = emit.begin_frame(nic, qp, opcode, job.psn, False)
    header = emit.BTH_BYTES
    if opcode != _RESPONSE_MIDDLE:
        emit.put_aeth(address + header, UNLIMITED_CREDITS, qp.msn)
        header += emit.AETH_BYTES
    copy_out(nic, address + header, readable(nic, source, payload, job.left - payload), payload)
    emit.finish_frame(nic, address, header, payload)
    job.started = 1
    job.psn = psn_add(job.psn, 1)
    job.addr += payload
    job.left -= payload
    if last:
        _end_job(qp, job)


@kernel
def _emit_atomic_response(nic: Nic, qp: Qp, job: Job) -> None:
    address = emit.begin_frame(nic, qp, _ATOMIC_ACKNOWLEDGE, job.psn, False)
    emit.put_aeth(address + emit.BTH_BYTES, UNLIMITED_CREDITS, qp.msn)
    put_be(address + emit.BTH_BYTES + emit.AETH_BYTES, job.value, emit.ATOMIC_ACK_BYTES)
    emit.finish_frame(nic, address, emit.BTH_BYTES + emit.AETH_BYTES + emit.ATOMIC_ACK_BYTES, 0)
    _end_job(qp, job)


@kernel
def _emit_cnp(nic: Nic, qp: Qp, now: int) -> None:
    """Tell the sender that its packets met congestion (IBTA 1.7 annex A17.9.3)."""
    address = emit.begin_frame(nic, qp, _CNP, 0, False)
    bth = bytes_at(address, emit.BTH_BYTES)
    bth[1] = 0  # ConnectX clears MigReq in CNPs
    bth[4] = _BECN
    put_be(address + emit.BTH_BYTES, 0, 8)
    put_be(address + emit.BTH_BYTES + 8, 0, 8)
    frame_at(nic.tx_frames, nic.tx_count).tos = nic.cnp_tos
    emit.finish_frame(nic, address, emit.BTH_BYTES + _CNP_PAYLOAD_BYTES, 0)
    qp.cnp_due = 0
    qp.cnp_time = now
    counters_at(nic.counters, 0).np_cnp_sent += 1


@kernel
def _transmit_answers(nic: Nic, qp: Qp, now: int, quota: int) -> int:
    """Send up to ``quota`` response packets, then the pending ACK or NAK; return the count. The ACK
    must come last, because it would acknowledge the READs before it."""
    emitted = 0
    is_due = qp.cnp_due != 0 and now >= qp.cnp_time + nic.cnp_interval_ns
    if is_due and emit.has_room(nic) and not is_paused(nic, nic.cnp_tos):
        _emit_cnp(nic, qp, now)
    if is_paused(nic, qp.traffic_class) or is_before(qp, now, qp.answers_from):
        return 0
    while qp.job_head < qp.job_tail:
        if emitted >= quota or not emit.has_room(nic):
            return emitted
        job = job_at(qp.jobs, qp.job_head % MAX_READ_JOBS)
        if job.kind == JOB_READ and is_early(qp, now):
            return emitted
        emitted += 1
        if job.kind == JOB_READ:
            before = nic.tx_bytes
            _emit_read_response(nic, qp, job)
            spend_pace(qp, nic.tx_bytes - before, now)
        elif job.kind == JOB_VALUE:
            _emit_atomic_response(nic, qp, job)
        else:  # ATOMIC WRITE and FLUSH get an empty READ response (IBTA 1.7 annex A19)
            check(job.kind == JOB_EMPTY)
            _emit_aeth(nic, qp, _RESPONSE_ONLY, job.psn, UNLIMITED_CREDITS)
            _end_job(qp, job)
    if qp.answer != ANSWER_NONE and emit.has_room(nic):
        _emit_aeth(nic, qp, _ACKNOWLEDGE, qp.answer_psn, qp.answer_syndrome)
        qp.answer = ANSWER_NONE
        emitted += 1
    return emitted
