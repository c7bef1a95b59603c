"""The requester: turns send work requests into packets, and retransmits after a loss."""

from __future__ import annotations

from emulator.roce import _emit_kernels as emit
from emulator.roce._completion_kernels import complete_send, fail_send, push_event
from emulator.roce._memory_kernels import (
    WORD_BYTES,
    bind_window,
    gather,
    invalidate_window,
    sges_allowed,
)
from emulator.roce._mkey_kernels import begin_use, is_mkey, use_mkey
from emulator.roce._pacing_kernels import is_before, is_early, is_paused, spend_pace
from emulator.roce._psn_kernels import packets_of, psn_add, psn_diff, psn_span
from emulator.roce.state import (
    CANCELLED,
    MAX_MESSAGE_BYTES,
    MAX_RD_ATOMIC,
    MKEY_DONE,
    MKEY_REFUSED,
    MKEY_WAITS,
    MkeyOp,
    Nic,
    Qp,
    Wqe,
    counters_at,
    wqe_at,
)
from emulator.wire._byte_kernels import put_be
from emulator.wire.opcode import Opcode, Transport
from kvlane.kernels.jit import check, kernel
from kvlane.transport.verbs.enums import (
    EventType,
    QpState,
    QpType,
    SendFlags,
    WcStatus,
    WrOpcode,
)

_READ = int(WrOpcode.RDMA_READ)
_WRITE = int(WrOpcode.RDMA_WRITE)
_WRITE_IMM = int(WrOpcode.RDMA_WRITE_WITH_IMM)
_SEND = int(WrOpcode.SEND)
_SEND_IMM = int(WrOpcode.SEND_WITH_IMM)
_SEND_INV = int(WrOpcode.SEND_WITH_INV)
_CMP_SWAP = int(WrOpcode.ATOMIC_CMP_AND_SWP)
_FETCH_ADD = int(WrOpcode.ATOMIC_FETCH_AND_ADD)
_ATOMIC_WRITE = int(WrOpcode.ATOMIC_WRITE)
_FLUSH = int(WrOpcode.FLUSH)
_LOCAL_INV = int(WrOpcode.LOCAL_INV)
_BIND_MW = int(WrOpcode.BIND_MW)
_CONFIGURE_MKEY = int(WrOpcode.CONFIGURE_MKEY)

_TO_WRITE = Opcode.RC_RDMA_WRITE_FIRST - Opcode.RC_SEND_FIRST
"""WRITE opcodes follow SEND's in the same order."""

_MAX_PACKETS = 1 << 23
"""The most packets in flight: a responder treats the other half of the PSNs as duplicates (IBTA 1.7
section 9.7.1). The longest READ at the smallest MTU needs exactly this many."""
_ACK_EVERY = 32
"""Packets between requests for an acknowledgement inside a long message."""
_MAX_BACKOFF = 4
"""A transport timer may run up to four times its interval (IBTA 1.7 section 9.9.2.1.1)."""


@kernel
def wants_response(opcode: int) -> bool:
    """Return whether the request completes with its own response instead of an ACK."""
    return opcode in (_READ, _CMP_SWAP, _FETCH_ADD, _ATOMIC_WRITE, _FLUSH)


@kernel
def is_local(opcode: int) -> bool:
    """Return whether the request sends no packet."""
    return opcode in (_LOCAL_INV, _BIND_MW, _CONFIGURE_MKEY)


@kernel
def arm_ack_timer(qp: Qp, now: int) -> None:
    """Restart the ACK timer, or stop it if no ACK has been requested: a message that is still being
    sent is not late (IBTA 1.7 section 9.9.2.1.1)."""
    qp.ack_deadline = 0
    asked = psn_span(qp.asked_psn, qp.una_psn)
    if qp.ack_timeout_ns > 0 and 0 < asked <= psn_span(qp.tx_psn, qp.una_psn):
        backoff = min(_MAX_BACKOFF, 1 << min(8, max(0, qp.retry_count - qp.retries_left)))
        qp.ack_deadline = now + min(qp.ack_timeout_ns * backoff, qp.longest_timeout_ns)


@kernel
def note_progress(qp: Qp, now: int) -> None:
    """Reset the retry counts and the ACK timer after an acknowledgement."""
    qp.retries_left = qp.retry_count
    qp.rnr_retries_left = qp.rnr_retry_count
    qp.met_rnr = 0
    qp.went_back = 0
    arm_ack_timer(qp, now)


