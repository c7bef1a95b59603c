"""Post work requests to a session's queue pair, as far as its send queue has room.

A NIC frees send queue entries only when a signaled request completes. Every posted chunk therefore
ends in a signaled request, and the ring ``posted`` describes the chunk until then.

A ``wr_id`` holds the kind (bits 60-62), the low 32 bits of the session id (28-59, the serial), the
connection's index (12-27), and the receive buffer or command row (0-11). A new session may reuse
an index while completions of the old one are still queued; the serial tells them apart.
"""

from __future__ import annotations

from enum import IntEnum

from dpu_agent.cache._slot_kernels import SlotState, pins_of, state_of
from dpu_agent.data import _capsule_kernels as capsules
from dpu_agent.data import state
from dpu_agent.data._counting_kernels import note_answer
from dpu_agent.data._transfer_kernels import block_in
from dpu_agent.data.command_states import IS_MOVING, CommandState
from dpu_agent.data.remote._want_kernels import NO_ROW, take_due
from dpu_agent.data.remote.wants import WANT_BYTES, route_at, want_at
from dpu_agent.data.state import CHUNK_REQUESTS, Serving, Trouble, command_at, server_at
from kvlane.capsule import HEADER_BYTES, Opcode
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import CREDIT_SLACK, MAX_CAPSULE_BYTES, MAX_QUEUE_DEPTH, MAX_SESSIONS
from kvlane.transport.verbs import _call_kernels as verbs
from kvlane.transport.verbs.calls import PostResult
from kvlane.transport.verbs.enums import SendFlags, WrOpcode
from kvlane.transport.verbs.records import RecvWr, SendWr

_send_wr_at = accessor(SendWr)
_recv_wr_at = accessor(RecvWr)
_FIRST_CHECKSUM_AT = HEADER_BYTES + capsules.offsets(capsules.RESULT, "checksum")[0]
_SIGNALED = int(SendFlags.SIGNALED)
_POSTED = int(PostResult.POSTED)
_KIND_SHIFT = 60
_SERIAL_SHIFT = 28
_CONNECTION_SHIFT = 12
SERIAL_MASK = (1 << 32) - 1
_CONNECTION_MASK = (1 << (_SERIAL_SHIFT - _CONNECTION_SHIFT)) - 1
_ROW_MASK = (1 << _CONNECTION_SHIFT) - 1

assert MAX_QUEUE_DEPTH + CREDIT_SLACK <= _ROW_MASK
assert MAX_SESSIONS <= _CONNECTION_MASK


class WorkKind(IntEnum):
    """The purpose of a work request."""

    RECEIVE = 1  # a buffer for a command capsule
    RESPONSE = 2  # the SEND of a response
    TRANSFER = 3  # a READ or WRITE
    OFFLOAD = 4  # a READ or WRITE of the offload server; the row is its workspace
    WANT = 5  # the SEND of a want
    TASK = 6  # a READ or WRITE of a cipher task; the row is the task


@kernel
def pack_work_id(kind: int, serial: int, connection: int, row: int) -> int:
    """Build a ``wr_id``."""
    check(0 <= connection <= _CONNECTION_MASK and 0 <= row <= _ROW_MASK)
    session = (serial & SERIAL_MASK) << _SERIAL_SHIFT | connection << _CONNECTION_SHIFT
    return kind << _KIND_SHIFT | session | row


def offload_work_id(serial: int, connection: int) -> int:
    """Build the ``wr_id`` of workspace 0, in Python."""
    return (
        WorkKind.OFFLOAD << _KIND_SHIFT | serial << _SERIAL_SHIFT | connection << _CONNECTION_SHIFT
    )


@kernel
def unpack_work_id(work_id: int) -> tuple[int, int, int, int]:
    """Return the kind, serial, connection and row of a ``wr_id``."""
    return (
        work_id >> _KIND_SHIFT,
        (work_id >> _SERIAL_SHIFT) & SERIAL_MASK,
        (work_id >> _CONNECTION_SHIFT) & _CONNECTION_MASK,
        work_id & _ROW_MASK,
    )


