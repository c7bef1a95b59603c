"""Move a queue pair's bytes through its socket, directly or through OpenSSL. No call blocks."""

from __future__ import annotations

import errno
import socket

import numpy as np
from numba import types

from kvlane.kernels.jit import CHECKS, check, external, kernel, shared_kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import bytes_at, copy, words_at
from kvlane.kernels.native.records import NULL, Address, Function
from kvlane.limits import TCP_BUFFER_BYTES
from kvlane.transport.tcp._buffer_kernels import borrow, give_back
from kvlane.transport.tcp._incoming_kernels import begin_frame, has_header, note_received
from kvlane.transport.tcp._outgoing_kernels import (
    check_batch,
    fail,
    form_batch,
    gather_batch,
    hold_batch,
    note_sent,
)
from kvlane.transport.tcp._region_kernels import allows, is_registered
from kvlane.transport.tcp.records import (
    BATCH_PARTS,
    HEADER_BYTES,
    Device,
    Part,
    Phase,
    QueuePair,
    part_at,
)
from kvlane.transport.verbs.enums import QpState, WcStatus

_MESSAGE_WORDS = 7
"""A ``struct msghdr``, with which the scratch begins. Three ``struct iovec`` follow."""
SCRATCH_WORDS = _MESSAGE_WORDS + 6
_PARTS_AT = 8 * _MESSAGE_WORDS
_STEPS_A_TURN = 512
_BYTES_A_TURN = 1 << 20
_LONG_FRAME_BYTES = 32 << 10
"""The length from which a system call for each frame costs less than a copy."""
_GLANCE_BYTES = 2 << 10
"""The bytes that are read ahead among long frames: enough for a short command or response."""
_RECORD_BYTES = 16 << 10
"""The payload of a full TLS record."""
_BYTES_A_KEY = 1 << 36
"""A fifth of what AES-GCM may encrypt with one key (RFC 8446 section 5.5)."""
_FLAGS = int(socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
_SHUT_WR = int(socket.SHUT_WR)
_IPPROTO_TCP, _TCP_QUICKACK = int(socket.IPPROTO_TCP), int(socket.TCP_QUICKACK)
_STALL_NS = 1_000_000
"""Linux sends a probe for a lost tail after a pause of at least twice this."""
_EAGAIN = errno.EAGAIN
_WANT_READ = 2
_WANT_WRITE = 3
_SIGN = 0x80000000

_sendmsg = external("sendmsg", types.int64(types.int32, types.int64, types.int32))
_recvmsg = external("recvmsg", types.int64(types.int32, types.int64, types.int32))
_shutdown = external("shutdown", types.int32(types.int32, types.int32))
_setsockopt = external("setsockopt", types.int64(*(types.int64,) * 5))
_errno_address = external("__errno_location", types.int64())


@kernel
def _end_connection(qp: QueuePair) -> None:
    """Stop using the socket. A close with unread bytes would reset it, and lose a NAK."""
    qp.phase = Phase.ENDED.value
    _shutdown(np.int32(qp.fd), np.int32(_SHUT_WR))


@kernel
def _acknowledge_after_stall(device: Device, qp: QueuePair, nbytes: int) -> None:
    """Have Linux acknowledge bytes that came after a pause within a frame.

    They may be the sender's probe after a loss: one segment, whose ACK Linux would delay by 40 ms.
    """
    if 0 < nbytes < qp.left_bytes and device.now - qp.moved_at > _STALL_NS:
        words_at(device.scratch, 1)[0] = 1
        _setsockopt(qp.fd, _IPPROTO_TCP, _TCP_QUICKACK, device.scratch, 4)


@kernel
def _transfer(device: Device, qp: QueuePair, parts: Address[Part], count: int, sends: bool) -> int:
    """Send or receive once; return the number of bytes."""
    check(Phase.AWAITED.value < qp.phase < Phase.ENDED.value)  # ``fd`` is the connection
    check(0 < count <= BATCH_PARTS)
    message = words_at(device.scratch, _MESSAGE_WORDS)
    for index in range(_MESSAGE_WORDS):
        message[index] = 0
    message[2] = parts
    message[3] = count
    wanted = 0
    for index in range(count):
        wanted += part_at(parts, index).length
    check(wanted > 0)  # a result of 0 means the connection's end
    error = bytes_at(Address(_errno_address()), 1)
    if sends:
        nbytes = _sendmsg(np.int32(qp.fd), device.scratch, np.int32(_FLAGS))
        qp.is_writable = nbytes == wanted
    else:
        nbytes = _recvmsg(np.int32(qp.fd), device.scratch, np.int32(_FLAGS))
        qp.is_readable = nbytes == wanted
        _acknowledge_after_stall(device, qp, nbytes)
    if nbytes == 0 or (nbytes < 0 and error[0] != _EAGAIN):
        _end_connection(qp)
    return max(nbytes, 0)


# TLS


@kernel
def _call_c(function: Address[Function], first: int, second: int, third: int) -> int:
    """Call a function that returns a C ``int``."""
    return int(((call(function, first, second, third, 0) & 0xFFFFFFFF) ^ _SIGN) - _SIGN)


@kernel
def _call_tls(
    device: Device, qp: QueuePair, function: Address[Function], address: Address[bytes], length: int
) -> int:
    """Call a function of a TLS connection; return 0 if it must wait or has failed."""
    check(qp.tls != NULL and function != NULL)
    result = _call_c(function, qp.tls, address, length)
    if result > 0:
        return result
    # The thread's error queue may have entries of other code, which would read as a failure.
    call(device.ERR_clear_error, 0, 0, 0, 0)
    if not _WANT_READ <= _call_c(device.SSL_get_error, qp.tls, result, 0) <= _WANT_WRITE:
        device.tcp_tls_errors += 1
        fail(qp, WcStatus.BAD_RESP_ERR.value, 0)
        _end_connection(qp)
    return 0


@kernel
def _move_ciphertext(device: Device, qp: QueuePair, sends: bool) -> bool:
    """Move bytes once between OpenSSL's buffer and the socket; return whether there were any."""
    part = device.scratch + _PARTS_AT
    length = _call_c(device.BIO_nread0 if sends else device.BIO_nwrite0, qp.ciphertext, part, 0)
    if length <= 0 or qp.phase == Phase.ENDED.value:
        return False
    part_at(part, 0).length = length
    nbytes = _transfer(device, qp, part, 1, sends)
    if nbytes > 0:
        _call_c(device.BIO_nread if sends else device.BIO_nwrite, qp.ciphertext, part, nbytes)
    return nbytes > 0


@kernel
def shake_hands(device: Device, qp: QueuePair) -> bool:
    """Take the next step of the TLS handshake; return whether there was one."""
    worked = qp.is_readable != 0 and _move_ciphertext(device, qp, False)
    if _call_tls(device, qp, device.SSL_do_handshake, NULL, 0) and qp.phase != Phase.ENDED.value:
        qp.phase = Phase.OPEN.value
        qp.is_readable = 1
    return _move_ciphertext(device, qp, True) or worked


@kernel
def _send_encrypted(device: Device, qp: QueuePair) -> bool:
    while qp.part_count > 0:
        part = part_at(qp.parts, qp.next_part)
        check(qp.next_part < qp.part_count and part.length > 0)
        nbytes = _call_tls(device, qp, device.SSL_write, part.address, part.length)
        if nbytes == 0:
            break
        note_sent(device, qp, nbytes)
        qp.keyed_bytes += nbytes
        if qp.keyed_bytes >= _BYTES_A_KEY:
            qp.keyed_bytes = 0
            _call_tls(device, qp, device.SSL_key_update, NULL, 0)
    worked = False
    while qp.is_writable and _move_ciphertext(device, qp, True):
        worked = True
    return worked


@kernel
def _next_place(qp: QueuePair) -> tuple[Address[bytes], int]:
    """Return the address and length of the rest of the payload, or else of the header."""
    if qp.left_bytes:
        return qp.target, qp.left_bytes
    return Address(qp.next_header + qp.filled_bytes), HEADER_BYTES - qp.filled_bytes


@kernel
def _receive_encrypted(device: Device, qp: QueuePair) -> int:
    address, length = _next_place(qp)
    nbytes = _call_tls(device, qp, device.SSL_read, address, length)
    if nbytes == 0:
        qp.is_readable = _move_ciphertext(device, qp, False)
    return nbytes


# A turn


@kernel
def _receive_plain(device: Device, qp: QueuePair) -> int:
    """Receive the rest of the payload straight into its region, and the next header.

    Further bytes go to the inbox. Return the number of the others.
    """
    if qp.inbox == NULL:
        qp.inbox = borrow(device, qp)
    ahead_bytes = TCP_BUFFER_BYTES if qp.mean_frame_bytes < _LONG_FRAME_BYTES else _GLANCE_BYTES
    parts = words_at(device.scratch + _PARTS_AT, 6)
    parts[0] = qp.target if qp.left_bytes else NULL
    parts[1] = qp.left_bytes
    parts[2] = qp.next_header + qp.filled_bytes
    parts[3] = HEADER_BYTES - qp.filled_bytes
    parts[4] = qp.inbox
    parts[5] = ahead_bytes if qp.inbox else 0
    nbytes = _transfer(device, qp, device.scratch + _PARTS_AT, 3, False)
    qp.inbox_start = 0
    qp.inbox_end = max(nbytes - (qp.left_bytes + HEADER_BYTES - qp.filled_bytes), 0)
    return nbytes - qp.inbox_end


@kernel
def _receive_buffered(qp: QueuePair) -> int:
    address, length = _next_place(qp)
    nbytes = min(length, qp.inbox_end - qp.inbox_start)
    copy(address, qp.inbox + qp.inbox_start, nbytes)
    qp.inbox_start += nbytes
    return nbytes


@kernel
def _receive_once(device: Device, qp: QueuePair) -> int:
    check(qp.left_bytes == 0 or qp.filled_bytes == 0)  # the next header follows the payload
    if CHECKS:
        check(qp.target_key == 0 or allows(device, qp.target_key, qp.target, qp.left_bytes, 0))
    if qp.inbox_start < qp.inbox_end:
        return _receive_buffered(qp)
    return _receive_encrypted(device, qp) if qp.tls else _receive_plain(device, qp)


@kernel
def _send_batch(device: Device, qp: QueuePair) -> bool:
    check_batch(device, qp)
    if not qp.has_begun:
        form_batch(device, qp)
        if hold_batch(device, qp):
            return True
        if qp.tls and qp.part_count > 1 and qp.batch_bytes <= qp.part_count * _RECORD_BYTES:
            gather_batch(device, qp)  # each part would begin a record
        qp.has_begun = qp.part_count > 0
    if qp.tls:
        return _send_encrypted(device, qp)
    if qp.part_count == 0:
        return False
    nbytes = _transfer(device, qp, qp.parts + 16 * qp.next_part, qp.part_count - qp.next_part, True)
    if nbytes > 0:
        note_sent(device, qp, nbytes)
    return nbytes > 0


@shared_kernel
def send(device: Device, qp: QueuePair) -> bool:
    """Send up to one batch; return whether there was anything to do."""
    if qp.phase != Phase.OPEN.value:
        return False
    framed = qp.framed
    worked = (qp.is_writable != 0 and _send_batch(device, qp)) or qp.framed != framed
    if qp.outbox != NULL and qp.part_count == 0:
        give_back(device, qp, qp.outbox)
        qp.outbox = NULL
    if qp.state == QpState.ERR.value:
        _end_connection(qp)
    return worked


@kernel
def receive(device: Device, qp: QueuePair) -> bool:
    """Take in one turn's bytes; return whether there was anything to do.

    Bytes stay in the inbox only behind a SEND that waits for its receive.
    """
    steps = 0
    budget_bytes = _BYTES_A_TURN
    while qp.phase == Phase.OPEN.value and qp.state == QpState.RTS.value:
        may_read = qp.is_readable != 0 and budget_bytes > 0 and steps < _STEPS_A_TURN
        if has_header(qp):
            if not begin_frame(device, qp):
                break
        elif not may_read and qp.inbox_start == qp.inbox_end:
            break
        elif qp.left_bytes > 0 and qp.target_key != 0 and not is_registered(device, qp.target_key):
            fail(qp, WcStatus.LOC_ACCESS_ERR.value, WcStatus.REM_ACCESS_ERR.value)
        else:
            nbytes = _receive_once(device, qp)
            note_received(device, qp, nbytes)
            budget_bytes -= nbytes
        steps += 1
    if qp.inbox != NULL and qp.inbox_start == qp.inbox_end:
        give_back(device, qp, qp.inbox)
        qp.inbox = NULL
    return steps > 0
