"""Kernels behind the verbs: they post work requests and poll completions in batches."""

from __future__ import annotations

from emulator.roce import state
from emulator.roce._completion_kernels import end_users_of_failed_cqs, push_cqe, wc_opcode_of
from emulator.roce._mark_kernels import mark
from emulator.roce._memory_kernels import tell_step
from emulator.roce._message_kernels import copy_request
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import NULL, Address, Records
from kvlane.transport.verbs.enums import QpState, SendFlags, WcOpcode, WcStatus, WrOpcode
from kvlane.transport.verbs.records import RecvWr, SendWr, Wc

_CQE_BYTES = state.CQE.itemsize
_WQE_BYTES = state.WQE.itemsize
_NO_KEY = 1
"""A key with the index 0, which fails a request in its turn."""

POSTED = 0
WRONG_STATE = 1
QUEUE_FULL = 2
TOO_LONG = 3
UNSOUND = 4
OVERRUN = -1


@kernel
def _room_to_send(qp: state.Qp, wanted: int) -> int:
    check(0 <= qp.sq_tail - qp.sq_head <= qp.sq_size)
    if qp.state not in (QpState.RTS.value, QpState.SQD.value, QpState.SQE.value, QpState.ERR.value):
        return WRONG_STATE
    if wanted > qp.sq_size - (qp.sq_tail - qp.sq_head):
        return QUEUE_FULL
    return POSTED


@kernel
def _flush_posted_sends(
    nic: state.Nic, qp: state.Qp, requests: Records[SendWr | state.Wqe]
) -> None:
    """Flush requests that are posted to a send queue in error (IBTA 1.7 section 10.3.1.7)."""
    check(qp.sq_head == qp.sq_tail)  # else these completions would overtake older ones
    for i in range(len(requests)):
        opcode = wc_opcode_of(requests[i].opcode)
        cqe = push_cqe(nic, qp.send_cq, qp, requests[i].wr_id, WcStatus.WR_FLUSH_ERR.value, opcode)
        cqe.sends = 1 + qp.sq_head - qp.sq_reported
        qp.sq_reported = qp.sq_head
    end_users_of_failed_cqs(nic)


@kernel
def _flush_posted_receives(
    nic: state.Nic, qp: state.Qp, requests: Records[RecvWr | state.Rqe]
) -> None:
    """Flush requests that are posted to a receive queue in error (IBTA 1.7 section 10.3.1.7)."""
    check(qp.rq_head == qp.rq_tail and qp.inbox_full == 0)
    for i in range(len(requests)):
        push_cqe(
            nic, qp.recv_cq, qp, requests[i].wr_id, WcStatus.WR_FLUSH_ERR.value, WcOpcode.RECV.value
        )
    end_users_of_failed_cqs(nic)


@kernel
def post_send(nic: state.Nic, index: int, requests: Records[SendWr]) -> int:
    """Append SEND_WR records, all or none; return ``POSTED``, ``WRONG_STATE`` or ``QUEUE_FULL``."""
    check(0 <= index < nic.qp_capacity)
    qp = state.qp_at(nic.qps, index)
    result = _room_to_send(qp, len(requests))
    if result != POSTED:
        return result
    if qp.state in (QpState.SQE.value, QpState.ERR.value):
        _flush_posted_sends(nic, qp, requests)
        return POSTED
    for i in range(len(requests)):
        request = requests[i]
        wqe = state.wqe_at(qp.sq, qp.sq_tail % qp.sq_size)
        wqe.wr_id = request.wr_id
        wqe.opcode = request.opcode
        wqe.send_flags = request.send_flags & ~SendFlags.INLINE.value
        wqe.imm = request.imm
        wqe.length = request.length
        wqe.remote_addr = request.remote_addr
        wqe.rkey = request.rkey
        wqe.sum_addr = request.sum_addr
        wqe.assigned = 0
        wqe.num_sge = 1
        wqe.sge_addr[0] = request.local_addr
        wqe.sge_length[0] = request.length
        wqe.sge_lkey[0] = request.lkey
        qp.sq_tail += 1
    check(qp.sq_tail - qp.sq_head <= qp.sq_size)
    mark(nic, nic.busy_qps, qp)
    return POSTED