@kernel
def complete_local(nic: Nic, qp: Qp) -> None:
    """Complete finished local requests at the head of the send queue."""
    while qp.sq_head < qp.sq_next:
        wqe = wqe_at(qp.sq, qp.sq_head % qp.sq_size)
        check(wqe.assigned != 0)
        if not is_local(wqe.opcode) or wqe.done == 0:
            return
        complete_send(nic, qp, WcStatus.SUCCESS.value)


@kernel
def go_back(qp: Qp, psn: int) -> None:
    """Rewind the send queue, so that transmission resumes at ``psn``."""
    check(psn_span(psn, qp.una_psn) <= psn_span(qp.high_psn, qp.una_psn))
    outstanding = 0
    read_packets = 0
    index = qp.sq_head
    while index < qp.sq_tail:
        wqe = wqe_at(qp.sq, index % qp.sq_size)
        # Compare offsets from first_psn: a long message may end over half of all PSNs away.
        last = psn_diff(wqe.last_psn, wqe.first_psn)
        if wqe.assigned == 0 or psn_diff(psn, wqe.first_psn) <= last:
            break
        if wants_response(wqe.opcode):
            outstanding += 1
            read_packets += last + 1
        index += 1
    qp.sq_next = index
    qp.tx_psn = psn
    qp.asked_psn = psn
    qp.ack_deadline = 0
    qp.rd_outstanding = outstanding
    qp.read_packets = read_packets
    while index < qp.sq_tail:
        wqe = wqe_at(qp.sq, index % qp.sq_size)
        if wqe.assigned == 0:
            break
        wqe.sent = max(0, psn_diff(psn, wqe.first_psn))
        index += 1


@kernel
def spend_retry(nic: Nic, qp: Qp) -> bool:
    """Use up one retry; False when there was none left and the queue pair has failed."""
    if qp.retries_left <= 0:
        fail_send(nic, qp, WcStatus.RETRY_EXC_ERR.value)
        return False
    qp.retries_left -= 1
    return True


@kernel
def check_ack_timer(nic: Nic, qp: Qp, now: int) -> None:
    """Go back to the oldest unacknowledged packet if the ACK timer has expired."""
    if qp.ack_deadline == 0 or now < qp.ack_deadline:
        return
    counters_at(nic.counters, 0).local_ack_timeout_err += 1
    if spend_retry(nic, qp):
        go_back(qp, qp.una_psn)


@kernel
def _supports(qp: Qp, opcode: int) -> bool:
    """Return whether the queue pair supports the opcode (IBTA 1.7 section 9.8, table 38)."""
    if wants_response(opcode):
        return bool(qp.kind == QpType.RC.value and qp.max_rd_atomic > 0)
    if qp.kind == QpType.UD.value:
        return opcode in (_SEND, _SEND_IMM)
    return bool(qp.kind == QpType.RC.value or opcode != _SEND_INV)


@kernel
def _length_fits(qp: Qp, wqe: Wqe) -> bool:
    if wqe.opcode in (_CMP_SWAP, _FETCH_ADD):
        return bool(wqe.length >= WORD_BYTES)
    if wqe.opcode == _ATOMIC_WRITE:
        return bool(wqe.length == WORD_BYTES)
    if wqe.opcode == _FLUSH:
        return bool(wqe.length == 0 and 0 <= wqe.flush_length <= MAX_MESSAGE_BYTES)
    if wqe.opcode == _CONFIGURE_MKEY:
        return True
    longest = qp.mtu if qp.kind == QpType.UD.value else MAX_MESSAGE_BYTES
    return bool(0 <= wqe.length <= longest)


@kernel
def _local_fault(qp: Qp, wqe: Wqe, allowed: bool) -> int:
    """Check a work request; return the WC status of its fault, or SUCCESS."""
    if not allowed:
        return WcStatus.LOC_PROT_ERR.value
    if not _supports(qp, wqe.opcode):
        return WcStatus.LOC_QP_OP_ERR.value
    return WcStatus.SUCCESS.value if _length_fits(qp, wqe) else WcStatus.LOC_LEN_ERR.value