@kernel
def _joins_blocks(serving: Serving, command: state.Command) -> bool:
    """Return whether neighbouring blocks are to share a request. That costs a STORE a second pass
    for its checksums, which does not pay for the scattered slots of a full store."""
    if serving.calls.sums_reads == 0:
        return True
    first = command.next_key
    length = as_int(capsules.descriptor_of(command, first).length)
    if length >= serving.calls.sums_reads or first + 1 == command.key_count:
        return False
    server, slots = server_at(serving.server, 0), capsules.slots_of(command)
    fits_queue = command.key_count <= state.SEND_QUEUE_DEPTH
    if command.opcode != Opcode.STORE.value or not fits_queue or slots[first + 1] < 0:
        return True
    address = block_in(server, serving.store, slots[first])[0]
    return bool(block_in(server, serving.store, slots[first + 1])[0] - address == length)


@kernel
def enqueue(serving: Serving, connection: state.Connection, command: state.Command) -> None:
    """Queue a command whose READs or WRITEs are ready to be posted."""
    ring = words_at(connection.outgoing, connection.row_count)
    check(0 <= connection.outgoing_tail - connection.outgoing_head < connection.row_count)
    check(command.next_key < command.key_count and command.next_offset == 0)
    command.joins_blocks = _joins_blocks(serving, command)
    ring[connection.outgoing_tail % connection.row_count] = command.row
    connection.outgoing_tail += 1


@kernel
def enqueue_response(connection: state.Connection, command: state.Command) -> None:
    """Queue a response. It overtakes other commands' payload that is not posted yet."""
    ring = words_at(connection.answered, connection.row_count)
    check(0 <= connection.answered_tail - connection.answered_head < connection.row_count)
    check(command.state == CommandState.RESPONDING.value)
    ring[connection.answered_tail % connection.row_count] = command.row
    connection.answered_tail += 1


@kernel
def has_queued_work(connection: state.Connection) -> bool:
    """Return whether a transfer, a response or a want waits to be posted."""
    transfers = connection.outgoing_tail - connection.outgoing_head
    responses = connection.answered_tail - connection.answered_head
    return bool(transfers or responses or connection.has_due_wants)


@kernel
def _first_outgoing(connection: state.Connection) -> state.Command:
    ring = words_at(connection.outgoing, connection.row_count)
    check(connection.outgoing_head < connection.outgoing_tail)
    return command_at(connection.commands, ring[connection.outgoing_head % connection.row_count])


@kernel
def post_receives(serving: Serving, index: int, connection: state.Connection) -> None:
    """Post the returned receive buffers again."""
    count = connection.returned_count
    if count == 0:
        return
    server = server_at(serving.server, 0)
    check(0 < count <= connection.row_count and index == connection.index)
    returned = words_at(connection.returned, count)
    for i in range(count):
        buffer = int(returned[i])
        check(0 <= buffer < connection.row_count)
        request = _recv_wr_at(server.receives, i)
        request.wr_id = pack_work_id(WorkKind.RECEIVE.value, connection.serial, index, buffer)
        request.local_addr = connection.capsules + buffer * MAX_CAPSULE_BYTES
        request.length = MAX_CAPSULE_BYTES
        request.lkey = connection.receive_lkey
        words_at(connection.posted_as, connection.row_count)[buffer] = connection.receives_posted
        connection.receives_posted += 1
    connection.returned_count = 0
    if verbs.post_recv(serving.calls, connection.qp, server.receives, count) != _POSTED:
        connection.trouble = Trouble.REFUSED.value


@kernel
def note_posted(
    connection: state.Connection, requests: int, payload: int, row: int
) -> state.Posted:
    check(0 < requests <= connection.room and payload >= 0)
    check(0 <= connection.posted_tail - connection.posted_head < state.SEND_QUEUE_DEPTH)
    entry = state.posted_at(connection.posted, connection.posted_tail % state.SEND_QUEUE_DEPTH)
    entry.requests, entry.payload, entry.row = requests, payload, row
    connection.posted_bytes += payload
    connection.posted_tail += 1
    connection.room -= requests
    return entry


