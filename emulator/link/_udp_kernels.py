"""The UDP link's state, and the grouping of frames for UDP_SEGMENT."""

from __future__ import annotations

import socket

import numpy as np
from numpy.typing import NDArray

from emulator.link import _socket_kernels as sockets
from emulator.wire.frames import Frame, frame_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, Records, dtype_of, field

MAX_PAYLOAD_BYTES = 65507
"""UDP payload of the largest IPv4 packet; also the most that one call may carry."""

# From linux/udp.h; the socket module lacks them.
UDP_SEGMENT = 103
UDP_GRO = 104
IPPROTO_UDP = int(socket.IPPROTO_UDP)
IPPROTO_IP = int(socket.IPPROTO_IP)
IP_TOS = int(socket.IP_TOS)


class UdpPort:
    """State of one UDP link."""

    fd: int
    rule: int  # MAPPED or VIRTUAL
    gid_hi: int  # this end's GID
    gid_lo: int
    udp_port: int  # this end's port as frames state it
    coalescing: int  # whether one read may bring several frames
    segmentation: int  # whether one call may send several frames
    segmentation_proven: int  # 1 once a segmented send has succeeded
    unsegmented_port: int  # peers on this UDP port get no segments; 0 for none
    lost_sending: int
    lost_receiving: int
    too_long_bytes: int  # length of the first frame that exceeded the MTU, or 0
    too_long_for: int  # that frame's destination socket
    tell_of_length: Address[Function]  # the callback that logs that frame
    refusing_peer: int  # the last socket for which Linux refused segments
    tell_of_refusal: Address[Function]  # the callback (errno, peer) for the first refusal
    group: Address[Group]
    outward: Address[sockets.Message]  # MAX_MESSAGES of them
    outward_parts: Address[Part]  # one per message
    inward: Address[sockets.Message]
    inward_parts: Address[Part]
    inbox_arena: Address[bytes]  # arena that the inward messages point at, or 0
    inbox_entries: int
    inbox_entry_bytes: int


UDP_PORT = dtype_of(UdpPort)

MAX_CONTROLS = 2
"""Segment size and type of service; each takes one CONTROL."""


class Part:
    """The vector, address and control data that a MESSAGE points to."""

    vector: sockets.Vector = field(sockets.VECTOR)
    name: NDArray[np.uint8] = field(("u1", (sockets.NAME_BYTES,)))
    controls: Records[sockets.Control] = field((sockets.CONTROL, (MAX_CONTROLS,)))


PART = dtype_of(Part)
PART_BYTES = PART.itemsize
NAME_AT = sockets.VECTOR.itemsize
CONTROLS_AT = NAME_AT + sockets.NAME_BYTES
MAX_MESSAGES = 64
"""Frames per ``sendmmsg`` or ``recvmmsg``; a NIC's burst holds about as many of full size."""


class Group:
    """Frames of a burst that are contiguous and go to one peer by one call."""

    first: int
    end: int  # the frame after the last
    start: int  # bytes of the arena
    stop: int
    segment_bytes: int  # all frames but the last, which may be shorter
    tos: int


GROUP = dtype_of(Group)

udp_port_at = accessor(UdpPort)
group_at = accessor(Group)


@kernel
def aim(
    message_address: Address[sockets.Message],
    part: Address[Part],
    base: Address[bytes],
    nbytes: int,
    controls: int,
) -> sockets.Message:
    """Point a MESSAGE at its PART and at the bytes at ``base``; return the message."""
    vector = sockets.vector_at(Address(part), 0)
    vector.base = base
    vector.nbytes = nbytes
    message = sockets.message_at(message_address, 0)
    message.name = part + NAME_AT
    message.name_bytes = sockets.NAME_BYTES
    message.vectors = Address(part)
    message.vector_count = 1
    message.control = part + CONTROLS_AT
    message.control_bytes = controls * sockets.CONTROL_BYTES
    message.result_flags = 0
    return message


@kernel
def _follows(frames: Address[Frame], index: int) -> bool:
    """Whether a frame directly follows the previous one, with the same peer and TOS."""
    frame = frame_at(frames, index)
    before = frame_at(frames, index - 1)
    return bool(
        frame.offset == before.offset + before.length
        and frame.dst_lo == before.dst_lo
        and frame.dst_hi == before.dst_hi
        and frame.dst_port == before.dst_port
        and frame.tos == before.tos
    )


@kernel
def cut_group(
    frames: Address[Frame], first: int, count: int, max_segments: int, group: Group
) -> None:
    """Put the longest sendable run from ``first`` in ``group``; only its last may be shorter."""
    opening = frame_at(frames, first)
    segment = opening.length
    start = opening.offset
    stop = start + segment
    end = first + 1
    while end < count and end - first < max_segments and _follows(frames, end):
        length = frame_at(frames, end).length
        if length > segment or stop + length - start > MAX_PAYLOAD_BYTES:
            break
        stop += length
        end += 1
        if length < segment:
            break
    group.first = first
    group.end = end
    group.start = start
    group.stop = stop
    group.segment_bytes = segment
    group.tos = opening.tos
