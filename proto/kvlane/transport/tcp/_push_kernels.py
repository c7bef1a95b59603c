"""Pushes: a short STORE's payload travels ahead of its command, and serves that command's READs.

docs/internals/tcp.md shows why a push serves no other command.
"""

from __future__ import annotations

from kvlane.capsule import DESCRIPTOR, HEADER_BYTES, Opcode
from kvlane.kernels._header_kernels import Descriptor, command_header_at, descriptor_at
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native._crc_shift_kernels import appended
from kvlane.kernels.native.rawmem import copy, crc32
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import (
    KEY_BYTES,
    MAX_KEYS_PER_CAPSULE,
    MAX_TCP_FRAME_BYTES,
    MAX_TCP_PUSHES,
    TCP_BUFFER_BYTES,
)
from kvlane.transport.tcp._buffer_kernels import borrow, give_back
from kvlane.transport.tcp.records import (
    PIECE_BYTES,
    PUSH_BYTES,
    Device,
    Header,
    Piece,
    Push,
    QueuePair,
    piece_at,
    push_at,
    sums_at,
)
from kvlane.transport.verbs.records import SendWr

_DESCRIPTOR_BYTES = DESCRIPTOR.itemsize
_STORE = int(Opcode.STORE)

assert (
    PUSH_BYTES + MAX_KEYS_PER_CAPSULE * (PIECE_BYTES + 8) + MAX_TCP_FRAME_BYTES <= TCP_BUFFER_BYTES
)


# The host's end


@kernel
def plan_push(qp: QueuePair, capsule: Address[bytes], capsule_bytes: int) -> None:
    """Note the descriptors of a command, if it is a short STORE and the agent has room."""
    if capsule_bytes < HEADER_BYTES or qp.commands - qp.receives_done >= MAX_TCP_PUSHES:
        return
    header = command_header_at(Address(capsule), 0)
    count = as_int(header.key_count)
    start = HEADER_BYTES + count * KEY_BYTES
    if header.opcode != _STORE or start + count * _DESCRIPTOR_BYTES != capsule_bytes:
        return
    descriptors: Address[Descriptor] = Address(capsule + start)
    nbytes = 0
    for index in range(count):
        nbytes += int(descriptor_at(descriptors, index).length)
    if nbytes <= MAX_TCP_FRAME_BYTES:
        qp.next_descriptor = descriptors
        qp.left_descriptors = int(count)


@kernel
def take_range(qp: QueuePair) -> tuple[int, int, int]:
    """Return the key, address and length of the next planned blocks that are neighbours."""
    check(qp.left_descriptors > 0)
    first = descriptor_at(qp.next_descriptor, 0)
    address = int(as_int(first.addr))
    length = 0
    while qp.left_descriptors > 0:
        descriptor = descriptor_at(qp.next_descriptor, 0)
        if descriptor.rkey != first.rkey or int(as_int(descriptor.addr)) - address != length:
            break
        length += int(descriptor.length)
        qp.next_descriptor += _DESCRIPTOR_BYTES
        qp.left_descriptors -= 1
    return int(first.rkey), address, length


# The agent's end


@kernel
def _stored_bytes(length: int) -> int:
    return PIECE_BYTES + (length + 7 & ~7)


@kernel
def _piece_of(push: Address[Push], offset: int) -> Piece:
    check(PUSH_BYTES <= offset <= TCP_BUFFER_BYTES - PIECE_BYTES)
    return piece_at(Address(push + offset), 0)


@kernel
def _open_push(device: Device, qp: QueuePair) -> None:
    qp.open_push = Address(borrow(device, qp))
    if qp.open_push != NULL:
        push = push_at(qp.open_push, 0)
        push.next_piece = PUSH_BYTES
        push.end = PUSH_BYTES
        qp.push_count += 1


@kernel
def place_piece(device: Device, qp: QueuePair, header: Header) -> Address[bytes]:
    """Return the place of a PUSH frame's payload. Without room, it is discarded."""
    check(0 <= header.length <= MAX_TCP_FRAME_BYTES)
    if qp.open_push == NULL and qp.push_count < MAX_TCP_PUSHES:
        _open_push(device, qp)
    if qp.open_push == NULL:
        return device.buffers
    push = push_at(qp.open_push, 0)
    start = push.end
    if start + _stored_bytes(header.length) > TCP_BUFFER_BYTES:
        return device.buffers
    piece = _piece_of(qp.open_push, start)
    piece.address = header.address
    piece.length = header.length
    piece.key = header.key
    piece.payload_sum = header.payload_sum
    push.end += _stored_bytes(header.length)
    return Address(qp.open_push + start + PIECE_BYTES)


@kernel
def bind_push(qp: QueuePair, capsule: Address[bytes]) -> None:
    """Give the pieces since the last command to the one that has arrived in this buffer."""
    if qp.open_push != NULL:
        push = push_at(qp.open_push, 0)
        push.capsule = capsule
        push.older = qp.newest_push
        qp.newest_push = qp.open_push
        qp.open_push = NULL


@kernel
def _find_push(qp: QueuePair, capsule: int) -> tuple[Address[Push], Address[Push]]:
    """Return the push of the command in a receive buffer or NULL, and the next newer push."""
    newer: Address[Push] = NULL
    address = qp.newest_push
    while address != NULL and push_at(address, 0).capsule != capsule:
        newer = address
        address = push_at(address, 0).older
    return address, newer


@kernel
def forget_push(device: Device, qp: QueuePair, capsule: Address[bytes]) -> None:
    """Drop the push of a receive buffer that is posted again."""
    address, newer = _find_push(qp, capsule)
    if address == NULL:
        return
    if newer == NULL:
        qp.newest_push = push_at(address, 0).older
    else:
        push_at(newer, 0).older = push_at(address, 0).older
    qp.push_count -= 1
    give_back(device, qp, Address(address))


@kernel
def _holds(piece: Piece, read: SendWr) -> bool:
    if piece.key != read.rkey or not 0 <= piece.address <= read.remote_addr:
        return False
    return bool(read.remote_addr - piece.address <= piece.length - read.length)


@kernel
def _continue_sum(qp: QueuePair, read: SendWr, piece: Piece) -> None:
    sums = sums_at(read.sum_addr, 1)
    if qp.tls == NULL and read.length == piece.length:
        sums[0] = appended(int(sums[0]), piece.payload_sum, read.length)
    else:
        sums[0] = crc32(int(sums[0]), read.local_addr, read.length)


@kernel
def read_pushed(qp: QueuePair, read: SendWr) -> bool:
    """Serve a READ from the push of the capsule that its ``imm`` names; False if it is not there.

    The search never goes back. So it takes linear time, and no READ of a command overtakes one that
    has gone to the host, which would continue a block's checksum in the wrong order.
    """
    address = _find_push(qp, read.imm)[0]
    if address == NULL:
        return False
    push = push_at(address, 0)
    while push.next_piece < push.end:
        piece = _piece_of(address, push.next_piece)
        if _holds(piece, read):
            payload = address + push.next_piece + PIECE_BYTES
            copy(read.local_addr, payload + (read.remote_addr - piece.address), read.length)
            if read.sum_addr != NULL:
                _continue_sum(qp, read, piece)
            return True
        push.next_piece += _stored_bytes(piece.length)
    return False