@kernel
def post_recv(nic: state.Nic, index: int, requests: Records[RecvWr]) -> int:
    """Append RECV_WR records, all or none; return the same codes as ``post_send``."""
    check(0 <= index < nic.qp_capacity)
    qp = state.qp_at(nic.qps, index)
    if qp.state == QpState.RESET.value:
        return WRONG_STATE
    if len(requests) > qp.rq_size - (qp.rq_tail - qp.rq_head):
        return QUEUE_FULL
    if qp.state == QpState.ERR.value:
        _flush_posted_receives(nic, qp, requests)
        return POSTED
    for i in range(len(requests)):
        request = requests[i]
        rqe = state.rqe_at(qp.rq, qp.rq_tail % qp.rq_size)
        rqe.wr_id = request.wr_id
        rqe.length = request.length
        rqe.num_sge = 1
        rqe.sge_addr[0] = request.local_addr
        rqe.sge_length[0] = request.length
        rqe.sge_lkey[0] = request.lkey
        qp.rq_tail += 1
        check(qp.rq_tail - qp.rq_head <= qp.rq_size)
    return POSTED


@kernel
def _sges_add_up(entry: state.Wqe | state.Rqe) -> bool:
    """Return whether the SGEs fit their arrays and add up to ``entry.length``."""
    if not 0 <= entry.num_sge <= state.MAX_SGE:
        return False
    total = 0
    for i in range(entry.num_sge):
        if entry.sge_length[i] < 0:
            return False
        total += entry.sge_length[i]
    return bool(total == entry.length)


@kernel
def post_work(nic: state.Nic, index: int, works: Records[state.Wqe]) -> int:
    """Append WQE records, all or none; return ``POSTED`` or an error code. Inline data is copied
    here without a key, so the caller may reuse its memory on return (IBTA 1.7 section 11.4.1.1)."""
    check(0 <= index < nic.qp_capacity)
    qp = state.qp_at(nic.qps, index)
    result = _room_to_send(qp, len(works))
    if result != POSTED:
        return result
    for i in range(len(works)):
        is_inline = (works[i].send_flags & SendFlags.INLINE.value) != 0
        if is_inline and works[i].length > state.MAX_INLINE_BYTES:
            return TOO_LONG
        if not _sges_add_up(works[i]):
            return UNSOUND
    if qp.state in (QpState.SQE.value, QpState.ERR.value):
        _flush_posted_sends(nic, qp, works)
        return POSTED
    for i in range(len(works)):
        work = works[i]
        entry = qp.sq_tail % qp.sq_size
        wqe = state.wqe_at(qp.sq, entry)
        source: Address[state.Wqe] = Address(works.ctypes.data) + i * works.strides[0]
        copy(qp.sq + entry * _WQE_BYTES, source, state.WQE_POSTED_BYTES)
        copy_request(wqe, work)
        wqe.assigned = 0
        target = qp.inline_data + entry * state.MAX_INLINE_BYTES
        if work.opcode == WrOpcode.CONFIGURE_MKEY.value:
            if wqe.settings == NULL:
                wqe.mw_key = _NO_KEY
            else:
                copy(target, wqe.settings, state.MAX_INLINE_BYTES)
        elif (work.send_flags & SendFlags.INLINE.value) != 0:
            for j in range(work.num_sge):
                copy(target, work.sge_addr[j], work.sge_length[j])
                target += work.sge_length[j]
        qp.sq_tail += 1
        tell_step(nic, state.Step.POST.value, qp.qpn, 0)
    check(qp.sq_tail - qp.sq_head <= qp.sq_size)
    mark(nic, nic.busy_qps, qp)
    return POSTED


