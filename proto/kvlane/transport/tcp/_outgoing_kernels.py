"""Cut requests and READ responses into frames, a batch at a time. There is no I/O here."""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import copy, crc32, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_TCP_FRAME_BYTES, MAX_TCP_READS, TCP_BUFFER_BYTES
from kvlane.transport.tcp._buffer_kernels import borrow
from kvlane.transport.tcp._push_kernels import plan_push, read_pushed, take_range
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
from kvlane.transport.verbs.enums import AccessFlags, QpState, SendFlags, WcStatus
from kvlane.transport.verbs.records import SendWr

_HEADER_WORDS = HEADER_BYTES // 8
_SIGNALED = int(SendFlags.SIGNALED)
_FENCE = int(SendFlags.FENCE)
_LOCAL_WRITE = int(AccessFlags.LOCAL_WRITE)
_REMOTE_READ = int(AccessFlags.REMOTE_READ)
_BATCH_BYTES = 1 << 20
"""The payload at which a batch is full. Under TLS it is one frame's, as OpenSSL buffers no more."""
_HELD_BYTES = 64 << 10
"""A copy of so many bytes costs less than the system call that it saves."""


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
def complete_acked(device: Device, qp: QueuePair) -> None:
    """Complete the acknowledged requests up to the first READ that needs its response."""
    check(qp.done <= qp.acked <= qp.framed)
    while qp.done < qp.acked:
        request = send_at(qp.sends, qp.done % qp.send_depth)
        if request.opcode == FrameKind.READ.value and request.imm == 0:
            return
        qp.done += 1
        qp.moved_at = device.now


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
def _frame_push(device: Device, qp: QueuePair) -> None:
    """Frame the next blocks of a STORE. The agent refuses those that it may not read."""
    remote_key, address, length = take_range(qp)
    key, source = resolve(device, remote_key, address)
    if 0 < length <= MAX_TCP_FRAME_BYTES and allows(device, key, source, length, _REMOTE_READ):
        header = _new_header(qp, FrameKind.PUSH.value)
        header.length = length
        header.address = address
        header.key = remote_key
        _add_frame(qp, source, length, key)


@kernel
def _end_framing(device: Device, qp: QueuePair) -> None:
    qp.framed += 1
    qp.framed_bytes = 0
    qp.has_planned = 0
    if qp.completes_when_sent:
        qp.acked = qp.framed
        complete_acked(device, qp)


@kernel
def _frame_message(
    device: Device, qp: QueuePair, request: SendWr, source: Address[bytes], key: int
) -> None:
    header = _new_header(qp, request.opcode)
    needs_no_ack = qp.completes_when_sent or qp.has_planned  # a command's response acknowledges it
    header.wants_ack = request.send_flags & _SIGNALED != 0 and not needs_no_ack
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
        _end_framing(device, qp)


@kernel
def _frame_request(device: Device, qp: QueuePair) -> None:
    request = send_at(qp.sends, qp.framed % qp.send_depth)
    check(qp.retired <= qp.framed < qp.posted)
    check(qp.framed_bytes == 0 or 0 < qp.framed_bytes < request.length)
    key, source = resolve(device, request.lkey, request.local_addr)
    is_read = request.opcode == FrameKind.READ.value
    if not allows(device, key, source, request.length, _LOCAL_WRITE if is_read else 0):
        fail(qp, WcStatus.LOC_PROT_ERR.value, 0)
        return
    if is_read:  # from here on, ``imm`` tells whether a push has served it
        request.imm = int(read_pushed(qp, request))
    elif qp.pushes and request.opcode == FrameKind.SEND.value and not qp.has_planned:
        plan_push(qp, source, request.length)
        qp.has_planned = 1
        qp.commands += 1
    if is_read and request.imm:
        _end_framing(device, qp)
    elif qp.left_descriptors > 0:
        _frame_push(device, qp)
    else:
        _frame_message(device, qp, request, source, key)


@kernel
def form_batch(device: Device, qp: QueuePair) -> None:
    """Fill the batch. Requests go first, so that a host's commands overtake its blocks."""
    check(qp.has_begun == 0 and qp.next_part == 0)
    while (
        qp.state == QpState.RTS.value
        and qp.part_count + 2 <= BATCH_PARTS
        and qp.batch_bytes < (MAX_TCP_FRAME_BYTES if qp.tls else _BATCH_BYTES)
    ):
        if _may_frame_request(qp):
            _frame_request(device, qp)
        elif qp.reads_head < qp.reads_tail:
            _frame_response(device, qp)
        elif qp.owes_ack:
            _new_header(qp, FrameKind.ACK.value)
            _add_frame(qp, NULL, 0, 0)
        else:
            break
        qp.framed_at = device.now
    if qp.part_count == 0:  # a READ that a push has served has no frame
        qp.sent = qp.framed


@kernel
def gather_batch(device: Device, qp: QueuePair) -> bool:
    """Copy the batch into one part; return False if there is no room."""
    check(qp.has_begun == 0 and qp.next_part == 0)
    nbytes = 0
    for index in range(qp.part_count):
        nbytes += part_at(qp.parts, index).length
    if nbytes <= TCP_BUFFER_BYTES and qp.outbox == NULL:
        qp.outbox = borrow(device, qp)
    if nbytes > TCP_BUFFER_BYTES or qp.outbox == NULL:
        return False
    place = qp.outbox
    for index in range(qp.part_count):
        part = part_at(qp.parts, index)
        if part.address != place:  # the first part may be an earlier copy
            copy(place, part.address, part.length)
        place += part.length
    qp.part_count = 0
    _add_part(qp, qp.outbox, nbytes, 0)
    return True


@kernel
def hold_batch(device: Device, qp: QueuePair) -> bool:
    """Return whether the batch waits. Short WRITEs complete as a copy, and wait for one turn, in
    which the agent posts their response."""
    was_held = qp.is_held != 0
    qp.is_held = 0
    if qp.sent == qp.framed:
        return was_held and qp.state == QpState.RTS.value
    last = send_at(qp.sends, (qp.framed - 1) % qp.send_depth)
    is_short = qp.framed == qp.posted and qp.batch_bytes <= _HELD_BYTES
    awaits_response = qp.completes_when_sent and last.opcode == FrameKind.WRITE.value
    if is_short and awaits_response and gather_batch(device, qp):
        qp.sent = qp.framed
        qp.is_held = 1
    return bool(qp.is_held)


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