@kernel
def _assign(nic: Nic, qp: Qp, wqe: Wqe) -> bool:
    """Check a WQE and assign its PSNs; return False if it is faulty. Completions are in order, so a
    faulty WQE fails only when it has become the oldest."""
    check(wqe.assigned == 0 and qp.next_psn == qp.tx_psn)  # all earlier requests have been sent
    # As on cards and in soft-RoCE, the keys of a response's target are checked when it arrives,
    # and those of a layout when it is used.
    is_target = wqe.opcode in (_READ, _CMP_SWAP, _FETCH_ADD, _CONFIGURE_MKEY)
    inline = (wqe.send_flags & SendFlags.INLINE.value) != 0
    fault = _local_fault(qp, wqe, is_target or inline or sges_allowed(nic, qp.pd, wqe, 0))
    if qp.injected_status != 0 and qp.injected_at == qp.sq_next:
        fault = qp.injected_status
    if fault != WcStatus.SUCCESS.value:
        if qp.sq_next == qp.sq_head:
            fail_send(nic, qp, fault)
        return False
    packets = 0
    if not is_local(wqe.opcode):
        packets = 1 if wqe.opcode in (_CMP_SWAP, _FETCH_ADD) else packets_of(wqe.length, qp.mtu)
    wqe.first_psn = qp.next_psn
    wqe.last_psn = psn_add(qp.next_psn, packets - 1)
    wqe.sent = wqe.received = wqe.done = 0
    wqe.assigned = 1
    qp.next_psn = psn_add(wqe.last_psn, 1)
    return True


@kernel
def _is_cut(qp: Qp, wqe: Wqe) -> bool:
    """Whether a request is a READ that is asked for in parts, each after the last has arrived."""
    return bool(wqe.opcode == _READ and 0 < qp.read_part * qp.mtu < wqe.length)


@kernel
def _may_transmit(qp: Qp, wqe: Wqe) -> bool:
    """Check fence, window, READ limits and PSN space. A READ larger than its window goes alone."""
    if (wqe.send_flags & SendFlags.FENCE.value) != 0 and qp.rd_outstanding > 0 and wqe.sent == 0:
        return False
    outstanding = psn_span(qp.tx_psn, qp.una_psn)
    if _is_cut(qp, wqe):
        return bool(outstanding == 0)
    if wants_response(wqe.opcode):
        if qp.rd_outstanding >= qp.max_rd_atomic:
            return False
        packets = psn_diff(wqe.last_psn, qp.tx_psn) + 1
        if outstanding + packets > _MAX_PACKETS:
            return False
        return bool(qp.read_packets == 0 or qp.read_packets + packets <= qp.read_window)
    return bool(outstanding < _MAX_PACKETS and outstanding - qp.read_packets < qp.window)


@kernel
def _change_key(nic: Nic, qp: Qp, wqe: Wqe) -> int:
    """Carry out a local request; return one of the results of an ``MkeyOp``."""
    if wqe.opcode == _BIND_MW:
        return MKEY_DONE if bind_window(nic, qp, wqe) else MKEY_REFUSED
    if wqe.opcode == _CONFIGURE_MKEY:
        begin_use(nic, qp.pd, wqe.mw_key, 0, 0, 0)
        is_no_op = wqe.mw_key in (0, CANCELLED)
        return MKEY_DONE if is_no_op else use_mkey(nic, qp, MkeyOp.CONFIGURE.value)
    if is_mkey(nic, wqe.imm):
        begin_use(nic, qp.pd, wqe.imm, 0, 0, 0)
        return use_mkey(nic, qp, MkeyOp.INVALIDATE.value)
    return MKEY_DONE if invalidate_window(nic, qp, wqe.imm) else MKEY_REFUSED


@kernel
def _run_local(nic: Nic, qp: Qp, wqe: Wqe) -> bool:
    """Change a window or an mkey; return False if that has failed or must wait."""
    if wqe.done == 0:
        result = _change_key(nic, qp, wqe)
        if result != MKEY_DONE:
            check(result != MKEY_WAITS or qp.sq_head < qp.sq_next)
            if qp.sq_next == qp.sq_head:
                binds = wqe.opcode == _BIND_MW
                status = WcStatus.MW_BIND_ERR.value if binds else WcStatus.LOC_QP_OP_ERR.value
                fail_send(nic, qp, status)
            return False
        wqe.done = 1
    qp.sq_next += 1
    complete_local(nic, qp)
    return True


