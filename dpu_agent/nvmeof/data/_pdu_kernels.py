"""NVMe/TCP's PDUs on one connection, without input or output. All need the lock of its bridge."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.nvmeof import wire
from dpu_agent.nvmeof.data import _queue_kernels as queues
from dpu_agent.nvmeof.data.records import (
    COMMAND_BYTES,
    COMMAND_COUNT,
    FAREWELL,
    GREETING,
    HEAD_AT,
    INBOX_BYTES,
    TAIL_AT,
    Bridge,
    Cause,
    Command,
    Phase,
    Queue,
    State,
    command_at,
    target_at,
)
from dpu_agent.nvmeof.limits import IN_CAPSULE_BYTES, MAX_VALUE_BYTES
from dpu_agent.nvmeof.wire import DATA_DIGEST, DIGEST_BYTES, HEADER_DIGEST, Fatal, Pdu
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import bytes_at, copy, words_at
from kvlane.kernels.native.records import NULL, Address

_LOW_HALF = 0xFFFFFFFF
_COMMON_BYTES = wire.PDU_HEADER.size
_SHORT_BYTES = _COMMON_BYTES + wire.DATA_FIELDS.size
"""The header of a data PDU, an R2T, a response or a termination."""
_IC_BYTES = _COMMON_BYTES + wire.IC_FIELDS.size
_HEADER_BYTES = np.zeros(256, np.int64)
"""The length of the header of each PDU that a host sends."""
_HEADER_BYTES[Pdu.IC_REQUEST], _HEADER_BYTES[Pdu.HOST_DATA] = _IC_BYTES, _SHORT_BYTES
_HEADER_BYTES[Pdu.COMMAND] = _COMMON_BYTES + wire.COMMAND.size
_TYPE_AT, _FLAGS_AT, _HEADER_LENGTH_AT, _OFFSET_AT, _LENGTH_AT = range(5)
_VERSION_AT, _ALIGNMENT_AT = 8, 10
_ID_AT, _TAG_AT, _DATA_LENGTH_AT = 8, 10, 16
_INVALID = int(Fatal.INVALID_HEADER_FIELD)
"""An error is a ``Fatal``, with its information in the bits above the low 16."""
_MOST_ALIGNMENT = 31
MOST_PARTS = 192


@kernel
def _digest(bridge: Bridge, address: Address[bytes], nbytes: int) -> int:
    return int(call(target_at(bridge.target, 0).crc32c, 0, address, nbytes, 0) & _LOW_HALF)


@kernel
def _dword(address: Address[bytes]) -> int:
    """Read 32 bits at any alignment."""
    value = 0
    for at in range(4):
        value |= as_int(bytes_at(address, 4)[at]) << 8 * at
    return int(value)


# Sending


@kernel
def _write_header(
    bridge: Bridge, queue: Queue, address: Address[int], kind: int, data_bytes: int
) -> int:
    """Complete a short header whose fields are written; return its length up to the data."""
    flags, offset, words = queue.digests & HEADER_DIGEST, 0, words_at(address, 4)
    end = total = _SHORT_BYTES + DIGEST_BYTES * flags
    if data_bytes:
        flags, offset = queue.digests | wire.LAST_PDU, end + -end % queue.alignment
        total = offset + data_bytes + (DIGEST_BYTES if flags & DATA_DIGEST else 0)
        for at in range(end, offset):
            bytes_at(address, offset)[at] = 0
    words[0] = kind | flags << 8 | _SHORT_BYTES << 16 | offset << 24 | total << 32
    if flags & HEADER_DIGEST:
        words[3] = _digest(bridge, Address(address), _SHORT_BYTES)
    return int(max(end, offset))


@kernel
def _frame(bridge: Bridge, queue: Queue, command: Command) -> None:
    """Write an R2T; or the header of all data, its digest and the response."""
    head, tail, nbytes = command.address + HEAD_AT, command.address + TAIL_AT, command.payload_bytes
    is_asking, words = command.state == State.ASKING.value, words_at(head, 3)
    check(queue.alignment != 0)  # commands follow the ICReq
    check(is_asking or command.state == State.ANSWERING.value)
    words[1], words[2] = queues.entry_of(command)[0] >> 16 & 0xFFFF, nbytes
    command.tail_at, command.tail_bytes = tail + 8, 0
    if is_asking:
        words[1] |= command.index << 16
        command.head_bytes = _write_header(bridge, queue, head, Pdu.READY_TO_TRANSFER.value, 0)
    elif nbytes == 0:
        queues.write_completion(queue, command, head + _COMMON_BYTES)
        command.head_bytes = _write_header(bridge, queue, head, Pdu.RESPONSE.value, 0)
    else:
        command.head_bytes = _write_header(bridge, queue, head, Pdu.DATA.value, nbytes)
        queues.write_completion(queue, command, tail + 8 + _COMMON_BYTES)
        command.tail_bytes = _write_header(bridge, queue, tail + 8, Pdu.RESPONSE.value, 0)
        if queue.digests & DATA_DIGEST:
            words_at(tail, 1)[0] = _digest(bridge, command.payload, nbytes) << 32
            command.tail_at -= DIGEST_BYTES
            command.tail_bytes += DIGEST_BYTES
    check(command.head_bytes <= TAIL_AT - HEAD_AT)
    check(command.tail_at + command.tail_bytes <= command.address + COMMAND_BYTES)


@kernel
def _data_bytes(command: Command) -> int:
    return int(command.payload_bytes if command.state == State.ANSWERING.value else 0)


@kernel
def gather(bridge: Bridge, queue: Queue, parts: NDArray[np.int64]) -> tuple[int, int]:
    """Describe the unsent bytes as ``struct iovec``; return their number and length."""
    address, count, total = queue.outgoing, 0, 0
    while address != NULL and count + 3 <= MOST_PARTS:
        command = command_at(address, 0)
        if command.head_bytes == 0:
            _frame(bridge, queue, command)
        skipped = command.moved_bytes
        for start, nbytes in (
            (address + HEAD_AT, command.head_bytes),
            (command.payload, _data_bytes(command)),
            (command.tail_at, command.tail_bytes),
        ):
            if nbytes > skipped:
                parts[2 * count], parts[2 * count + 1] = start + skipped, nbytes - skipped
                total += nbytes - skipped
                count += 1
            skipped = max(skipped - nbytes, 0)
        address = command.next
    return count, total


@kernel
def note_sent(queue: Queue, nbytes: int) -> None:
    """Note that so many of the gathered bytes have left."""
    while nbytes > 0:
        check(queue.outgoing != NULL)
        command = command_at(queue.outgoing, 0)
        left = command.head_bytes + _data_bytes(command) + command.tail_bytes - command.moved_bytes
        check(command.head_bytes > 0 and left > 0)  # it was gathered
        if nbytes < left:
            command.moved_bytes += nbytes
            return
        nbytes -= left
        queues.pop(queue.address + queues.OUTGOING)
        if command.state == State.ANSWERING.value:
            queues.hand_on(queue, command, State.ANSWERED.value)
        elif queue.phase == Phase.OPEN.value:
            command.state, command.moved_bytes = State.RECEIVING.value, 0
            queue.asked += 1
        else:
            queues.hand_on(queue, command, State.CUT_OFF.value)


@kernel
def _send_own(queue: Queue, row: Command, nbytes: int) -> None:
    check(row.index >= COMMAND_COUNT and row.state == State.FREE.value)  # each is sent once
    check(nbytes <= TAIL_AT - HEAD_AT)
    row.state, row.head_bytes = State.ANSWERING.value, nbytes
    queues.push(queue.address + queues.OUTGOING, row)


@kernel
def _terminate(queue: Queue, error: int, header_bytes: int) -> None:
    """End the connection with a C2HTermReq, which repeats the wrong header (TCP 3.5)."""
    row, total = queues.row_of(queue, FAREWELL), _SHORT_BYTES + header_bytes
    words = words_at(row.address + HEAD_AT, 3)
    words[0] = Pdu.TERMINATION.value | _SHORT_BYTES << 16 | total << 32
    words[1], words[2] = error, 0
    copy(row.address + HEAD_AT + _SHORT_BYTES, queue.header, header_bytes)
    _send_own(queue, row, total)
    kind = words_at(queue.header, 1)[0] & 0xFF
    queues.close(queue, Cause.FATAL_PDU.value, (error & 0xFFFF) << 8 | kind)


# Receiving


@kernel
def _check_common(queue: Queue, common: int) -> int:
    kind = common & 0xFF
    if _HEADER_BYTES[kind] == 0:
        return _INVALID | _TYPE_AT << 16
    if (kind == Pdu.IC_REQUEST.value) == (queue.alignment != 0):
        return Fatal.SEQUENCE_ERROR.value
    if common >> 16 & 0xFF != _HEADER_BYTES[kind]:
        return _INVALID | _HEADER_LENGTH_AT << 16
    if (common >> 8 ^ queue.digests) & HEADER_DIGEST:
        return _INVALID | _FLAGS_AT << 16
    return 0


@kernel
def _stated_bytes(common: int, header_end: int) -> int:
    """Return the length of a PDU's data."""
    offset, total = common >> 24 & 0xFF, common >> 32 & _LOW_HALF
    digest_bytes = DIGEST_BYTES if common >> 8 & DATA_DIGEST else 0
    return 0 if total == header_end else total - offset - digest_bytes


