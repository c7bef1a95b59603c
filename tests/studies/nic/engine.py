"""The transport engine alone, as a reference: both ends of a WRITE, without sockets."""

from __future__ import annotations

import itertools
import random
import time

import numpy as np

from emulator.roce.attributes import REQUIRED, AddressHandle, QpAttributes, QpCaps, QpMask
from emulator.roce.engine import RoceEngine
from emulator.roce.state import MAX_RD_ATOMIC
from emulator.wire.frames import Burst
from kvlane.transport.verbs.enums import AccessFlags, Mtu, QpState, QpType, SendFlags, WrOpcode
from kvlane.transport.verbs.records import SEND_WR, WC, RecordArray, new_records

MESSAGE_BYTES = 1 << 20
MESSAGES_PER_ROUND = 64
_ACCESS = (
    AccessFlags.LOCAL_WRITE
    | AccessFlags.REMOTE_WRITE
    | AccessFlags.REMOTE_READ
    | AccessFlags.REMOTE_ATOMIC
)
_STATES = (QpState.RESET, QpState.INIT, QpState.RTR, QpState.RTS)


class BareEnd:
    """A transport engine with one queue pair and one region."""

    def __init__(self, engine: RoceEngine, depth: int = 8) -> None:
        self.engine = engine
        self.memory = np.ones(MESSAGE_BYTES, np.uint8)
        self.addr = int(self.memory.ctypes.data)
        self.key = self.engine.regions.register(self.addr, MESSAGE_BYTES, _ACCESS, 1, self.memory)
        self.cq = self.engine.cqs.create(depth)
        self.qp = self.engine.qps.create(
            QpType.RC, pd=1, send_cq=self.cq, recv_cq=self.cq, caps=QpCaps(depth, depth)
        )
        self.burst = Burst(256, 256 * 1024)

    def connect(self, peer: BareEnd, mtu: Mtu) -> None:
        """Bring the queue pair to RTS."""
        attributes = QpAttributes(
            qp_access_flags=int(_ACCESS),
            ah=AddressHandle(dgid=peer.engine.gid),
            path_mtu=int(mtu),
            dest_qp_num=peer.engine.qps.number(peer.qp),
            max_rd_atomic=MAX_RD_ATOMIC,
            max_dest_rd_atomic=MAX_RD_ATOMIC,
            timeout=14,
            retry_cnt=7,
            rnr_retry=7,
        )
        for before, after in itertools.pairwise(_STATES):
            attributes.qp_state = after
            mask = QpMask.STATE | REQUIRED[before, after][QpType.RC]
            self.engine.qps.modify(self.qp, attributes, mask)

    def requests(self, peer: BareEnd, opcode: WrOpcode, nbytes: int, count: int = 1) -> RecordArray:
        """Return equal, signaled requests between the two regions."""
        request = new_records(SEND_WR, count)
        request.opcode = int(opcode)
        request.send_flags = int(SendFlags.SIGNALED)
        request.local_addr, request.length, request.lkey = self.addr, nbytes, self.key
        request.remote_addr, request.rkey = peer.addr, peer.key
        return request


def _unlinked(last_byte: int) -> RoceEngine:
    gid = bytes(10) + b"\xff\xff" + bytes((10, 0, 0, last_byte))
    return RoceEngine(gid=gid, source_port=0, window_bytes=1 << 20, rng=random.Random(last_byte))


def packets_per_second(mtu: Mtu) -> float:
    """Return the packets per second of processor time, counting the work of both ends."""
    a, b = BareEnd(_unlinked(1)), BareEnd(_unlinked(2))
    a.connect(b, mtu)
    b.connect(a, mtu)
    done = new_records(WC, 8)
    start = 0.0
    for number in range(MESSAGES_PER_ROUND + 1):
        if number == 1:
            start = time.process_time()
        a.engine.qps.post_send(a.qp, a.requests(b, WrOpcode.RDMA_WRITE, MESSAGE_BYTES))
        now = 0
        while a.engine.cqs.poll(a.cq, done) == 0:
            now += 1000
            a.engine.transmit(a.burst, now)
            b.engine.receive(a.burst, now)
            b.engine.transmit(b.burst, now)
            a.engine.receive(b.burst, now)
    seconds = time.process_time() - start
    return MESSAGES_PER_ROUND * (MESSAGE_BYTES // mtu.nbytes) / seconds
