"""The responder's handling of SEND and RDMA WRITE packets, and of the receives they use."""

from __future__ import annotations

from emulator.roce._answer_kernels import (
    NAK_ACCESS,
    NAK_INVALID,
    NAK_OPERATION,
    RNR_CLASS,
    owe_nak,
    refuse,
)
from emulator.roce._completion_kernels import complete_recv, enter_error, push_event, wake_solicited
from emulator.roce._emit_kernels import IMM_BYTES, RETH_BYTES
from emulator.roce._memory_kernels import (
    REQUEST,
    copy_in,
    host_address,
    invalidate_window,
    peer_may_use,
    scatter,
    tell_step,
)
from emulator.roce._mkey_kernels import begin_use, is_mkey, use_mkey
from emulator.roce.state import (
    INBOUND_NONE,
    INBOUND_SEND,
    INBOUND_SKIP,
    INBOUND_WRITE,
    MAX_MESSAGE_BYTES,
    MKEY_REFUSED,
    MkeyOp,
    Nic,
    Qp,
    Rqe,
    Step,
    Wqe,
    counters_at,
    rqe_at,
    srq_at,
)
from emulator.wire._byte_kernels import get_be, get_be64
from emulator.wire.opcode import Opcode
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import publish
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.enums import AccessFlags, EventType, QpType, WcFlags, WcOpcode, WcStatus

_SEND_FIRST = int(Opcode.RC_SEND_FIRST)
_SEND_MIDDLE = int(Opcode.RC_SEND_MIDDLE)
_SEND_LAST = int(Opcode.RC_SEND_LAST)
_SEND_LAST_IMM = int(Opcode.RC_SEND_LAST_WITH_IMMEDIATE)
_SEND_LAST_INV = int(Opcode.RC_SEND_LAST_WITH_INVALIDATE)
_SEND_ONLY = int(Opcode.RC_SEND_ONLY)
_SEND_ONLY_IMM = int(Opcode.RC_SEND_ONLY_WITH_IMMEDIATE)
_SEND_ONLY_INV = int(Opcode.RC_SEND_ONLY_WITH_INVALIDATE)
_WRITE_FIRST = int(Opcode.RC_RDMA_WRITE_FIRST)
_READ_REQUEST = int(Opcode.RC_RDMA_READ_REQUEST)
_REMOTE_WRITE = int(AccessFlags.REMOTE_WRITE)


@kernel
def carries_data(operation: int) -> bool:
    """Return whether the packet belongs to a SEND or WRITE."""
    return operation < _READ_REQUEST or operation in (_SEND_LAST_INV, _SEND_ONLY_INV)


@kernel
def message_kind(operation: int) -> int:
    writes = _WRITE_FIRST <= operation < _READ_REQUEST
    return INBOUND_WRITE if writes else INBOUND_SEND


@kernel
def _role(operation: int) -> int:
    """Map an operation to the SEND operation with the same position and use of an immediate."""
    if operation == _SEND_LAST_INV:
        return _SEND_LAST
    if operation == _SEND_ONLY_INV:
        return _SEND_ONLY
    return operation if operation < _WRITE_FIRST else operation - _WRITE_FIRST + _SEND_FIRST


@kernel
def is_first(operation: int) -> bool:
    """Does this packet begin a message?"""
    return _role(operation) in (_SEND_FIRST, _SEND_ONLY, _SEND_ONLY_IMM)


@kernel
def _in_sequence(qp: Qp, operation: int) -> bool:
    """May this packet follow the one before it (IBTA 1.7 section 9.7.4.1.2)?"""
    if is_first(operation):
        return bool(qp.inbound == INBOUND_NONE)
    return bool(qp.inbound == message_kind(operation))


@kernel
def _length_fits(qp: Qp, role: int, length: int) -> bool:
    """Check the payload length against the packet's position (IBTA 1.7 C9-92 to C9-94)."""
    if role in (_SEND_FIRST, _SEND_MIDDLE):
        return bool(length == qp.mtu)
    if role in (_SEND_LAST, _SEND_LAST_IMM):
        return bool(0 < length <= qp.mtu)
    return bool(length <= qp.mtu)


@kernel
def _not_ready(nic: Nic, qp: Qp, psn: int) -> None:
    """Handle a missing receive: RC sends an RNR NAK, and UC drops the message."""
    counters = counters_at(nic.counters, 0)
    if qp.kind != QpType.RC.value:
        counters.rx_no_receive += 1
        qp.inbound = INBOUND_SKIP
        return
    counters.rnr_nak_sent += 1
    owe_nak(qp, psn, RNR_CLASS | (qp.min_rnr_timer & 31))


@kernel
def _receive_fault(nic: Nic, qp: Qp, psn: int, status: int, syndrome: int) -> None:
    """Refuse a message that its receive cannot hold. UC drops an overlong message and keeps the
    receive; an unwritable receive is a local fault and moves UC to ERR too."""
    if qp.kind == QpType.RC.value or status == WcStatus.LOC_PROT_ERR.value:
        complete_recv(nic, qp, status, WcOpcode.RECV.value, 0)
    refuse(nic, qp, psn, syndrome)
    if qp.kind != QpType.RC.value and status == WcStatus.LOC_PROT_ERR.value:
        enter_error(nic, qp)