@kernel
def _check_lengths(queue: Queue, common: int, header_end: int) -> int:
    offset, total = common >> 24 & 0xFF, common >> 32 & _LOW_HALF
    if total == header_end:
        return 0
    if common & 0xFF == Pdu.IC_REQUEST.value or total < header_end:
        return _INVALID | _LENGTH_AT << 16
    if (common >> 8 ^ queue.digests) & DATA_DIGEST:
        return _INVALID | _FLAGS_AT << 16
    if offset < header_end or offset % 4:
        return _INVALID | _OFFSET_AT << 16
    return 0 if _stated_bytes(common, header_end) > 0 else _INVALID | _LENGTH_AT << 16


@kernel
def _check_fields(queue: Queue, kind: int, nbytes: int) -> int:
    fields, stated = words_at(queue.header, 3)[1], words_at(queue.header, 3)[2] & _LOW_HALF
    if kind == Pdu.IC_REQUEST.value:
        if fields & 0xFFFF:
            return Fatal.UNSUPPORTED_PARAMETER.value | _VERSION_AT << 16
        return 0 if fields >> 16 & 0xFF <= _MOST_ALIGNMENT else _INVALID | _ALIGNMENT_AT << 16
    if kind == Pdu.COMMAND.value:
        if nbytes > IN_CAPSULE_BYTES:
            return Fatal.DATA_LIMIT_EXCEEDED.value
        return Fatal.SEQUENCE_ERROR.value if queues.is_full(queue) else 0
    tag, offset = fields >> 16 & 0xFFFF, fields >> 32 & _LOW_HALF
    if tag >= COMMAND_COUNT or queues.row_of(queue, tag).state != State.RECEIVING.value:
        return _INVALID | _TAG_AT << 16
    command = queues.row_of(queue, tag)
    if (fields ^ queues.entry_of(command)[0] >> 16) & 0xFFFF:
        return _INVALID | _ID_AT << 16
    if stated != nbytes or nbytes == 0:
        return _INVALID | _DATA_LENGTH_AT << 16
    is_in_range = offset == command.moved_bytes and offset + nbytes <= command.payload_bytes
    return 0 if is_in_range else Fatal.DATA_OUT_OF_RANGE.value