@kernel
def seek_key(command: state.Command, position: int) -> bool:
    """Point a command at the next key with a slot, from ``position`` on; False if none is left."""
    slots = capsules.slots_of(command)
    while position < len(slots) and slots[position] < 0:
        position += 1
    command.next_key, command.next_offset = position, 0
    return position < len(slots)


@kernel
def _continues(requests: Address[SendWr], index: int) -> bool:
    """Return whether a request begins, in both memories, where the one before it ends."""
    before, request = _send_wr_at(requests, index - 1), _send_wr_at(requests, index)
    return bool(
        request.rkey == before.rkey
        and request.local_addr - before.local_addr == before.length
        and request.remote_addr - before.remote_addr == before.length
    )


@kernel
def _check_block(serving: Serving, command: state.Command, length: int) -> None:
    """Check that a command holds its next block, and that the bytes to move fit on both sides."""
    table, slot = serving.store.table, capsules.slots_of(command)[command.next_key]
    buffer = as_int(capsules.descriptor_of(command, command.next_key).length)
    if command.opcode == Opcode.STORE.value:
        check(state_of(table, slot) == SlotState.WRITING.value and length == buffer)
    else:
        check(pins_of(table, slot) > 0)
        is_whole = command.part_offset == capsules.WHOLE
        check(length <= buffer if is_whole else command.part_offset + buffer <= length)


@kernel
def _form_chunk(
    serving: Serving, connection: state.Connection, command: state.Command, limit: int
) -> int:
    """Write the READs or WRITEs of a command's next chunk; return their count."""
    server, slots = server_at(serving.server, 0), capsules.slots_of(command)
    check(IS_MOVING[command.state] != 0)
    wr_id = pack_work_id(WorkKind.TRANSFER.value, connection.serial, connection.index, command.row)
    first_key, first_offset = command.next_key, command.next_offset
    is_store = command.opcode == Opcode.STORE.value
    are_joined = command.joins_blocks != 0
    left = allowed = min(limit, state.CHUNK_BYTES) if is_store and are_joined else limit
    count, most = 0, min(connection.room, CHUNK_REQUESTS)
    while command.next_key < command.key_count and count < most and left > 0:
        key, offset = command.next_key, command.next_offset
        descriptor = capsules.descriptor_of(command, key)
        address, length = block_in(server, serving.store, slots[key])
        if CHECKS:
            _check_block(serving, command, length)
        if command.part_offset != capsules.WHOLE:
            address, length = address + command.part_offset, int(descriptor.length)
        request = _send_wr_at(server.requests, count)
        request.wr_id = wr_id
        request.opcode = WrOpcode.RDMA_READ.value if is_store else WrOpcode.RDMA_WRITE.value
        request.send_flags = 0
        request.imm = command.push if is_store else 0
        request.sum_addr = NULL
        request.local_addr, request.lkey = address + offset, server.pool_lkey
        check(0 <= offset <= length)
        request.length = nbytes = min(left, length - offset)
        request.remote_addr = as_int(descriptor.addr) + offset
        request.rkey = as_int(descriptor.rkey)
        if is_store and not are_joined:
            request.sum_addr = command.response + _FIRST_CHECKSUM_AT + key * capsules.RESULT_BYTES
        command.next_offset += nbytes
        left -= nbytes
        if count and are_joined and _continues(server.requests, count):
            _send_wr_at(server.requests, count - 1).length += nbytes
        else:
            count += 1
        if command.next_offset == length and not seek_key(command, key + 1):
            connection.outgoing_head += 1
    check(0 < count <= CHUNK_REQUESTS)
    _send_wr_at(server.requests, count - 1).send_flags = _SIGNALED
    entry = note_posted(connection, count, allowed - left, command.row)
    entry.first_key, entry.first_offset = first_key, first_offset
    entry.end_key, entry.end_offset = command.next_key, command.next_offset
    return count


