"""A queue pair of the tcp backend, and a peer that writes its frames by hand."""

from __future__ import annotations

import socket
import struct
import zlib
from contextlib import suppress
from dataclasses import replace
from random import Random

import numpy as np

from kvlane.limits import MAX_TCP_FRAME_BYTES
from kvlane.transport.tcp.records import FrameKind
from kvlane.transport.verbs.enums import AccessFlags, QpState, SendFlags, WcStatus, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC, new_records
from kvlane.transport.verbs.transports import TCP_GID_PREFIX
from tests.support.rdma.verbs_backends import ALL_ACCESS

FIELDS = ("kind", "wants_ack", "length", "address", "key", "immediate", "received", "payload_sum")
HEADER_BYTES = 72
PEER_KEY = bytes(range(16))
HOST_AND_AGENT = 3
"""The bits of both roles in ``psn``."""
AGENT = QpOptions(serves_commands=True)
_GUARD = 0xEE
_EDGES = (-(1 << 63), -1, 0, 1, 7, 8, 1 << 31, (1 << 31) + 1, 1 << 32, (1 << 63) - 1)


def frame(payload=b"", **fields):
    """One frame, as docs/internals/tcp.md describes it."""
    fields = {"length": len(payload), "payload_sum": zlib.crc32(payload), **fields}
    header = struct.pack("<8q", *(fields.get(name, 0) for name in FIELDS))
    return header + struct.pack("<q", zlib.crc32(header)) + payload


def loopback_pair():
    """Both ends of a TCP connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return socket.create_connection(server.getsockname()), server.accept()[0]


def lent_buffers(device):
    return np.count_nonzero(device._core.buffers._borrowers)


def exhaust_buffers(device):
    device._core.buffers._borrowers[:] = -1


class ScriptedPeer:
    """The memory has three parts: a private region, an open one, and a read-only one."""

    def __init__(self, device, nbytes=4096, options=None, gid=bytes(8), is_attached=True):
        self.device = device
        self.parts = np.full((3, nbytes), _GUARD, np.uint8)
        self.memory = self.parts[1]
        self.memory[:] = 0
        access = (AccessFlags.LOCAL_WRITE, ALL_ACCESS, AccessFlags.REMOTE_READ)
        self.regions = list(map(device.register, self.parts, access))
        self.region = self.regions[1]
        self.receive_offsets = []
        self.cq = device.create_cq(1)
        self.qp = device.create_qp(self.cq, options or QpOptions())
        own = self.qp.endpoint
        roles = HOST_AND_AGENT - own.psn if own.psn else 0
        self.qp.connect(replace(own, gid=TCP_GID_PREFIX + gid, psp=own.psp and PEER_KEY, psn=roles))
        self.stream, attached = socket.socketpair()
        self.stream.setblocking(False)
        if is_attached:
            self.qp.attach(attached)
        else:
            attached.close()

    def write(self, payload, offset=0, **fields):
        """A frame that writes into the open region."""
        place = {"address": self.region.addr + offset, "key": self.region.rkey}
        return frame(payload, **{"kind": FrameKind.WRITE, **place, **fields})

    def feed(self, data):
        """Send bytes, and let the device take in all that it will."""
        with suppress(BlockingIOError):
            while data:
                data = data[self.stream.send(data) :]
                while self.device.progress():
                    pass

    def heard(self):
        """All bytes that the device sends."""
        data = b""
        with suppress(BlockingIOError):
            while True:
                self.device.progress()
                if not (more := self.stream.recv(1 << 20)):
                    break
                data += more
        return data

    def push(self, payload, address=0, **fields):
        """A frame that pushes bytes of the peer's memory, whose key is 0."""
        return frame(payload, kind=FrameKind.PUSH, address=address, **fields)

    def post(self, opcode, length, offset=0, imm=0):
        """Post a request for the open region, or with the opcode None a receive."""
        request = new_records(RECV_WR if opcode is None else SEND_WR, 1)
        request.local_addr = self.region.addr + offset
        request.length = length
        request.lkey = self.region.lkey
        if opcode is None:
            self.qp.post_recv(request)
            self.receive_offsets.append(offset)
        else:
            request.opcode = opcode
            request.imm = imm
            request.send_flags = SendFlags.SIGNALED
            self.qp.post_send(request)

    def statuses(self):
        out = new_records(WC, 64)
        return out.status[: self.cq.poll(out)].tolist()

    def has_intact_guards(self):
        return bool((self.parts[::2] == _GUARD).all())

    def close(self):
        for each in (self.qp, self.cq, *self.regions, self.stream):
            each.close()


