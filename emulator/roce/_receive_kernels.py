"""The receive path: checks each frame's headers, then passes the frame to its queue pair."""

from __future__ import annotations

from emulator.roce import _emit_kernels as emit
from emulator.roce._completer_kernels import on_acknowledge, on_atomic_response, on_read_response
from emulator.roce._completion_kernels import end_users_of_failed_cqs, push_event
from emulator.roce._datagram_kernels import on_datagram
from emulator.roce._invariant_kernels import check_queue_pair
from emulator.roce._mark_kernels import mark
from emulator.roce._memory_kernels import tell_step
from emulator.roce._pacing_kernels import slow_down
from emulator.roce._responder_kernels import on_rc_request, on_uc_request
from emulator.roce.state import Nic, Qp, Step, counters_at, qp_at
from emulator.wire._byte_kernels import get_be
from emulator.wire._icrc_kernels import frame_icrc
from emulator.wire.aeth import SyndromeClass
from emulator.wire.frames import Frame, frame_at
from emulator.wire.opcode import Opcode, Transport
from kvlane.kernels.jit import CHECKS, check, kernel, shared_kernel
from kvlane.kernels.native.rawmem import bytes_at
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.enums import EventType, QpState, QpType

_WRITE_FIRST = int(Opcode.RC_RDMA_WRITE_FIRST)
_WRITE_ONLY = int(Opcode.RC_RDMA_WRITE_ONLY)
_WRITE_ONLY_IMM = int(Opcode.RC_RDMA_WRITE_ONLY_WITH_IMMEDIATE)
_WRITE_LAST_IMM = int(Opcode.RC_RDMA_WRITE_LAST_WITH_IMMEDIATE)
_SEND_LAST_IMM = int(Opcode.RC_SEND_LAST_WITH_IMMEDIATE)
_SEND_ONLY_IMM = int(Opcode.RC_SEND_ONLY_WITH_IMMEDIATE)
_SEND_LAST_INV = int(Opcode.RC_SEND_LAST_WITH_INVALIDATE)
_SEND_ONLY_INV = int(Opcode.RC_SEND_ONLY_WITH_INVALIDATE)
_READ_REQUEST = int(Opcode.RC_RDMA_READ_REQUEST)
_RESPONSE_FIRST = int(Opcode.RC_RDMA_READ_RESPONSE_FIRST)
_RESPONSE_MIDDLE = int(Opcode.RC_RDMA_READ_RESPONSE_MIDDLE)
_ACKNOWLEDGE = int(Opcode.RC_ACKNOWLEDGE)
_ATOMIC_ACKNOWLEDGE = int(Opcode.RC_ATOMIC_ACKNOWLEDGE)
_COMPARE_SWAP = int(Opcode.RC_COMPARE_SWAP)
_FETCH_ADD = int(Opcode.RC_FETCH_ADD)
_FLUSH = int(Opcode.RC_FLUSH)
_ATOMIC_WRITE = int(Opcode.RC_ATOMIC_WRITE)
_UD_SEND_ONLY = int(Opcode.UD_SEND_ONLY)
_UD_SEND_ONLY_IMM = int(Opcode.UD_SEND_ONLY_WITH_IMMEDIATE)
_CNP = int(Opcode.CNP)
_CNP_PAYLOAD_BYTES = 16
_OPERATION = 0x1F
_TRANSPORT = 0xE0
_UNSUPPORTED = -1
_CONGESTION_EXPERIENCED = 3


@kernel
def _rc_extension_bytes(operation: int) -> int:
    """Count an RC packet's extension header bytes; the responder refuses reserved operations."""
    if operation in (_WRITE_FIRST, _WRITE_ONLY, _READ_REQUEST, _ATOMIC_WRITE):
        return emit.RETH_BYTES
    if operation == _WRITE_ONLY_IMM:
        return emit.RETH_BYTES + emit.IMM_BYTES
    if operation in (_SEND_LAST_IMM, _SEND_ONLY_IMM, _WRITE_LAST_IMM):
        return emit.IMM_BYTES
    if operation in (_SEND_LAST_INV, _SEND_ONLY_INV):
        return emit.IETH_BYTES
    if operation in (_COMPARE_SWAP, _FETCH_ADD):
        return emit.ATOMIC_ETH_BYTES
    if operation == _FLUSH:
        return emit.FETH_BYTES + emit.RETH_BYTES
    if operation == _ATOMIC_ACKNOWLEDGE:
        return emit.AETH_BYTES + emit.ATOMIC_ACK_BYTES
    if operation != _RESPONSE_MIDDLE and _RESPONSE_FIRST <= operation <= _ACKNOWLEDGE:
        return emit.AETH_BYTES
    return 0