@kernel
def _form_responses(server: state.Server, connection: state.Connection) -> int:
    """Write the SENDs of consecutive responses, for one call of the NIC; return their count."""
    count, most, index = 0, min(connection.room, CHUNK_REQUESTS), connection.index
    ring = words_at(connection.answered, connection.row_count)
    while count < most and connection.answered_head < connection.answered_tail:
        command = command_at(connection.commands, ring[connection.answered_head % len(ring)])
        check(command.state == CommandState.RESPONDING.value)
        request = _send_wr_at(server.requests, count)
        request.wr_id = pack_work_id(WorkKind.RESPONSE.value, connection.serial, index, command.row)
        request.opcode, request.send_flags = WrOpcode.SEND.value, _SIGNALED
        request.local_addr, request.lkey = command.response, connection.response_lkey
        request.length = command.response_bytes
        request.imm = request.remote_addr = request.rkey = 0
        request.sum_addr = NULL
        note_posted(connection, 1, 0, command.row)
        if connection.is_counted:
            note_answer(server, index, command)
        connection.answered_head += 1
        count += 1
    return count


@kernel
def post(serving: Serving, connection: state.Connection, count: int) -> None:
    server = server_at(serving.server, 0)
    check(0 < count <= CHUNK_REQUESTS)
    if verbs.post_send(serving.calls, connection.qp, server.requests, count) != _POSTED:
        connection.trouble, server.attention = Trouble.REFUSED.value, 1


@kernel
def _post_want(serving: Serving, connection: state.Connection) -> None:
    """Post the oldest due want of a connection's route, or note that none is left."""
    server, route = server_at(serving.server, 0), route_at(connection.route, 0)
    row = take_due(server, route)
    if row == NO_ROW:
        connection.has_due_wants = 0
        return
    request = _send_wr_at(server.requests, 0)
    check(0 < want_at(route.wants, row).message_bytes <= WANT_BYTES)
    request.wr_id = pack_work_id(WorkKind.WANT.value, connection.serial, connection.index, row)
    request.opcode, request.send_flags = WrOpcode.SEND.value, _SIGNALED
    request.local_addr, request.lkey = route.messages + row * WANT_BYTES, route.lkey
    request.length = want_at(route.wants, row).message_bytes
    request.imm = request.remote_addr = request.rkey = 0
    request.sum_addr = NULL
    note_posted(connection, 1, 0, 0)
    post(serving, connection, 1)


@kernel
def _takes_requests(connection: state.Connection) -> bool:
    return bool(connection.room > 0 and connection.trouble == Trouble.NONE.value)


@kernel
def _fits_window(connection: state.Connection, read_window_bytes: int) -> bool:
    if connection.outgoing_head == connection.outgoing_tail or not _takes_requests(connection):
        return False
    is_store = _first_outgoing(connection).opcode == Opcode.STORE.value
    return bool(connection.posted_bytes < (read_window_bytes if is_store else state.POSTED_BYTES))


@kernel
def can_post_chunk(connection: state.Connection) -> bool:
    """Return whether payload is queued, and the send queue has room for it on a shared lane."""
    return _fits_window(connection, as_int(state.POSTED_BYTES))


@kernel
def post_chunk(serving: Serving, connection: state.Connection, limit: int) -> int:
    """Post up to ``limit`` bytes of the first queued transfer; return how many."""
    before = connection.posted_bytes
    post(serving, connection, _form_chunk(serving, connection, _first_outgoing(connection), limit))
    return int(connection.posted_bytes - before)


@kernel
def post_outgoing(serving: Serving, connection: state.Connection) -> None:
    """Post the queued responses and wants, then the transfers unless they have to take turns."""
    server = server_at(serving.server, 0)
    while connection.answered_head < connection.answered_tail and _takes_requests(connection):
        post(serving, connection, _form_responses(server, connection))
    # A want follows the responses, because one of them may free its row at the holder.
    while connection.has_due_wants and _takes_requests(connection):
        _post_want(serving, connection)
    while server.turns == 0 and _fits_window(connection, connection.read_window_bytes):
        post_chunk(serving, connection, as_int(state.LONG_CHUNK_BYTES))