@kernel
def _take_send(
    nic: Nic, qp: Qp, psn: int, first: bool, last: bool, payload: Address[bytes], length: int
) -> bool:
    """Scatter one packet of a SEND into its receive; False when it was refused.

    Like soft-RoCE, this tests the receive only where bytes land.
    """
    pd = receive_domain(nic, qp)
    if first:
        if not take_receive(nic, qp):
            _not_ready(nic, qp, psn)
            return False
        qp.recv_offset = 0
    check(qp.inbox_full != 0)
    rqe = rqe_at(qp.inbox, 0)
    if qp.recv_offset + length > rqe.length:
        counters_at(nic.counters, 0).resp_local_length_error += 1
        _receive_fault(nic, qp, psn, WcStatus.LOC_LEN_ERR.value, NAK_INVALID)
        return False
    tell_step(nic, Step.RECEIVE.value, qp.qpn, 0)
    if not scatter(nic, qp, pd, rqe, (qp.recv_offset, length, last), payload, REQUEST):
        _receive_fault(nic, qp, psn, WcStatus.LOC_PROT_ERR.value, NAK_OPERATION)
        return False
    qp.recv_offset += length
    return True


@kernel
def _start_write(nic: Nic, qp: Qp, psn: int, reth: Address[bytes]) -> bool:
    """Check a WRITE's RETH and save its destination; False when it was refused."""
    qp.write_addr = get_be64(reth)
    qp.write_rkey = get_be(reth + 8, 4)
    qp.write_left = get_be(reth + 12, 4)
    if qp.write_left > MAX_MESSAGE_BYTES:
        refuse(nic, qp, psn, NAK_INVALID)
        return False
    # A zero-length WRITE checks no key (IBTA 1.7 C9-88).
    addr, length = qp.write_addr, qp.write_left
    if length > 0 and not peer_may_use(nic, qp, qp.write_rkey, addr, length, _REMOTE_WRITE):
        refuse(nic, qp, psn, NAK_ACCESS)
        return False
    return True


@kernel
def _write_through_mkey(nic: Nic, qp: Qp, last: bool, payload: Address[bytes], length: int) -> bool:
    if not is_mkey(nic, qp.write_rkey):
        return False
    tell_step(nic, Step.WRITE.value, qp.qpn, qp.write_rkey)
    publish()
    use = begin_use(nic, qp.pd, qp.write_rkey, qp.write_addr, length, _REMOTE_WRITE)
    use.payload, use.begins, use.ends = payload, qp.write_left == qp.recv_offset, last
    return use_mkey(nic, qp, MkeyOp.RECEIVE.value) != MKEY_REFUSED


@kernel
def _invalidate(nic: Nic, qp: Qp, key: int) -> bool:
    """Invalidate a window or an mkey for the peer; return False if it may not."""
    begin_use(nic, qp.pd, key, 0, 0, _REMOTE_WRITE)
    is_done = use_mkey(nic, qp, MkeyOp.INVALIDATE.value) != MKEY_REFUSED
    return is_done or invalidate_window(nic, qp, key)


@kernel
def _take_write(
    nic: Nic, qp: Qp, psn: int, last: bool, payload: Address[bytes], length: int
) -> bool:
    """Copy one packet of a WRITE to its place; False when it was refused."""
    check(0 <= qp.write_left <= qp.recv_offset)  # which holds the length of the whole WRITE
    if length > qp.write_left or (last and length != qp.write_left):
        refuse(nic, qp, psn, NAK_INVALID)
        return False
    if length > 0:
        # The region may have been deregistered since the first packet.
        target = host_address(nic, qp, qp.write_rkey, qp.write_addr, length, _REMOTE_WRITE)
        if target != 0:
            tell_step(nic, Step.WRITE.value, qp.qpn, qp.write_rkey)
            publish()  # a program may poll these bytes as the flag of earlier WRITEs
            copy_in(nic, target, payload, length, qp.write_left - length)
        elif not _write_through_mkey(nic, qp, last, payload, length):
            refuse(nic, qp, psn, NAK_ACCESS)
            return False
        qp.write_addr += length
        qp.write_left -= length
    return True


@kernel
def _finish_message(
    nic: Nic, qp: Qp, operation: int, extra: Address[bytes], solicited: bool
) -> None:
    """After the last packet: complete the receive that the message has taken, if any."""
    with_imm = _role(operation) in (_SEND_LAST_IMM, _SEND_ONLY_IMM)
    if message_kind(operation) == INBOUND_SEND:
        cqe = complete_recv(nic, qp, WcStatus.SUCCESS.value, WcOpcode.RECV.value, qp.recv_offset)
    elif with_imm:
        cqe = complete_recv(
            nic, qp, WcStatus.SUCCESS.value, WcOpcode.RECV_RDMA_WITH_IMM.value, qp.recv_offset
        )
    else:
        return
    if with_imm:
        cqe.imm = get_be(extra, IMM_BYTES)
        cqe.wc_flags = WcFlags.WITH_IMM.value
    elif operation in (_SEND_LAST_INV, _SEND_ONLY_INV):
        cqe.imm = get_be(extra, IMM_BYTES)
        cqe.wc_flags = WcFlags.WITH_INV.value
    if solicited:
        wake_solicited(nic, qp.recv_cq)


