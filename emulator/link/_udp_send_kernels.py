"""Kernels that send a burst on the UDP link, by UDP_SEGMENT or by ``sendmmsg``."""

from __future__ import annotations

import errno

from emulator.link import _socket_kernels as sockets
from emulator.link import _udp_kernels as udp
from emulator.link._addressing_kernels import NO_SOCKET, socket_of
from emulator.wire.frames import BurstRecord, Frame, burst_at, frame_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.native.records import Address

_SEGMENTS_REFUSED = (errno.EINVAL, errno.EIO, errno.ENOPROTOOPT, errno.EOPNOTSUPP)
MAX_SEND_SEGMENTS = 64
"""Frames per call. Every Linux with UDP_SEGMENT accepts 64; newer ones accept 128."""


@kernel
def lose(port: udp.UdpPort, frames: int, code: int, nbytes: int, peer: int) -> None:
    """Count unsendable frames as lost, and log the first that is too long."""
    port.lost_sending += frames
    if code == errno.EMSGSIZE and port.too_long_bytes == 0:
        port.too_long_bytes = nbytes
        port.too_long_for = peer
        call(port.tell_of_length, 0, 0, 0, 0)


@kernel
def _put_frame(
    port: udp.UdpPort, index: int, peer: int, frame: Frame, arena: Address[bytes]
) -> None:
    """Make message ``index`` of the outbox carry a frame. The socket's own type of service is 0."""
    part = port.outward_parts + index * udp.PART_BYTES
    sockets.put_name(part + udp.NAME_AT, peer)
    controls = 0
    if frame.tos != 0:
        sockets.put_control_int(part + udp.CONTROLS_AT, 0, udp.IPPROTO_IP, udp.IP_TOS, frame.tos)
        controls = 1
    udp.aim(
        port.outward + index * sockets.MESSAGE_BYTES,
        part,
        arena + frame.offset,
        frame.length,
        controls,
    )


@kernel
def _fill_outbox(port: udp.UdpPort, burst: BurstRecord, first: int, end: int) -> int:
    """Put frames from ``first`` on into the outbox until one has no peer; return the count."""
    count = min(end - first, udp.MAX_MESSAGES)
    for index in range(count):
        frame = frame_at(burst.frames, first + index)
        peer = socket_of(port.rule, frame.dst_hi, frame.dst_lo, frame.dst_port)
        if peer == NO_SOCKET:
            return int(index)
        _put_frame(port, index, peer, frame, burst.arena)
    return int(count)


@kernel
def _send_outbox(port: udp.UdpPort, burst: BurstRecord, first: int, count: int) -> int:
    """Send the outbox, which begins with frame ``first``; return how many are sent or lost."""
    done = 0
    while done < count:
        sent = sockets.send_messages(
            port.fd, port.outward + done * sockets.MESSAGE_BYTES, count - done
        )
        if sent > 0:
            done += sent
        elif -sent in sockets.LINK_IS_FULL:
            break
        else:
            peer = sockets.take_name(port.outward_parts + done * udp.PART_BYTES + udp.NAME_AT)
            lose(port, 1, -sent, frame_at(burst.frames, first + done).length, peer)
            done += 1
    return int(done)


@kernel
def send_frames(
    port: udp.UdpPort, burst_address: Address[BurstRecord], first: int, end: int
) -> int:
    """Send frames ``first`` to ``end`` - 1 by ``sendmmsg``; return the next index to send."""
    burst = burst_at(burst_address, 0)
    while first < end:
        count = _fill_outbox(port, burst, first, end)
        if count == 0:
            port.lost_sending += 1
            first += 1
            continue
        done = _send_outbox(port, burst, first, count)
        first += done
        if done < count:
            break
    return int(first)


