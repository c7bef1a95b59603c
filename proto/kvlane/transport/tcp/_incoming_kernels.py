"""The parser of frames: it checks each header, and names the place of its payload. No I/O."""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native._crc_shift_kernels import appended
from kvlane.kernels.native.rawmem import copy, crc32
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_TCP_FRAME_BYTES, MAX_TCP_READS
from kvlane.transport.tcp._outgoing_kernels import complete_acked, fail
from kvlane.transport.tcp._push_kernels import bind_push, place_piece
from kvlane.transport.tcp._region_kernels import allows, resolve
from kvlane.transport.tcp.records import (
    HEADER_BYTES,
    MAX_MESSAGE_BYTES,
    SUMMED_BYTES,
    Device,
    FrameKind,
    Header,
    QueuePair,
    completion_at,
    header_at,
    range_at,
    receive_at,
    send_at,
    sums_at,
)
from kvlane.transport.verbs.enums import AccessFlags, QpState, WcFlags, WcOpcode, WcStatus

_LOCAL_WRITE = int(AccessFlags.LOCAL_WRITE)
_REMOTE_WRITE = int(AccessFlags.REMOTE_WRITE)
_REMOTE_READ = int(AccessFlags.REMOTE_READ)
_WITH_IMM = int(WcFlags.WITH_IMM)


@kernel
def has_header(qp: QueuePair) -> bool:
    """Whether the next frame's header is complete, and the last frame has ended."""
    return bool(qp.left_bytes == 0 and qp.filled_bytes == HEADER_BYTES)


@kernel
def _takes_receive(kind: int) -> bool:
    return bool(FrameKind.WRITE_WITH_IMM.value <= kind <= FrameKind.SEND_WITH_IMM.value)


@kernel
def _refuse_frame(device: Device, qp: QueuePair) -> None:
    device.tcp_frame_errors += 1
    fail(qp, WcStatus.BAD_RESP_ERR.value, WcStatus.REM_INV_REQ_ERR.value)


@kernel
def _refuse_sum(device: Device, qp: QueuePair) -> None:
    device.tcp_checksum_errors += 1
    fail(qp, WcStatus.BAD_RESP_ERR.value, WcStatus.BAD_RESP_ERR.value)


@kernel
def _begin_access(device: Device, qp: QueuePair, header: Header) -> None:
    is_read = header.kind == FrameKind.READ.value
    access = _REMOTE_READ if is_read else _REMOTE_WRITE
    key, address = resolve(device, header.key, header.address)
    if not allows(device, key, address, header.length, access):
        device.tcp_remote_access_errors += 1
        fail(qp, WcStatus.LOC_ACCESS_ERR.value, WcStatus.REM_ACCESS_ERR.value)
    elif not is_read:
        qp.target = address
        qp.target_key = key
    elif qp.reads_tail - qp.reads_head == MAX_TCP_READS:
        _refuse_frame(device, qp)
    else:
        check(0 <= qp.reads_tail - qp.reads_head < MAX_TCP_READS)
        read = range_at(qp.reads, qp.reads_tail % MAX_TCP_READS)
        read.address = Address(header.address)
        read.length = header.length
        read.key = header.key
        read.access = access
        qp.reads_tail += 1
        qp.left_bytes = 0


@kernel
def _begin_send(device: Device, qp: QueuePair, header: Header) -> None:
    check(qp.receives_retired <= qp.receives_done < qp.receives_posted)
    receive = receive_at(qp.receives, qp.receives_done % qp.receive_depth)
    if header.length > receive.length - qp.message_bytes:
        fail(qp, WcStatus.LOC_LEN_ERR.value, WcStatus.REM_INV_REQ_ERR.value)
    elif not allows(device, receive.lkey, receive.local_addr, receive.length, _LOCAL_WRITE):
        fail(qp, WcStatus.LOC_PROT_ERR.value, WcStatus.REM_OP_ERR.value)
    qp.target = receive.local_addr + qp.message_bytes
    qp.target_key = receive.lkey


@kernel
def _begin_response(device: Device, qp: QueuePair, header: Header) -> None:
    read = send_at(qp.sends, qp.done % qp.send_depth)
    if qp.done == qp.acked or header.length != read.length - qp.read_bytes:
        _refuse_frame(device, qp)
    elif not allows(device, read.lkey, read.local_addr, read.length, _LOCAL_WRITE):
        fail(qp, WcStatus.LOC_PROT_ERR.value, 0)
    qp.target = read.local_addr + qp.read_bytes
    qp.target_key = read.lkey
    qp.is_summed |= read.sum_addr != NULL


@kernel
def _end_response(device: Device, qp: QueuePair, nbytes: int) -> None:
    read = send_at(qp.sends, qp.done % qp.send_depth)
    check(qp.done < qp.acked and read.opcode == FrameKind.READ.value)
    check(qp.awaited_reads > 0 and qp.read_bytes + nbytes <= read.length)
    if read.sum_addr != NULL:
        sums = sums_at(read.sum_addr, 1)
        sums[0] = appended(int(sums[0]), qp.payload_sum, nbytes)
    qp.read_bytes += nbytes
    if qp.read_bytes == read.length:
        qp.read_bytes = 0
        qp.awaited_reads -= 1
        qp.done += 1
        complete_acked(device, qp)