@kernel
def _extension_bytes(qp: Qp, opcode: int) -> int:
    """Count the extension header bytes; -1 if this QP type does not support the opcode."""
    transport = opcode & _TRANSPORT
    operation = opcode & _OPERATION
    if qp.kind == QpType.RC.value:
        return _rc_extension_bytes(operation) if transport == Transport.RC.value else _UNSUPPORTED
    if qp.kind == QpType.UC.value:
        if transport != Transport.UC.value or operation >= _READ_REQUEST:
            return _UNSUPPORTED
        return _rc_extension_bytes(operation)
    if opcode == _UD_SEND_ONLY:
        return emit.DETH_BYTES
    if opcode == _UD_SEND_ONLY_IMM:
        return emit.DETH_BYTES + emit.IMM_BYTES
    return _UNSUPPORTED


@kernel
def _icrc_matches(nic: Nic, frame: Frame, address: Address[bytes]) -> bool:
    check(frame.length >= emit.BTH_BYTES + emit.ICRC_BYTES)
    length = frame.length - emit.ICRC_BYTES
    sent = bytes_at(address + length, emit.ICRC_BYTES)
    value = 0
    for i in range(emit.ICRC_BYTES):
        value |= int(sent[i]) << (8 * i)
    return bool(value == frame_icrc(frame, address, length, nic.icrc))


@kernel
def _find_qp(nic: Nic, frame: Frame, qpn: int) -> int:
    """Mark the QP that matches the frame's QP number and addresses; return its index, or -1."""
    index = qpn & (nic.qp_capacity - 1)
    qp = qp_at(nic.qps, index)
    if qp.in_use == 0 or qp.qpn != qpn:
        return -1
    connected = qp.kind in (QpType.RC.value, QpType.UC.value)
    if connected and (frame.src_hi != qp.remote_hi or frame.src_lo != qp.remote_lo):
        return -1
    if connected and (frame.dst_hi != qp.local_hi or frame.dst_lo != qp.local_lo):
        return -1
    check(index < nic.qp_high)
    mark(nic, nic.busy_qps, qp)
    return int(index)


@kernel
def _on_connected_request(
    nic: Nic, qp: Qp, opcode: int, address: Address[bytes], length: int
) -> None:
    """Pass an RC or UC request to the responder."""
    if qp.state == QpState.RTR.value and qp.established == 0:
        qp.established = 1
        push_event(nic, EventType.COMM_EST.value, qp.qpn)
    bth = bytes_at(address, emit.BTH_BYTES)
    bits = (1 if (bth[8] & 0x80) != 0 else 0) | (2 if (bth[1] & 0x80) != 0 else 0)
    psn = get_be(address + 9, 3)
    operation = opcode & _OPERATION
    behind_bth = address + emit.BTH_BYTES
    if qp.kind == QpType.RC.value:
        on_rc_request(nic, qp, operation, psn, behind_bth, length, bits)
    else:
        on_uc_request(nic, qp, operation, psn, behind_bth, length, bits)


@kernel
def _on_response(
    nic: Nic, qp: Qp, opcode: int, address: Address[bytes], length: int, now: int
) -> None:
    check(qp.kind == QpType.RC.value and length >= 0)
    psn = get_be(address + 9, 3)
    behind_bth = address + emit.BTH_BYTES
    if opcode == _ACKNOWLEDGE:
        on_acknowledge(nic, qp, psn, get_be(behind_bth, 1), now)
    elif opcode == _ATOMIC_ACKNOWLEDGE:
        on_atomic_response(nic, qp, psn, behind_bth + emit.AETH_BYTES, now)
    else:
        header_bytes = emit.BTH_BYTES + _rc_extension_bytes(opcode)
        on_read_response(nic, qp, psn, (address, header_bytes, length), now)


@kernel
def _has_no_payload(qp: Qp, opcode: int) -> bool:
    if qp.kind != QpType.RC.value:
        return False
    return opcode in (_READ_REQUEST, _FLUSH) or _ACKNOWLEDGE <= opcode <= _FETCH_ADD


@kernel
def _is_reserved(aeth: Address[bytes]) -> bool:
    """Return whether the AETH's syndrome class is reserved (IBTA 1.7 section 9.7.5)."""
    return bool((get_be(aeth, 1) >> 5) & 3 == SyndromeClass.RESERVED.value)


@kernel
def _sends(qp: Qp) -> bool:
    """Is the queue pair in a state in which it has a requester?"""
    return qp.state in (QpState.RTS.value, QpState.SQD.value, QpState.SQE.value)