@kernel
def post_receives(nic: state.Nic, index: int, entries: Records[state.Rqe]) -> int:
    """Append RQE records to a queue pair, all or none; in ERR they are flushed at once."""
    check(0 <= index < nic.qp_capacity)
    qp = state.qp_at(nic.qps, index)
    if qp.state == QpState.RESET.value:
        return WRONG_STATE
    if len(entries) > qp.rq_size - (qp.rq_tail - qp.rq_head):
        return QUEUE_FULL
    for i in range(len(entries)):
        if not _sges_add_up(entries[i]):
            return UNSOUND
    if qp.state == QpState.ERR.value:
        _flush_posted_receives(nic, qp, entries)
        return POSTED
    for i in range(len(entries)):
        copy_request(state.rqe_at(qp.rq, qp.rq_tail % qp.rq_size), entries[i])
        qp.rq_tail += 1
        check(qp.rq_tail - qp.rq_head <= qp.rq_size)
    return POSTED


@kernel
def post_srq_receives(nic: state.Nic, index: int, entries: Records[state.Rqe]) -> int:
    """Append RQE records to a shared receive queue, all or none."""
    srq = state.srq_at(nic.srqs, index)
    if len(entries) > srq.depth - (srq.tail - srq.head):
        return QUEUE_FULL
    for i in range(len(entries)):
        if not _sges_add_up(entries[i]):
            return UNSOUND
    for i in range(len(entries)):
        copy_request(state.rqe_at(srq.ring, srq.tail % srq.depth), entries[i])
        srq.tail += 1
        check(srq.tail - srq.head <= srq.depth)
    return POSTED


@kernel
def _copy_wc(target: Wc, source: state.Cqe) -> None:
    target.wr_id = source.wr_id
    target.status = source.status
    target.opcode = source.opcode
    target.byte_len = source.byte_len
    target.qp_num = source.qp_num
    target.src_qp = source.src_qp
    target.imm = source.imm
    target.wc_flags = source.wc_flags


@kernel
def poll_cq(nic: state.Nic, index: int, out: Records[Wc]) -> int:
    """Move completions into ``out``, oldest first; return how many, or ``OVERRUN``."""
    cq = state.cq_at(nic.cqs, index)
    if cq.overflowed != 0:
        return OVERRUN
    count = 0
    while count < len(out) and cq.head < cq.tail:
        _copy_wc(out[count], state.cqe_at(cq.ring, cq.head % cq.depth))
        cq.head += 1
        count += 1
    return count


@kernel
def arm_cq(nic: state.Nic, index: int, mode: int) -> None:
    """Request a notification for the next completion; queued completions do not count.
    ``ARM_SOLICITED`` does not replace a pending ``ARM_NEXT`` (IBTA 1.7 section 11.4.2.2)."""
    check(state.ARM_NONE <= mode <= state.ARM_SOLICITED)
    cq = state.cq_at(nic.cqs, index)
    if cq.armed != state.ARM_NEXT:
        cq.armed = mode


@kernel
def take_ready_cq(nic: state.Nic, cq_capacity: int) -> int:
    """Return the index of a ready completion queue and clear its mark; -1 if none is ready."""
    if nic.cq_events == 0:
        return -1
    for index in range(cq_capacity):
        cq = state.cq_at(nic.cqs, index)
        if cq.ready != 0:
            cq.ready = 0
            nic.cq_events -= 1
            check(nic.cq_events >= 0)
            return index
    check(nic.cq_events == 0)  # it counts the ready queues
    nic.cq_events = 0
    return -1


@kernel
def purge_cq(nic: state.Nic, index: int, qpn: int) -> None:
    """Forget the completions of a destroyed or reset queue pair (IBTA 1.7 11.2.4.1)."""
    cq = state.cq_at(nic.cqs, index)
    kept = cq.head
    for position in range(cq.head, cq.tail):
        source = state.cqe_at(cq.ring, position % cq.depth)
        if source.qp_num == qpn:
            continue
        came_from = cq.ring + position % cq.depth * _CQE_BYTES
        copy(cq.ring + kept % cq.depth * _CQE_BYTES, came_from, _CQE_BYTES)
        kept += 1
    cq.tail = kept
