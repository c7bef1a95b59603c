"""Map a command's ordinary buffers into the window of a TCP device, and unmap them.

Each credit owns ``MAX_KEYS_PER_CAPSULE`` rows of mappings, and fills them from the first.

The host's own process moves each byte over TCP, so STORE and RETRIEVE need no staging. The agent
accepts only announced regions, so each session announces a window: the 2^62 virtual addresses from
2^62 on. A command's buffers are mapped until its response, for reading in a STORE, and for writing
in a RETRIEVE. An address returns only after 16 TiB, so a late frame ends the connection without
touching memory.
"""

from __future__ import annotations

from host_driver.command_queue.records import Queue
from kvlane.capsule import HEADER_BYTES, Opcode
from kvlane.kernels._header_kernels import CommandHeader, command_header_at, descriptor_at
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.records import Address
from kvlane.limits import KEY_BYTES, MAX_BLOCK_BYTES, MAX_KEYS_PER_CAPSULE
from kvlane.transport.tcp._region_kernels import ROW_BITS, WINDOW_START
from kvlane.transport.tcp.records import range_at
from kvlane.transport.verbs.enums import AccessFlags

_REMOTE_READ, _REMOTE_WRITE = int(AccessFlags.REMOTE_READ), int(AccessFlags.REMOTE_WRITE)
_LAST_OFFSET = (1 << ROW_BITS) - 2 * MAX_BLOCK_BYTES
"""A row's addresses begin again beyond this, so that no mapping reaches the next row's."""


@kernel
def _begin_mapping(queue: Queue, row: int, address: int, access: int) -> None:
    mapping, first = range_at(queue.mappings, row), WINDOW_START + (row << ROW_BITS)
    check(mapping.length == 0)
    if not first <= mapping.key <= first + _LAST_OFFSET:
        mapping.key = first
    mapping.address = Address(address)
    mapping.access = access


@kernel
def map_blocks(queue: Queue, credit: int, capsule: Address[CommandHeader]) -> None:
    """Give the capsule's descriptors that have the window's key an address in the window.

    Neighbours share a mapping, so that the agent can move them with one request.
    """
    check(0 <= credit < queue.depth)
    header = command_header_at(capsule, 0)
    descriptors = capsule + HEADER_BYTES + int(header.key_count) * KEY_BYTES
    access = _REMOTE_READ if header.opcode == Opcode.STORE.value else _REMOTE_WRITE
    row, end = credit * MAX_KEYS_PER_CAPSULE - 1, 0
    for i in range(header.descriptor_count if queue.window_key != 0 else 0):
        descriptor = descriptor_at(descriptors, i)
        if descriptor.rkey != queue.window_key:
            continue
        address, length = int(as_int(descriptor.addr)), int(descriptor.length)
        check(address != 0 and 0 < length <= MAX_BLOCK_BYTES)
        if address != end or range_at(queue.mappings, row).length + length > MAX_BLOCK_BYTES:
            row += 1
            _begin_mapping(queue, row, address, access)
        mapping = range_at(queue.mappings, row)
        descriptor.addr = mapping.key + mapping.length
        mapping.length += length
        end = address + length


@kernel
def unmap_blocks(queue: Queue, credit: int) -> None:
    """End a credit's mappings. Each row goes on with the addresses after those that it had."""
    check(0 <= credit < queue.depth)
    for index in range(MAX_KEYS_PER_CAPSULE if queue.window_key != 0 else 0):
        mapping = range_at(queue.mappings, credit * MAX_KEYS_PER_CAPSULE + index)
        if mapping.length == 0:
            return
        mapping.key += mapping.length
        mapping.length = mapping.access = 0