def _valid_frames(peer, rng, expected):
    """Yield the payload and the fields of each frame of some messages, and note their effect."""
    reads = 0
    for _ in range(rng.randint(1, 6)):
        length = rng.choice((0, 1, rng.randint(0, len(expected)), len(expected)))
        offset = rng.randint(0, len(expected) - length)
        data = expected[offset : offset + length] = rng.randbytes(length)
        kind = rng.choice(
            [kind for kind in FrameKind if kind.name.startswith(("WRITE", "SEND", "READ_"))]
        )
        if kind == FrameKind.READ_RESPONSE:
            peer.post(WrOpcode.RDMA_READ, length, offset)
            reads += 1
        elif kind != FrameKind.WRITE:
            peer.post(None, length, offset)
        fields = {"key": peer.region.rkey, "received": reads, "address": peer.region.addr}
        yield b"", {**fields, "kind": FrameKind.READ, "length": min(length, 64)}
        for _ in range(rng.randint(0, 3) if peer.qp.record["completes_when_sent"] else 0):
            pushed = rng.randbytes(rng.choice((0, 1, 100, 100, 4096, MAX_TCP_FRAME_BYTES)))
            yield pushed, {**fields, "kind": FrameKind.PUSH}
        for at in range(0, max(length, 1), MAX_TCP_FRAME_BYTES):
            place = {"kind": kind, "address": peer.region.addr + offset + at, "length": length - at}
            yield data[at : at + MAX_TCP_FRAME_BYTES], {**fields, **place}


def fuzz_parser(device, seed):
    """Feed one seed's stream in random pieces: intact, with a flipped bit, or with forged fields.

    Return the kind of damage, and whether the queue pair has survived.
    """
    rng = Random(seed)
    nbytes = rng.choice((300, 4096, 4096, 2 * MAX_TCP_FRAME_BYTES + 9))
    peer = ScriptedPeer(device, nbytes, rng.choice((None, AGENT)))
    expected = bytearray(len(peer.memory))
    frames = list(_valid_frames(peer, rng, expected))
    damage = rng.choice(("none", "bit", "field", "field"))
    for _ in range(rng.randint(1, 3) if damage == "field" else 0):
        fields = rng.choice(frames)[1]
        name = rng.choice(FIELDS)
        near = max(min(fields.get(name, 0), 1 << 62), -(1 << 62)) + rng.randint(-3, 3)
        other = rng.choice(peer.regions)
        fields[name] = rng.choice((rng.choice(_EDGES), near, other.rkey, other.addr))
    data = bytearray(b"".join(frame(payload, **fields) for payload, fields in frames))
    if damage == "bit":
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    cuts = sorted(rng.choices(range(len(data)), k=rng.randint(0, 20)))
    for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True):
        peer.feed(data[start:end])
    has_survived = peer.qp.state is QpState.RTS
    assert peer.has_intact_guards()
    if damage == "none":
        assert has_survived
        assert peer.memory.tobytes() == expected
        assert set(peer.statuses()) <= {WcStatus.SUCCESS}
    assert damage != "bit" or not has_survived
    if has_survived:  # a READ of each pushed command, with whatever its pieces claim
        for offset in peer.receive_offsets:
            peer.post(WrOpcode.RDMA_READ, 1, imm=peer.region.addr + offset)
        assert peer.has_intact_guards()
    peer.close()
    assert lent_buffers(device) == 0
    return damage, has_survived