@kernel
def _initialise(queue: Queue) -> None:
    """Answer an ICReq with the digests that it asks for (TCP 3.6.2.2)."""
    fields, row = words_at(queue.header, 2)[1], queues.row_of(queue, GREETING)
    queue.digests = fields >> 24 & (HEADER_DIGEST | DATA_DIGEST)
    queue.alignment = 4 * (1 + (fields >> 16 & 0xFF))
    words = words_at(row.address + HEAD_AT, 2)
    words[0] = Pdu.IC_RESPONSE.value | _IC_BYTES << 16 | _IC_BYTES << 32
    words[1] = queue.digests << 24 | MAX_VALUE_BYTES << 32
    _send_own(queue, row, _IC_BYTES)


@kernel
def _take_checked(
    bridge: Bridge, queue: Queue, pdu: Address[bytes], arrived: int, nbytes: int
) -> int:
    """Take a PDU with a sound header; of a data PDU, only the part before its data."""
    common = words_at(queue.header, 1)[0]
    kind, offset, total = common & 0xFF, common >> 24 & 0xFF, common >> 32 & _LOW_HALF
    if arrived < (offset if kind == Pdu.HOST_DATA.value else total):
        return 0
    if kind == Pdu.HOST_DATA.value:
        command = queues.row_of(queue, words_at(queue.header, 2)[1] >> 16 & 0xFFFF)
        queue.receiving, queue.piece_at = command.address, command.moved_bytes
        queue.piece_end = command.moved_bytes + nbytes
        check(command.state == State.RECEIVING.value and queue.piece_end <= command.payload_bytes)
        return int(offset)
    if kind == Pdu.IC_REQUEST.value:
        _initialise(queue)
        return int(total)
    command = queues.arrive(queue, pdu + _COMMON_BYTES)
    check(0 <= nbytes <= IN_CAPSULE_BYTES and (nbytes == 0 or offset + nbytes <= total))
    command.inline_bytes = nbytes
    copy(command.inline, pdu + offset, nbytes)
    if nbytes and queue.digests & DATA_DIGEST:
        command.is_damaged = _dword(pdu + offset + nbytes) != _digest(bridge, pdu + offset, nbytes)
    return int(total)