@kernel
def _dispatch(nic: Nic, qp: Qp, frame: Frame, address: Address[bytes], now: int) -> None:
    """Check lengths and state, then call the completer, the responder or the UD receiver."""
    counters = counters_at(nic.counters, 0)
    bth = bytes_at(address, emit.BTH_BYTES)
    opcode = int(bth[0])
    extension = _extension_bytes(qp, opcode)
    pad = (int(bth[1]) >> 4) & 3
    # A forged pad makes the length negative; it must not wrap (linux 7244491dab34).
    length = int(frame.length - emit.BTH_BYTES - extension - pad - emit.ICRC_BYTES)
    if (
        extension == _UNSUPPORTED
        or length < 0
        or (length > 0 and _has_no_payload(qp, opcode))
        or frame.length % 4 != 0
        or (int(bth[1]) & 15) != 0
        or (opcode == _ACKNOWLEDGE and _is_reserved(address + emit.BTH_BYTES))
    ):
        counters.rx_bad_header += 1
        return
    response = qp.kind == QpType.RC.value and _RESPONSE_FIRST <= opcode <= _ATOMIC_ACKNOWLEDGE
    if not _sends(qp) and (response or qp.state != QpState.RTR.value):
        counters.rx_wrong_state += 1
        return
    if qp.kind != QpType.RC.value and qp.kind != QpType.UC.value:
        solicited = (int(bth[1]) & 0x80) != 0
        on_datagram(nic, qp, frame, opcode, address + emit.BTH_BYTES, length, solicited)
        return
    counters.rx_accepted += 1
    if nic.ecn != 0 and (frame.tos & 3) == _CONGESTION_EXPERIENCED:
        counters.np_ecn_marked_roce_packets += 1
        qp.cnp_due = 1  # only for connections: UD has no rate to reduce
    if response:
        _on_response(nic, qp, opcode, address, length, now)
    else:
        _on_connected_request(nic, qp, opcode, address, length)


@kernel
def _on_cnp(nic: Nic, qp: Qp, frame: Frame, now: int) -> None:
    """Handle a congestion notification, which lowers the QP's rate and uses no PSN."""
    counters = counters_at(nic.counters, 0)
    if frame.length != emit.BTH_BYTES + _CNP_PAYLOAD_BYTES + emit.ICRC_BYTES:
        counters.rx_bad_header += 1
    elif not _sends(qp) and qp.state != QpState.RTR.value:
        counters.rx_wrong_state += 1
    elif slow_down(qp, now):
        counters.rp_cnp_handled += 1
    else:
        counters.rp_cnp_ignored += 1


@kernel
def _same_partition(theirs: int, ours: int) -> bool:
    """Compare P_Keys; at least one must have the full member bit (IBTA 1.7 section 10.9.3)."""
    return bool(((theirs ^ ours) & 0x7FFF) == 0 and ((theirs | ours) & 0x8000) != 0)


@kernel
def _receive_frame(nic: Nic, frame: Frame, address: Address[bytes], now: int) -> None:
    counters = counters_at(nic.counters, 0)
    if frame.length < emit.BTH_BYTES + emit.ICRC_BYTES:
        counters.rx_runt += 1
        return
    if not _icrc_matches(nic, frame, address):
        counters.rx_icrc_encapsulated += 1
        return
    index = _find_qp(nic, frame, get_be(address + 5, 3))
    if index < 0:
        counters.rx_unknown_qp += 1
        return
    qp = qp_at(nic.qps, index)
    if not _same_partition(get_be(address + 2, 2), qp.pkey):
        counters.rx_bad_pkey += 1
    elif get_be(address, 1) == _CNP:
        _on_cnp(nic, qp, frame, now)
    else:
        _dispatch(nic, qp, frame, address, now)
    if CHECKS:
        check_queue_pair(qp)


@shared_kernel
def receive_burst(
    nic: Nic, frames: Address[Frame], arena: Address[bytes], count: int, now: int
) -> None:
    """Process ``count`` frames, whose bytes are in ``arena``."""
    nic.now = now
    counters = counters_at(nic.counters, 0)
    for i in range(count):
        frame = frame_at(frames, i)
        counters.rx_frames += 1
        counters.rx_bytes += frame.length
        nic.rx_frame = arena + frame.offset
        nic.rx_frame_bytes = frame.length
        _receive_frame(nic, frame, nic.rx_frame, now)
        end_users_of_failed_cqs(nic)
    tell_step(nic, Step.TURN.value, 0, 0)
