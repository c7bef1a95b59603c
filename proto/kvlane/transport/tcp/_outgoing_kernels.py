"""Cut requests and READ responses into frames, a batch at a time. There is no I/O here."""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import crc32, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_TCP_FRAME_BYTES, MAX_TCP_READS
from kvlane.transport.tcp._region_kernels import allows, is_registered, resolve
from kvlane.transport.tcp.records import (
    BATCH_PARTS,
    HEADER_BYTES,
    SUMMED_BYTES,
    Device,
    FrameKind,
    Header,
    QueuePair,
    header_at,
    part_at,
    range_at,
    send_at,
)
from kvlane.transport.verbs.enums import QpState, SendFlags, WcStatus

_HEADER_WORDS = HEADER_BYTES // 8
_SIGNALED = int(SendFlags.SIGNALED)
_FENCE = int(SendFlags.FENCE)


@kernel
def _add_part(qp: QueuePair, address: Address[bytes], length: int, key: int) -> None:
    check(qp.part_count < BATCH_PARTS)
    check(address != NULL and length > 0)  # ``note_sent`` would not pass an empty last part
    part = part_at(qp.parts, qp.part_count)
    part.address = address
    part.length = length
    words_at(qp.part_keys, BATCH_PARTS)[qp.part_count] = key
    qp.part_count += 1


@kernel
def _new_header(qp: QueuePair, kind: int) -> Header:
    check(0 <= qp.part_count < BATCH_PARTS)
    check(qp.has_begun == 0)  # a batch does not grow once the connection has seen it
    words = words_at(qp.headers + qp.part_count * HEADER_BYTES, _HEADER_WORDS)
    for index in range(_HEADER_WORDS):
        words[index] = 0
    header = header_at(qp.headers, qp.part_count)
    header.kind = kind
    header.received = qp.received
    qp.owes_ack = 0
    return header


@kernel
def _add_frame(qp: QueuePair, source: Address[bytes], nbytes: int, key: int) -> None:
    """Add the new header and its payload to the batch. TLS has its own check of payload."""
    address = qp.headers + qp.part_count * HEADER_BYTES
    header = header_at(address, 0)
    check(header.header_sum == 0)  # the header is new
    check(0 <= nbytes <= min(header.length, MAX_TCP_FRAME_BYTES))
    if nbytes > 0 and qp.tls == NULL:
        header.payload_sum = crc32(0, source, nbytes)
    header.header_sum = crc32(0, address, SUMMED_BYTES)
    _add_part(qp, address, HEADER_BYTES, 0)
    if nbytes > 0:
        _add_part(qp, source, nbytes, key)
    qp.batch_bytes += nbytes


@kernel
def _clear_batch(qp: QueuePair) -> None:
    qp.part_count = 0
    qp.next_part = 0
    qp.batch_bytes = 0
    qp.has_begun = 0
    qp.sent = qp.framed


@kernel
def fail(qp: QueuePair, status: int, peer_status: int) -> None:
    """End a queue pair's use of memory. A NAK tells the peer, unless a frame is half sent."""
    check(status != WcStatus.SUCCESS.value)
    if qp.state == QpState.ERR.value:
        return
    qp.state = QpState.ERR.value
    qp.status = status
    may_tell = peer_status != 0 and qp.has_begun == 0
    _clear_batch(qp)
    if may_tell:
        _new_header(qp, FrameKind.NAK.value).immediate = peer_status
        _add_frame(qp, NULL, 0, 0)


@kernel
def _frame_response(device: Device, qp: QueuePair) -> None:
    read = range_at(qp.reads, qp.reads_head % MAX_TCP_READS)
    check(read.length >= 0 and read.access != 0)
    key, source = resolve(device, read.key, read.address)
    if not allows(device, key, source, read.length, read.access):
        fail(qp, WcStatus.LOC_ACCESS_ERR.value, WcStatus.REM_ACCESS_ERR.value)
        return
    nbytes = min(read.length, MAX_TCP_FRAME_BYTES)
    _new_header(qp, FrameKind.READ_RESPONSE.value).length = read.length
    _add_frame(qp, source, nbytes, key)
    read.address += nbytes
    read.length -= nbytes
    if read.length == 0:
        qp.reads_head += 1