@kernel
def _prepare_write(nic: Nic, qp: Qp, psn: int, operation: int, reth: Address[bytes]) -> bool:
    """Check a WRITE in the order of IBTA 1.7 section 9.7.4.1: the queue pair's permission, a
    receive for immediate data, then the RETH. Return False when it was refused."""
    starts = is_first(operation)
    if starts and (qp.access & _REMOTE_WRITE) == 0 and get_be(reth + 12, 4) > 0:
        refuse(nic, qp, psn, NAK_ACCESS)
        return False
    if _role(operation) in (_SEND_LAST_IMM, _SEND_ONLY_IMM) and not take_receive(nic, qp):
        _not_ready(nic, qp, psn)
        return False
    if starts:
        if not _start_write(nic, qp, psn, reth):
            return False
        qp.recv_offset = qp.write_left
    return True


@kernel
def take_data(
    nic: Nic,
    qp: Qp,
    operation: int,
    psn: int,
    extension: Address[bytes],
    length: int,
    solicited: bool,
) -> bool:
    """Execute one in-order packet of a SEND or WRITE; False when it was refused. ``extension``
    follows the BTH, and ``length`` counts the payload."""
    check(carries_data(operation) and length >= 0)
    role = _role(operation)
    kind = message_kind(operation)
    if not _in_sequence(qp, operation) or not _length_fits(qp, role, length):
        refuse(nic, qp, psn, NAK_INVALID)
        return False
    first = is_first(operation)
    last = role not in (_SEND_FIRST, _SEND_MIDDLE)
    extra = extension
    if kind == INBOUND_WRITE and first:
        extra += RETH_BYTES
    payload = extra
    invalidates = operation in (_SEND_LAST_INV, _SEND_ONLY_INV)
    if invalidates or role in (_SEND_LAST_IMM, _SEND_ONLY_IMM):
        payload += IMM_BYTES
    if kind == INBOUND_SEND:
        if not _take_send(nic, qp, psn, first, last, payload, length):
            return False
    else:
        if not _prepare_write(nic, qp, psn, operation, extension):
            return False
        if not _take_write(nic, qp, psn, last, payload, length):
            return False
    if last:
        if invalidates and not _invalidate(nic, qp, get_be(extra, IMM_BYTES)):
            refuse(nic, qp, psn, NAK_ACCESS)
            return False
        _finish_message(nic, qp, operation, extra, solicited)
    qp.inbound = INBOUND_NONE if last else kind
    return True


@kernel
def copy_request(target: Wqe | Rqe, source: Wqe | Rqe) -> None:
    """Copy the id, the origin, the length and the used SGEs of an RQE or WQE."""
    target.wr_id = source.wr_id
    target.origin = source.origin
    target.length = source.length
    target.num_sge = source.num_sge
    for i in range(source.num_sge):
        target.sge_addr[i] = source.sge_addr[i]
        target.sge_length[i] = source.sge_length[i]
        target.sge_lkey[i] = source.sge_lkey[i]


@kernel
def receive_domain(nic: Nic, qp: Qp) -> int:
    """Return the protection domain for receives; an SRQ has its own (IBTA 1.7 section 10.2.9)."""
    return int(qp.pd if qp.srq < 0 else srq_at(nic.srqs, qp.srq).pd)


@kernel
def take_receive(nic: Nic, qp: Qp) -> bool:
    """Move the next receive into the queue pair's inbox; False when none is posted. A message
    claims its receive at its start, since queue pairs that share an SRQ receive concurrently."""
    if qp.inbox_full != 0:
        return True
    if qp.srq < 0:
        if qp.rq_head == qp.rq_tail:
            return False
        check(0 < qp.rq_tail - qp.rq_head <= qp.rq_size)
        copy_request(rqe_at(qp.inbox, 0), rqe_at(qp.rq, qp.rq_head % qp.rq_size))
        qp.rq_head += 1
    else:
        srq = srq_at(nic.srqs, qp.srq)
        check(srq.in_use != 0 and 0 <= srq.tail - srq.head <= srq.depth)
        if srq.head == srq.tail:
            return False
        copy_request(rqe_at(qp.inbox, 0), rqe_at(srq.ring, srq.head % srq.depth))
        srq.head += 1
        if srq.tail - srq.head < srq.limit:
            srq.limit = 0  # one event, until the limit is set again (IBTA 1.7 section 10.2.9.2)
            push_event(nic, EventType.SRQ_LIMIT_REACHED.value, qp.srq)
    qp.inbox_full = 1
    return True