@kernel
def _send_bytes(
    port: udp.UdpPort, base: Address[bytes], nbytes: int, segment_bytes: int, tos: int
) -> int:
    """Send to the first PART's peer, unsegmented if ``segment_bytes`` is 0; return the errno."""
    controls = port.outward_parts + udp.CONTROLS_AT
    used = 0
    if segment_bytes != 0:
        sockets.put_control_short(controls, used, udp.IPPROTO_UDP, udp.UDP_SEGMENT, segment_bytes)
        used += 1
    if tos != 0:
        sockets.put_control_int(controls, used, udp.IPPROTO_IP, udp.IP_TOS, tos)
        used += 1
    udp.aim(port.outward, port.outward_parts, base, nbytes, used)
    return sockets.send_message(port.fd, port.outward)


@kernel
def _learn_from_refusal(port: udp.UdpPort, code: int, peer: int) -> None:
    """Stop segmenting for this peer, or for all peers if segmenting has never worked."""
    first_of_all = port.refusing_peer == 0
    port.refusing_peer = peer
    if port.segmentation_proven == 0:
        port.segmentation = 0
    if first_of_all:
        call(port.tell_of_refusal, code, peer, 0, 0)


@kernel
def _send_refused(
    port: udp.UdpPort, burst_address: Address[BurstRecord], group: udp.Group, peer: int, code: int
) -> int:
    """Resend a group that Linux refused to segment; return how many frames are sent or lost. Frames
    above the path's MTU fail both ways, so a loss says nothing about segmenting."""
    lost_before = port.lost_sending
    done = send_frames(port, burst_address, group.first, group.end) - group.first
    if done > 0 and port.lost_sending == lost_before:
        _learn_from_refusal(port, code, peer)
    return int(done)


@kernel
def _send_group(
    port: udp.UdpPort,
    burst_address: Address[BurstRecord],
    arena: Address[bytes],
    group: udp.Group,
    peer: int,
) -> int:
    """Send a group, in one call if possible; return how many frames are sent or lost."""
    frames = group.end - group.first
    if frames > 1 and (peer == port.refusing_peer or peer & 0xFFFF == port.unsegmented_port):
        return int(send_frames(port, burst_address, group.first, group.end) - group.first)
    sockets.put_name(port.outward_parts + udp.NAME_AT, peer)
    nbytes = group.stop - group.start
    segment_bytes = group.segment_bytes if frames > 1 else 0
    code = _send_bytes(port, arena + group.start, nbytes, segment_bytes, group.tos)
    if code == 0:
        if frames > 1:
            port.segmentation_proven = 1
    elif code in sockets.LINK_IS_FULL:
        return 0
    elif frames > 1 and code in _SEGMENTS_REFUSED:
        return _send_refused(port, burst_address, group, peer, code)
    else:
        lose(port, frames, code, group.segment_bytes, peer)
    return int(frames)


@kernel
def send_burst(address: Address[udp.UdpPort], burst_address: Address[BurstRecord]) -> int:
    """Send a burst in order until the socket is full; return how many frames are sent or lost."""
    port = udp.udp_port_at(address, 0)
    burst = burst_at(burst_address, 0)
    frames, arena, count = burst.frames, burst.arena, burst.count
    group = udp.group_at(port.group, 0)
    first = 0
    while first < count:
        if port.segmentation == 0:
            return send_frames(port, burst_address, first, count)
        udp.cut_group(frames, first, count, MAX_SEND_SEGMENTS, group)
        frame = frame_at(frames, first)
        peer = socket_of(port.rule, frame.dst_hi, frame.dst_lo, frame.dst_port)
        if peer == NO_SOCKET:
            port.lost_sending += group.end - first
        else:
            sent = _send_group(port, burst_address, arena, group, peer)
            if sent < group.end - first:
                return int(first + sent)
        first = group.end
    return int(count)


def _send(
    port: Address[udp.UdpPort], burst: Address[BurstRecord], _second: int, _third: int
) -> int:
    return send_burst(port, burst)


SEND = exported(_send)
