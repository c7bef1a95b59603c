"""Kernels that receive a burst on the UDP link, by UDP_GRO or by ``recvmmsg``."""

from __future__ import annotations

from emulator.link import _socket_kernels as sockets
from emulator.link import _udp_kernels as udp
from emulator.link._addressing_kernels import endpoint_of
from emulator.wire.frames import FRAME, BurstRecord, Frame, burst_at, frame_at
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.calls import exported
from kvlane.kernels.native.records import Address

_DONT_FRAGMENT = 0x4000

ENTRY_BYTES = 4224
"""Size of one ``recvmmsg`` buffer; longer datagrams are lost. The longest RoCEv2 packet has 4,132
bytes from BTH to ICRC: the largest payload with RETH and immediate data. PSP adds 40."""

_FRAME_BYTES = FRAME.itemsize

MAX_RECEIVE_SEGMENTS = 128
"""Frames that one read may bring. A smaller burst loses what does not fit."""


@kernel
def segment_bytes_and_tos(
    controls: Address[sockets.Control], control_bytes: int
) -> tuple[int, int]:
    """Return a read's segment length (0 for a single datagram) and its type of service."""
    segment_bytes = 0
    tos = 0
    for index in range(control_bytes // sockets.CONTROL_BYTES):
        control = sockets.control_at(controls, index)
        if control.level == udp.IPPROTO_UDP and control.kind == udp.UDP_GRO:
            segment_bytes = int(control.value)
        elif control.level == udp.IPPROTO_IP and control.kind == udp.IP_TOS:
            tos = sockets.control_byte(controls, index)
    return segment_bytes, tos


@kernel
def describe(
    port: udp.UdpPort,
    name: Address[bytes],
    frames: Address[Frame],
    free: int,
    start: int,
    nbytes: int,
    segment_bytes: int,
    tos: int,
) -> int:
    """Write up to ``free`` descriptors for one read; return their count. The rest is lost."""
    segments = -(-nbytes // segment_bytes)
    count = min(segments, free)
    port.lost_receiving += segments - count
    sender = sockets.take_name(name)
    src_hi, src_lo, _, src_port = endpoint_of(port.rule, sender)
    for index in range(count):
        frame = frame_at(frames, index)
        begin = index * segment_bytes
        frame.offset = start + begin
        frame.length = min(segment_bytes, nbytes - begin)
        frame.src_hi = src_hi
        frame.src_lo = src_lo
        frame.dst_hi = port.gid_hi
        frame.dst_lo = port.gid_lo
        frame.src_port = src_port
        frame.dst_port = port.udp_port
        frame.tos = tos
        frame.ip_id = 0
        frame.ip_frag = _DONT_FRAGMENT
        frame.flow_label = 0
    return int(count)


@kernel
def _aim_inbox(port: udp.UdpPort, arena: Address[bytes], entries: int, entry_bytes: int) -> None:
    """Point the messages at equal buffers in an arena, unless the last call already did."""
    if (port.inbox_arena, port.inbox_entries, port.inbox_entry_bytes) == (
        arena,
        entries,
        entry_bytes,
    ):
        return
    for index in range(entries):
        message = port.inward + index * sockets.MESSAGE_BYTES
        part = port.inward_parts + index * udp.PART_BYTES
        udp.aim(message, part, arena + index * entry_bytes, entry_bytes, udp.MAX_CONTROLS)
    port.inbox_arena = arena
    port.inbox_entries = entries
    port.inbox_entry_bytes = entry_bytes


@kernel
def _take_message(port: udp.UdpPort, index: int, frames: Address[Frame], entry_bytes: int) -> int:
    """Describe a message's frame and reset the message; return 1, or 0 if it holds no frame."""
    message = sockets.message_at(port.inward, index)
    part = port.inward_parts + index * udp.PART_BYTES
    # numba would keep the field unsigned, and negating it would wrap.
    nbytes = as_int(message.received)
    flags = message.result_flags
    _, tos = segment_bytes_and_tos(part + udp.CONTROLS_AT, message.control_bytes)
    message.name_bytes = sockets.NAME_BYTES
    message.control_bytes = udp.MAX_CONTROLS * sockets.CONTROL_BYTES
    if nbytes == 0:
        return 0
    if (flags & sockets.TRUNCATED) != 0:
        port.lost_receiving += 1
        return 0
    return describe(port, part + udp.NAME_AT, frames, 1, index * entry_bytes, nbytes, nbytes, tos)


@kernel
def receive_frames(port: udp.UdpPort, burst: BurstRecord) -> int:
    """Fill a burst with one ``recvmmsg``, so junk cannot stall the caller; return the count."""
    entry_bytes = min(ENTRY_BYTES, burst.arena_bytes)
    if entry_bytes == 0:
        return 0
    entries = min(udp.MAX_MESSAGES, burst.max_frames, burst.arena_bytes // entry_bytes)
    _aim_inbox(port, burst.arena, entries, entry_bytes)
    received = sockets.receive_messages(port.fd, port.inward, entries)
    count = 0
    for index in range(received):
        free = burst.frames + count * _FRAME_BYTES
        count += _take_message(port, index, free, entry_bytes)
    return int(count)


@kernel
def _has_room(free_frames: int, free_bytes: int, is_first: bool) -> bool:
    """Whether the largest read still fits the burst. The first read needs only some room."""
    if is_first:
        return bool(free_frames > 0 and free_bytes > 0)
    return bool(free_frames >= MAX_RECEIVE_SEGMENTS and free_bytes >= udp.MAX_PAYLOAD_BYTES)


@kernel
def _receive_coalesced(port: udp.UdpPort, burst: BurstRecord) -> int:
    """Read until the socket is empty or the burst is nearly full; return the frame count.

    The number of reads is bounded, so junk cannot stall the caller, which holds the NIC's lock.
    """
    frames, max_frames = burst.frames, burst.max_frames
    arena, arena_bytes = burst.arena, burst.arena_bytes
    part = port.inward_parts
    count = 0
    used = 0
    for _ in range(max_frames):
        if not _has_room(max_frames - count, arena_bytes - used, count == 0):
            break
        message = udp.aim(port.inward, part, arena + used, arena_bytes - used, udp.MAX_CONTROLS)
        nbytes = sockets.receive_message(port.fd, port.inward)
        if nbytes < 0:
            # The socket is empty or closed, or had a pending error that this read cleared.
            break
        if nbytes == 0:
            continue
        coalesced_bytes, tos = segment_bytes_and_tos(part + udp.CONTROLS_AT, message.control_bytes)
        segment_bytes = coalesced_bytes if coalesced_bytes > 0 else nbytes
        if (message.result_flags & sockets.TRUNCATED) != 0:
            port.lost_receiving += -(-nbytes // segment_bytes)
            continue
        new = frames + count * _FRAME_BYTES
        name, free = part + udp.NAME_AT, max_frames - count
        count += describe(port, name, new, free, used, nbytes, segment_bytes, tos)
        used += nbytes
    return int(count)


@kernel
def receive_burst(address: Address[udp.UdpPort], burst_address: Address[BurstRecord]) -> int:
    """Fill a burst from the UDP_PORT at ``address``; return the frame count."""
    port = udp.udp_port_at(address, 0)
    burst = burst_at(burst_address, 0)
    if port.coalescing != 0:
        burst.count = _receive_coalesced(port, burst)
    else:
        burst.count = receive_frames(port, burst)
    return int(burst.count)


def _receive(
    port: Address[udp.UdpPort], burst: Address[BurstRecord], _now: int, _third: int
) -> int:
    return receive_burst(port, burst)


RECEIVE = exported(_receive)
