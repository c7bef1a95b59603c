"""Kernels of the raw link, which write and parse the headers of a whole burst."""

from __future__ import annotations

from emulator.link import _ethernet_kernels as ethernet
from emulator.link._peer_kernels import DOUBT_NS, PeerTable, find_peer, hear_peer, peer_at
from emulator.link._socket_kernels import TRUNCATED, Message, Vector, message_at, vector_at
from emulator.wire.frames import Frame, frame_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import accessor, words_at
from kvlane.kernels.native.records import Address, dtype_of

HEADER_ROOM_BYTES = 64
VECTORS_PER_MESSAGE = 2
"""One vector for the headers, and one for the frame in the burst's arena."""


class Port(PeerTable):
    """State of one raw link."""

    mac: int
    gids: Address[Gid]
    gid_count: int
    next_hop: int  # peer row of the current frame
    doubtful_peer: int  # row of a peer whose MAC needs a new lookup, or -1
    headers: Address[bytes]  # sending: a header buffer, a message and two vectors per frame
    vectors: Address[Vector]
    messages: Address[Message]
    wire: Address[int]  # each message's frame index in the burst
    wire_count: int
    fates: Address[int]  # FATE_* of every frame
    inbox: Address[Message]  # receiving: messages
    lost: int  # count of received frames that did not fit


PORT = dtype_of(Port)


class Gid:
    """One of the link's own GIDs."""

    hi: int
    lo: int


GID = dtype_of(Gid)

FATE_WIRE = 0
FATE_LOOP = 1
"""The frame is addressed to one of the port's own GIDs."""
FATE_WAIT = 2
"""The next hop's MAC is not known."""
FATE_LOST = 3
"""The frame is too long, or its source and destination differ in IP version."""

_MAX_FRAME_BYTES = 0xFFFF - 28
_gid_at = accessor(Gid)


@kernel
def _is_own(port: Port, hi: int, lo: int) -> bool:
    for i in range(port.gid_count):
        gid = _gid_at(port.gids, i)
        if gid.hi == hi and gid.lo == lo:
            return True
    return False


@kernel
def _fate(port: Port, frame: Frame, now: int) -> int:
    """Return a frame's ``FATE_*``; for ``FATE_WIRE``, also set ``next_hop``."""
    same_version = ethernet.is_ipv4_gid(frame.src_hi, frame.src_lo) == ethernet.is_ipv4_gid(
        frame.dst_hi, frame.dst_lo
    )
    if not same_version or frame.length > _MAX_FRAME_BYTES:
        return FATE_LOST
    if _is_own(port, frame.dst_hi, frame.dst_lo):
        return FATE_LOOP
    index = find_peer(port, frame.dst_hi, frame.dst_lo)
    if index < 0:
        return FATE_WAIT
    port.next_hop = index
    if now - peer_at(port.peers, index).confirmed_at > DOUBT_NS:
        port.doubtful_peer = index
    return FATE_WIRE


@kernel
def _put_message(port: Port, frame: Frame, arena: Address[bytes]) -> None:
    """Append a message made of new headers and the frame."""
    k = port.wire_count
    header = port.headers + k * HEADER_ROOM_BYTES
    peer = peer_at(port.peers, port.next_hop)
    first = vector_at(port.vectors, VECTORS_PER_MESSAGE * k)
    first.base = header
    first.nbytes = ethernet.put_headers(frame, header, port.mac, peer.mac)
    second = vector_at(port.vectors, VECTORS_PER_MESSAGE * k + 1)
    second.base = arena + frame.offset
    second.nbytes = frame.length
    port.wire_count += 1


@kernel
def build_burst(
    port: Port, frames: Address[Frame], arena: Address[bytes], count: int, loop_room: int, now: int
) -> int:
    """Classify frames and build their messages; return the number of frames handled. Stop before a
    loopback frame that exceeds ``loop_room``."""
    port.wire_count = 0
    port.doubtful_peer = -1
    looped = 0
    for i in range(count):
        frame = frame_at(frames, i)
        fate = _fate(port, frame, now)
        if fate == FATE_LOOP:
            if looped == loop_room:
                return i
            looped += 1
        words_at(port.fates, count)[i] = fate
        if fate == FATE_WIRE:
            words_at(port.wire, count)[port.wire_count] = i
            _put_message(port, frame, arena)
    return count


@kernel
def aim_inbox(port: Port, arena: Address[bytes], entries: int, entry_bytes: int) -> None:
    """Point the receive messages at equal buffers in an arena."""
    for i in range(entries):
        vector = vector_at(message_at(port.inbox, i).vectors, 0)
        vector.base = arena + i * entry_bytes
        vector.nbytes = entry_bytes


@kernel
def read_burst(
    port: Port,
    frames: Address[Frame],
    arena: Address[bytes],
    received: int,
    entry_bytes: int,
    now: int,
) -> int:
    """Write descriptors for the received RoCEv2 packets to this port; return their count."""
    count = 0
    for i in range(received):
        message = message_at(port.inbox, i)
        entry = i * entry_bytes
        frame = frame_at(frames, count)
        start = ethernet.take_headers(frame, arena + entry, int(message.received))
        if (message.result_flags & TRUNCATED) != 0:
            port.lost += 1
        elif start != ethernet.NOT_ROCE and _is_own(port, frame.dst_hi, frame.dst_lo):
            frame.offset = entry + start
            hear_peer(port, frame.src_hi, frame.src_lo, ethernet.source_mac(arena + entry), now)
            count += 1
    return count