@kernel
def _take_pdu(bridge: Bridge, queue: Queue, pdu: Address[bytes], arrived: int) -> int:
    """Check the next PDU as far as it has arrived; return the bytes that are used up."""
    if arrived < _COMMON_BYTES:
        return 0
    copy(queue.header, pdu, _COMMON_BYTES)
    common = words_at(queue.header, 1)[0]
    if common & 0xFF == Pdu.HOST_TERMINATION.value:
        queues.close(queue, Cause.TERMINATED.value, 0)
        return 0
    error, length = _check_common(queue, common), common >> 16 & 0xFF
    if error:
        _terminate(queue, error, _COMMON_BYTES)
        return 0
    end = length + (DIGEST_BYTES if queue.digests & HEADER_DIGEST else 0)
    if arrived < end:
        return 0
    copy(queue.header, pdu, length)
    if end > length and _dword(pdu + length) != _digest(bridge, pdu, length):
        error = Fatal.HEADER_DIGEST_ERROR.value | _dword(pdu + length) << 16
    if error == 0:
        error = _check_lengths(queue, common, end)
    if error == 0:
        error = _check_fields(queue, common & 0xFF, _stated_bytes(common, end))
    if error:
        _terminate(queue, error, length)
        return 0
    return _take_checked(bridge, queue, pdu, arrived, _stated_bytes(common, end))


@kernel
def _take_data(bridge: Bridge, queue: Queue, start: Address[bytes], arrived: int) -> int:
    """Go on with a data PDU; return the bytes that are used up."""
    command = command_at(queue.receiving, 0)
    check(command.state == State.RECEIVING.value and queue.asked > 0)
    check(queue.piece_at <= command.moved_bytes <= queue.piece_end <= command.payload_bytes)
    used = min(arrived, queue.piece_end - command.moved_bytes)
    copy(command.payload + command.moved_bytes, start, used)
    command.moved_bytes += used
    digest_bytes = DIGEST_BYTES if queue.digests & DATA_DIGEST else 0
    if command.moved_bytes < queue.piece_end or arrived - used < digest_bytes:
        return int(used)
    if digest_bytes:
        piece, nbytes = command.payload + queue.piece_at, queue.piece_end - queue.piece_at
        command.is_damaged |= _dword(start + used) != _digest(bridge, piece, nbytes)
    queue.receiving = NULL
    if command.moved_bytes == command.payload_bytes:
        queue.asked -= 1
        queues.hand_on(queue, command, State.FETCHED.value)
    return int(used + digest_bytes)


@kernel
def parse(bridge: Bridge, queue: Queue) -> None:
    """Take in the inbox, and keep only the start of an incomplete PDU."""
    check(0 <= queue.filled <= INBOX_BYTES)
    at, end, used = queue.inbox, queue.inbox + queue.filled, 1
    while used > 0:
        if queue.receiving:
            used = _take_data(bridge, queue, at, end - at)
        else:
            used = _take_pdu(bridge, queue, at, end - at)
        at += used
        check(used >= 0 and at <= end)
    if queue.phase == Phase.OPEN.value:
        copy(queue.inbox, at, end - at)
        queue.filled = end - at