@kernel
def _end_request(qp: QueuePair, header: Header) -> None:
    if _takes_receive(header.kind):
        check(qp.receives_retired <= qp.receives_done < qp.receives_posted)
        arrival = completion_at(qp.arrivals, qp.receives_done % qp.receive_depth)
        is_write = header.kind == FrameKind.WRITE_WITH_IMM.value
        has_immediate = header.kind != FrameKind.SEND.value
        arrival.opcode = WcOpcode.RECV_RDMA_WITH_IMM.value if is_write else WcOpcode.RECV.value
        arrival.byte_len = qp.message_bytes
        arrival.wc_flags = _WITH_IMM if has_immediate else 0
        arrival.imm = header.immediate if has_immediate else 0
        bind_push(qp, receive_at(qp.receives, qp.receives_done % qp.receive_depth).local_addr)
        qp.receives_done += 1
    qp.message_bytes = 0
    qp.received += 1
    qp.owes_ack |= header.wants_ack != 0


@kernel
def _end_frame(device: Device, qp: QueuePair) -> None:
    check(qp.state == QpState.RTS.value and qp.left_bytes == 0)
    header = header_at(qp.header, 0)
    nbytes = min(header.length, MAX_TCP_FRAME_BYTES)
    if qp.tls == NULL and qp.payload_sum != header.payload_sum:
        _refuse_sum(device, qp)
    elif header.kind == FrameKind.READ_RESPONSE.value:
        _end_response(device, qp, nbytes)
    elif header.kind <= FrameKind.READ.value:
        qp.message_bytes += nbytes
        qp.message_kind = header.kind
        if header.kind == FrameKind.READ.value or nbytes == header.length:
            _end_request(qp, header)


@kernel
def _is_well_formed(qp: QueuePair, header: Header) -> bool:
    if not (0 if qp.completes_when_sent else qp.acked) <= header.received <= qp.framed:
        return False
    if header.kind == FrameKind.NAK.value:
        return bool(0 < header.immediate <= WcStatus.REM_OP_ERR.value)
    if header.kind == FrameKind.ACK.value:
        return bool(header.length == 0)
    if not 0 <= header.length <= MAX_MESSAGE_BYTES:
        return False
    if header.kind == FrameKind.READ_RESPONSE.value:
        return True
    if qp.message_bytes > 0:
        return bool(header.kind == qp.message_kind)
    if header.kind == FrameKind.PUSH.value:
        return bool(qp.completes_when_sent and header.length <= MAX_TCP_FRAME_BYTES)
    return bool(0 <= header.kind <= FrameKind.READ.value)


@kernel
def begin_frame(device: Device, qp: QueuePair) -> bool:
    """Act on a complete header. Return False if its message must wait for a receive."""
    check(qp.left_bytes == 0 and qp.filled_bytes == HEADER_BYTES)
    header = header_at(qp.next_header, 0)
    if crc32(0, qp.next_header, SUMMED_BYTES) != header.header_sum:
        _refuse_sum(device, qp)
        return True
    if not _is_well_formed(qp, header):
        _refuse_frame(device, qp)
        return True
    qp.acked = max(qp.acked, header.received)
    complete_acked(device, qp)
    if _takes_receive(header.kind) and qp.receives_done == qp.receives_posted:
        return False
    copy(qp.header, qp.next_header, HEADER_BYTES)
    qp.filled_bytes = 0
    qp.left_bytes = min(header.length, MAX_TCP_FRAME_BYTES)
    qp.payload_sum = 0
    qp.is_summed = qp.tls == NULL
    if header.kind == FrameKind.NAK.value:
        fail(qp, header.immediate, 0)
    elif header.kind == FrameKind.READ_RESPONSE.value:
        _begin_response(device, qp, header)
    elif FrameKind.SEND.value <= header.kind <= FrameKind.SEND_WITH_IMM.value:
        _begin_send(device, qp, header)
    elif header.kind == FrameKind.PUSH.value:
        qp.target = place_piece(device, qp, header)
        qp.target_key = 0
    elif header.kind != FrameKind.ACK.value:
        _begin_access(device, qp, header)
    if header.kind != FrameKind.SEND.value and header.kind != FrameKind.ACK.value:
        qp.mean_frame_bytes = (3 * qp.mean_frame_bytes + qp.left_bytes) // 4
    if qp.state == QpState.RTS.value and qp.left_bytes == 0:
        _end_frame(device, qp)
    return True


@kernel
def note_received(device: Device, qp: QueuePair, nbytes: int) -> None:
    """Take bytes that have come to ``target``, and after the payload's end to ``next_header``."""
    check(0 <= nbytes <= qp.left_bytes + HEADER_BYTES - qp.filled_bytes)
    device.tcp_rx_bytes += nbytes
    payload_bytes = min(nbytes, qp.left_bytes)
    qp.filled_bytes += nbytes - payload_bytes
    if payload_bytes == 0:
        return
    if qp.is_summed:
        qp.payload_sum = crc32(qp.payload_sum, qp.target, payload_bytes)
    qp.moved_at = device.now
    qp.target += payload_bytes
    qp.left_bytes -= payload_bytes
    if qp.left_bytes == 0:
        _end_frame(device, qp)