@kernel
def _may_frame_request(qp: QueuePair) -> bool:
    if qp.framed == qp.posted:
        return False
    request = send_at(qp.sends, qp.framed % qp.send_depth)
    if request.send_flags & _FENCE:
        return bool(qp.awaited_reads == 0)
    return bool(request.opcode != FrameKind.READ.value or qp.awaited_reads < MAX_TCP_READS)


@kernel
def _frame_request(device: Device, qp: QueuePair) -> None:
    request = send_at(qp.sends, qp.framed % qp.send_depth)
    check(qp.retired <= qp.framed < qp.posted)
    check(qp.framed_bytes == 0 or 0 < qp.framed_bytes < request.length)
    key, source = resolve(device, request.lkey, request.local_addr)
    if not allows(device, key, source, request.length, 0):
        fail(qp, WcStatus.LOC_PROT_ERR.value, 0)
        return
    header = _new_header(qp, request.opcode)
    header.wants_ack = request.send_flags & _SIGNALED != 0
    header.length = request.length - qp.framed_bytes
    header.address = request.remote_addr + qp.framed_bytes
    header.key = request.rkey
    header.immediate = request.imm
    is_read = request.opcode == FrameKind.READ.value
    nbytes = 0 if is_read else min(header.length, MAX_TCP_FRAME_BYTES)
    _add_frame(qp, source + qp.framed_bytes, nbytes, key)
    qp.framed_bytes += nbytes
    qp.awaited_reads += is_read
    check(qp.awaited_reads <= MAX_TCP_READS)  # the peer has room for no more
    if is_read or qp.framed_bytes == request.length:
        qp.framed += 1
        qp.framed_bytes = 0


@kernel
def form_batch(device: Device, qp: QueuePair) -> None:
    """Fill an empty batch. Requests go first, so that a host's commands overtake its blocks."""
    check(qp.part_count == 0 and qp.next_part == 0 and qp.batch_bytes == 0)
    while (
        qp.state == QpState.RTS.value
        and qp.part_count + 2 <= BATCH_PARTS
        and qp.batch_bytes < MAX_TCP_FRAME_BYTES
    ):
        if _may_frame_request(qp):
            _frame_request(device, qp)
        elif qp.reads_head < qp.reads_tail:
            _frame_response(device, qp)
        elif qp.owes_ack:
            _new_header(qp, FrameKind.ACK.value)
            _add_frame(qp, NULL, 0, 0)
        else:
            return
        qp.framed_at = device.now


@kernel
def check_batch(device: Device, qp: QueuePair) -> None:
    """Fail a queue pair if a region was closed while its bytes waited for the socket."""
    check(0 <= qp.next_part <= qp.part_count <= BATCH_PARTS)
    keys = words_at(qp.part_keys, BATCH_PARTS)
    for index in range(qp.next_part, qp.part_count):
        if keys[index] != 0 and not is_registered(device, keys[index]):
            fail(qp, WcStatus.LOC_PROT_ERR.value, 0)
            return


@kernel
def note_sent(device: Device, qp: QueuePair, nbytes: int) -> None:
    """Remove the bytes that the connection has taken from the batch."""
    device.tcp_tx_bytes += nbytes
    if qp.batch_bytes > 0:
        qp.moved_at = device.now
    while nbytes > 0:
        check(qp.next_part < qp.part_count)  # no more has left than the batch had
        part = part_at(qp.parts, qp.next_part)
        taken = min(nbytes, part.length)
        part.address += taken
        part.length -= taken
        nbytes -= taken
        qp.next_part += part.length == 0
    if qp.next_part == qp.part_count:
        _clear_batch(qp)