@kernel
def _emit_read_request(nic: Nic, qp: Qp, wqe: Wqe) -> None:
    """Request the part of a READ that has not arrived yet."""
    check(psn_span(qp.tx_psn, wqe.first_psn) * qp.mtu == wqe.received)
    address = emit.begin_frame(nic, qp, Opcode.RC_RDMA_READ_REQUEST.value, qp.tx_psn, True)
    missing = wqe.length - wqe.received
    asked = missing
    if _is_cut(qp, wqe):
        # Parts end at fixed offsets, because a repeated request must lie within the original.
        part_bytes = qp.read_part * qp.mtu
        asked = min(missing, part_bytes - wqe.received % part_bytes)
    emit.put_reth(address + emit.BTH_BYTES, wqe.remote_addr + wqe.received, wqe.rkey, asked)
    emit.finish_frame(nic, address, emit.BTH_BYTES + emit.RETH_BYTES, 0)
    if asked == missing:
        _await_response(qp, psn_diff(wqe.last_psn, qp.tx_psn) + 1)
    else:
        qp.tx_psn = psn_add(qp.tx_psn, asked // qp.mtu)
        qp.asked_psn = qp.tx_psn


@kernel
def _emit_atomic(nic: Nic, qp: Qp, wqe: Wqe) -> None:
    """Send an atomic request (IBTA 1.7 section 9.3.4: VA, rkey, swap or add, compare)."""
    compares = wqe.opcode == _CMP_SWAP
    opcode = Opcode.RC_COMPARE_SWAP.value if compares else Opcode.RC_FETCH_ADD.value
    address = emit.begin_frame(nic, qp, opcode, qp.tx_psn, True)
    header = address + emit.BTH_BYTES
    put_be(header, wqe.remote_addr, 8)
    put_be(header + 8, wqe.rkey, 4)
    put_be(header + 12, wqe.swap if compares else wqe.compare_add, 8)
    put_be(header + 20, wqe.compare_add if compares else 0, 8)
    emit.finish_frame(nic, address, emit.BTH_BYTES + emit.ATOMIC_ETH_BYTES, 0)
    _await_response(qp, 1)


@kernel
def _await_response(qp: Qp, packets: int) -> None:
    """Advance past a request whose response takes ``packets`` packets."""
    check(0 < packets <= _MAX_PACKETS and qp.rd_outstanding < MAX_RD_ATOMIC)
    qp.read_packets += packets
    qp.tx_psn = psn_add(qp.tx_psn, packets)
    qp.asked_psn = qp.tx_psn
    qp.rd_outstanding += 1
    qp.sq_next += 1


@kernel
def _emit_atomic_write(nic: Nic, qp: Qp, wqe: Wqe) -> bool:
    """Send an ATOMIC WRITE (IBTA 1.7 annex A19); return False if its lkey is no longer valid."""
    address = emit.begin_frame(nic, qp, Opcode.RC_ATOMIC_WRITE.value, qp.tx_psn, True)
    emit.put_reth(address + emit.BTH_BYTES, wqe.remote_addr, wqe.rkey, WORD_BYTES)
    header = emit.BTH_BYTES + emit.RETH_BYTES
    if not gather(nic, qp, wqe, 0, WORD_BYTES, address + header):
        return False
    emit.finish_frame(nic, address, header, WORD_BYTES)
    _await_response(qp, 1)
    return True


@kernel
def _emit_flush(nic: Nic, qp: Qp, wqe: Wqe) -> None:
    """Send a FLUSH: FETH, then RETH (IBTA 1.7 annex A19)."""
    address = emit.begin_frame(nic, qp, Opcode.RC_FLUSH.value, qp.tx_psn, True)
    put_be(address + emit.BTH_BYTES, wqe.feth, emit.FETH_BYTES)
    header = emit.BTH_BYTES + emit.FETH_BYTES
    emit.put_reth(address + header, wqe.remote_addr, wqe.rkey, wqe.flush_length)
    emit.finish_frame(nic, address, header + emit.RETH_BYTES, 0)
    _await_response(qp, 1)


@kernel
def _data_opcode(qp: Qp, wqe: Wqe, first: bool, last: bool) -> int:
    """The opcode of one packet of a SEND or WRITE."""
    with_imm = wqe.opcode in (_SEND_IMM, _WRITE_IMM)
    if first and last:
        opcode = Opcode.RC_SEND_ONLY_WITH_IMMEDIATE.value if with_imm else Opcode.RC_SEND_ONLY.value
        if wqe.opcode == _SEND_INV:
            opcode = Opcode.RC_SEND_ONLY_WITH_INVALIDATE.value
    elif first:
        opcode = Opcode.RC_SEND_FIRST.value
    elif last:
        opcode = Opcode.RC_SEND_LAST_WITH_IMMEDIATE.value if with_imm else Opcode.RC_SEND_LAST.value
        if wqe.opcode == _SEND_INV:
            opcode = Opcode.RC_SEND_LAST_WITH_INVALIDATE.value
    else:
        opcode = Opcode.RC_SEND_MIDDLE.value
    if wqe.opcode in (_WRITE, _WRITE_IMM):
        opcode += _TO_WRITE
    if qp.kind == QpType.UC.value:
        opcode += Transport.UC.value
    return opcode


@kernel
def _emit_data(nic: Nic, qp: Qp, wqe: Wqe) -> bool:
    """Send the next packet of a SEND or WRITE; return False if its lkey is no longer valid."""
    check(psn_span(qp.tx_psn, wqe.first_psn) == wqe.sent)
    offset = wqe.sent * qp.mtu
    payload = min(qp.mtu, wqe.length - offset)
    first = wqe.sent == 0
    last = qp.tx_psn == wqe.last_psn
    check(last == (offset + payload == wqe.length))
    opcode = _data_opcode(qp, wqe, first, last)
    closes_window = psn_span(qp.tx_psn, qp.una_psn) - qp.read_packets + 1 >= qp.window
    ack_request = qp.kind == QpType.RC.value and (
        last or closes_window or qp.tx_psn % _ACK_EVERY == 0
    )
    address = emit.begin_frame(nic, qp, opcode, qp.tx_psn, ack_request)
    header = emit.BTH_BYTES
    if first and wqe.opcode in (_WRITE, _WRITE_IMM):
        emit.put_reth(address + header, wqe.remote_addr, wqe.rkey, wqe.length)
        header += emit.RETH_BYTES
    if last and wqe.opcode in (_SEND_IMM, _WRITE_IMM, _SEND_INV):
        put_be(address + header, wqe.imm, emit.IMM_BYTES)
        header += emit.IMM_BYTES
    if last and (wqe.send_flags & SendFlags.SOLICITED.value) != 0:
        emit.set_solicited(address)
    if not gather(nic, qp, wqe, offset, payload, address + header):
        return False
    emit.finish_frame(nic, address, header, payload)
    wqe.sent += 1
    qp.tx_psn = psn_add(qp.tx_psn, 1)
    if ack_request:
        qp.asked_psn = qp.tx_psn
    if last:
        qp.sq_next += 1
    return True


@kernel
def _emit_datagram(nic: Nic, qp: Qp, wqe: Wqe) -> bool:
    """Send a UD message, which is one packet; return False if its lkey is no longer valid."""
    with_imm = wqe.opcode == _SEND_IMM
    opcode = Opcode.UD_SEND_ONLY_WITH_IMMEDIATE.value if with_imm else Opcode.UD_SEND_ONLY.value
    address = emit.begin_frame(nic, qp, opcode, qp.tx_psn, False)
    emit.redirect_frame(nic, qp, address, wqe)
    header = emit.BTH_BYTES
    # A Q_Key with the high bit set selects the queue pair's own (IBTA 1.7 10.2.5).
    qkey = qp.qkey if (wqe.ud_qkey >> 31) & 1 else wqe.ud_qkey
    put_be(address + header, qkey, 4)
    put_be(address + header + 4, qp.qpn, 4)
    header += emit.DETH_BYTES
    if with_imm:
        put_be(address + header, wqe.imm, emit.IMM_BYTES)
        header += emit.IMM_BYTES
    if (wqe.send_flags & SendFlags.SOLICITED.value) != 0:
        emit.set_solicited(address)
    if not gather(nic, qp, wqe, 0, wqe.length, address + header):
        return False
    emit.finish_frame(nic, address, header, wqe.length)
    qp.tx_psn = psn_add(qp.tx_psn, 1)
    qp.sq_next += 1
    return True


@kernel
def _emit(nic: Nic, qp: Qp, wqe: Wqe) -> bool:
    """Send the next packet of a work request; return False if its memory was deregistered."""
    check(wqe.assigned != 0 and not is_local(wqe.opcode))
    check(psn_span(qp.tx_psn, wqe.first_psn) <= psn_span(wqe.last_psn, wqe.first_psn))
    if wqe.opcode == _READ:
        _emit_read_request(nic, qp, wqe)
        return True
    if wqe.opcode in (_CMP_SWAP, _FETCH_ADD):
        _emit_atomic(nic, qp, wqe)
        return True
    if wqe.opcode == _FLUSH:
        _emit_flush(nic, qp, wqe)
        return True
    if wqe.opcode == _ATOMIC_WRITE:
        sent = _emit_atomic_write(nic, qp, wqe)
    elif qp.kind == QpType.UD.value:
        sent = _emit_datagram(nic, qp, wqe)
    else:
        sent = _emit_data(nic, qp, wqe)
    if not sent:
        # The request fails once it is the oldest. The ACK timer bounds that wait, because every
        # older request has asked for an ACK or a response.
        if qp.sq_next == qp.sq_head:
            fail_send(nic, qp, WcStatus.LOC_PROT_ERR.value)
        return False
    if qp.kind != QpType.RC.value:
        qp.una_psn = qp.tx_psn  # UC and UD have no acknowledgements
        if qp.sq_next > qp.sq_head:
            complete_send(nic, qp, WcStatus.SUCCESS.value)
    return True


@kernel
def is_draining(qp: Qp) -> bool:
    """Return whether a queue pair in SQD has started work left (IBTA 1.7 section 10.3.1.5). The
    PSNs cannot tell: nothing is in flight after ``go_back`` or during an RNR wait."""
    if qp.state != QpState.SQD.value or qp.sq_head >= qp.sq_tail:
        return False
    return bool(wqe_at(qp.sq, qp.sq_head % qp.sq_size).assigned != 0)


@kernel
def _report_drained(nic: Nic, qp: Qp) -> None:
    """Report SQ_DRAINED once no started work is left (IBTA 1.7 section 10.3.1.5)."""
    if qp.state != QpState.SQD.value or qp.drain_notify == 0 or is_draining(qp):
        return
    qp.drain_notify = 0
    push_event(nic, EventType.SQ_DRAINED.value, qp.qpn)


@kernel
def _stops_before(qp: Qp, wqe: Wqe) -> bool:
    """Whether a new request with a fence waits for earlier signatures, or meets a wrong one."""
    if wqe.assigned != 0 or (wqe.send_flags & SendFlags.FENCE.value) == 0:
        return False
    if qp.has_bad_field != 0 and qp.sq_head == qp.sq_next:
        qp.state, qp.drain_notify, qp.has_bad_field = QpState.SQD.value, 1, 0
    return bool(qp.state == QpState.SQD.value or qp.sq_head < qp.sq_next)


@kernel
def transmit_requests(nic: Nic, qp: Qp, now: int, quota: int) -> int:
    """Fill the burst with up to ``quota`` request packets; return how many."""
    check(qp.sq_head <= qp.sq_next <= qp.sq_tail)
    if qp.rnr_deadline != 0:
        if now < qp.rnr_deadline:
            return 0
        qp.rnr_deadline = 0
    emitted = 0
    while emitted < quota and qp.sq_next < qp.sq_tail and emit.has_room(nic):
        wqe = wqe_at(qp.sq, qp.sq_next % qp.sq_size)
        if qp.state == QpState.SQD.value and wqe.assigned == 0:
            break
        if qp.stops_at_bad_field != 0 and _stops_before(qp, wqe):
            break
        traffic_class = wqe.ud_traffic_class if qp.kind == QpType.UD.value else qp.traffic_class
        if is_paused(nic, traffic_class) or is_early(qp, now):
            break
        if qp.sq_next >= qp.held_from and is_before(qp, now, qp.held_until):
            break
        if wqe.assigned == 0 and not _assign(nic, qp, wqe):
            break
        if is_local(wqe.opcode):
            fenced = (wqe.send_flags & SendFlags.FENCE.value) != 0 and qp.rd_outstanding > 0
            if fenced or not _run_local(nic, qp, wqe):
                break
            continue
        if not _may_transmit(qp, wqe):
            break
        fresh = qp.tx_psn == qp.high_psn
        before = nic.tx_bytes
        if not _emit(nic, qp, wqe):
            break
        spend_pace(qp, nic.tx_bytes - before, now)
        if fresh:
            qp.high_psn = qp.tx_psn
        else:
            counters_at(nic.counters, 0).retransmitted_packets += 1
        emitted += 1
    if emitted > 0 and qp.ack_deadline == 0 and qp.state != QpState.ERR.value:
        arm_ack_timer(qp, now)
    _report_drained(nic, qp)
    return emitted
