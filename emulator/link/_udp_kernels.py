"""The UDP link's state, and the grouping of frames for UDP_SEGMENT."""

from __future__ import annotations

import socket
from typing import Any

import numpy as np

from emulator.link import _socket_kernels as sockets
from emulator.wire.frames import frame_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import record_accessor

MAX_PAYLOAD_BYTES = 65507
"""UDP payload of the largest IPv4 packet; also the most that one call may carry."""

# From linux/udp.h; the socket module lacks them.
UDP_SEGMENT = 103
UDP_GRO = 104
IPPROTO_UDP = int(socket.IPPROTO_UDP)
IPPROTO_IP = int(socket.IPPROTO_IP)
IP_TOS = int(socket.IP_TOS)

UDP_PORT = np.dtype(
    [
        ("fd", "i8"),
        ("rule", "i8"),  # MAPPED or VIRTUAL
        ("gid_hi", "i8"),  # this end's GID
        ("gid_lo", "i8"),
        ("udp_port", "i8"),  # this end's port as frames state it
        ("coalescing", "i8"),  # whether one read may bring several frames
        ("segmentation", "i8"),  # whether one call may send several frames
        ("segmentation_proven", "i8"),  # 1 once a segmented send has succeeded
        ("unsegmented_port", "i8"),  # peers on this UDP port get no segments; 0 for none
        ("lost_sending", "i8"),
        ("lost_receiving", "i8"),
        ("too_long_bytes", "i8"),  # length of the first frame that exceeded the MTU, or 0
        ("too_long_for", "i8"),  # that frame's destination socket
        ("tell_of_length", "i8"),  # address of the callback that logs that frame
        ("refusing_peer", "i8"),  # the last socket for which Linux refused segments
        ("tell_of_refusal", "i8"),  # address of the callback (errno, peer) for the first refusal
        ("group", "i8"),  # address of a GROUP
        ("outward", "i8"),  # address of MAX_MESSAGES of MESSAGE
        ("outward_parts", "i8"),  # address of one PART per message
        ("inward", "i8"),
        ("inward_parts", "i8"),
        ("inbox_arena", "i8"),  # arena that the inward messages point at, or 0
        ("inbox_entries", "i8"),
        ("inbox_entry_bytes", "i8"),
    ]
)

MAX_CONTROLS = 2
"""Segment size and type of service; each takes one CONTROL."""
PART = np.dtype(
    [
        ("vector", sockets.VECTOR),
        ("name", "u1", (sockets.NAME_BYTES,)),
        ("controls", sockets.CONTROL, (MAX_CONTROLS,)),
    ]
)
"""The vector, address and control data that a MESSAGE points to."""
PART_BYTES = PART.itemsize
NAME_AT = sockets.VECTOR.itemsize
CONTROLS_AT = NAME_AT + sockets.NAME_BYTES
MAX_MESSAGES = 64
"""Frames per ``sendmmsg`` or ``recvmmsg``; a NIC's burst holds about as many of full size."""

GROUP = np.dtype(
    [
        ("first", "i8"),
        ("end", "i8"),  # the frame after the last
        ("start", "i8"),  # bytes of the arena
        ("stop", "i8"),
        ("segment_bytes", "i8"),  # all frames but the last, which may be shorter
        ("tos", "i8"),
    ]
)
"""Frames of a burst that are contiguous and go to one peer by one call."""

udp_port_at = record_accessor(UDP_PORT)
group_at = record_accessor(GROUP)


@kernel
def aim(message_address: int, part: int, base: int, nbytes: int, controls: int) -> Any:
    """Point a MESSAGE at its PART and at the bytes at ``base``; return the message."""
    vector = sockets.vector_at(part, 0)
    vector.base = base
    vector.nbytes = nbytes
    message = sockets.message_at(message_address, 0)
    message.name = part + NAME_AT
    message.name_bytes = sockets.NAME_BYTES
    message.vectors = part
    message.vector_count = 1
    message.control = part + CONTROLS_AT
    message.control_bytes = controls * sockets.CONTROL_BYTES
    message.result_flags = 0
    return message


@kernel
def _follows(frames: int, index: int) -> bool:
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
def cut_group(frames: int, first: int, count: int, max_segments: int, group: Any) -> None:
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
