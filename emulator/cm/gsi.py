"""Queue pair 1 of a NIC: sends and receives MADs (IBTA 1.7 section 10.2.5)."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from emulator.cm.manager import OutgoingMad
from emulator.nic.softnic import SoftNic
from emulator.roce._datagram_kernels import GRH_BYTES
from emulator.roce.attributes import REQUIRED, QpAttributes, QpCaps, QpMask
from emulator.roce.state import ARM_NEXT, RQE, WQE
from emulator.wire.gid import gid_halves, source_index
from emulator.wire.mad import GSI_QKEY, GSI_QPN, MAD_BYTES
from kvlane.errors import QueueFullError
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.verbs.enums import (
    AccessFlags,
    QpState,
    QpType,
    SendFlags,
    WcOpcode,
    WcStatus,
    WrOpcode,
)
from kvlane.transport.verbs.records import WC, RecordArray, new_records

_RECEIVES = 256
"""Number of receive buffers; further MADs are lost until the next poll, and their senders retry."""
_SENDS = 256
_BUFFER_BYTES = GRH_BYTES + MAD_BYTES
_IPV4_MAPPED_PREFIX = bytes(10) + b"\xff\xff"
_START_STATES = (QpState.RESET, QpState.INIT, QpState.RTR, QpState.RTS)


def sender_gid(header: bytes) -> bytes:
    """Return the source GID from a datagram's 40-byte header (Linux's ``rdma_network_hdr``)."""
    if header[0] >> 4 == 6:
        return header[8:24]
    return _IPV4_MAPPED_PREFIX + header[32:36]


class GsiQueuePair:
    """The general services interface of one NIC; there can be only one."""

    def __init__(self, nic: SoftNic, pd: int) -> None:
        self._nic = nic
        self._gids = nic.link.gids
        self._buffers = np.zeros((_RECEIVES, _BUFFER_BYTES), np.uint8)
        self._outbox = np.zeros((_SENDS, MAD_BYTES), np.uint8)
        self._completions = new_records(WC, _RECEIVES)
        caps = QpCaps(max_send_wr=_SENDS, max_recv_wr=_RECEIVES, max_inline_data=MAD_BYTES)
        with nic.engine() as engine:
            address, nbytes = int(self._buffers.ctypes.data), self._buffers.nbytes
            access = AccessFlags.LOCAL_WRITE
            self._key = engine.regions.register(address, nbytes, access, pd, self._buffers)
            self.cq = engine.cqs.create(_RECEIVES + _SENDS)
            self._qp = engine.qps.create(
                QpType.UD, pd=pd, send_cq=self.cq, recv_cq=self.cq, caps=caps, number=GSI_QPN
            )
            for before, after in itertools.pairwise(_START_STATES):
                attributes = QpAttributes(qp_state=after, qkey=GSI_QKEY)
                needed = REQUIRED[before, after][QpType.UD]
                engine.qps.modify(self._qp, attributes, QpMask.STATE | needed)
        self._post_receives(range(_RECEIVES))

    def arm(self) -> None:
        """Request a notification of the next MAD."""
        with self._nic.engine() as engine:
            engine.cqs.arm(self.cq, ARM_NEXT)

    def receive(self) -> list[tuple[bytes, bytes]]:
        """Return the MADs that have arrived, as (sender's GID, MAD)."""
        out = self._completions
        count = self._nic.poll_cq(self.cq, out)
        arrived: list[tuple[bytes, bytes]] = []
        free: list[int] = []
        for wc in out[:count]:
            if wc.opcode != WcOpcode.RECV or wc.status != WcStatus.SUCCESS:
                continue
            data = self._buffers[int(wc.wr_id), : int(wc.byte_len)].tobytes()
            arrived.append((sender_gid(data[:GRH_BYTES]), data[GRH_BYTES:]))
            free.append(int(wc.wr_id))
        self._post_receives(free)
        return arrived

    def send(self, mads: Sequence[OutgoingMad]) -> None:
        """Send MADs. A MAD that does not fit the send queue is lost, and the protocol retries."""
        batch = mads[:_SENDS]
        if not batch:
            return
        works = new_records(WQE, len(batch))
        for index, mad in enumerate(batch):
            self._outbox[index] = np.frombuffer(mad.data, np.uint8)
            work = works[index]
            work.opcode = WrOpcode.SEND
            # Inline, so that the outbox can be reused right after the post.
            work.send_flags = SendFlags.INLINE
            work.ud_hi, work.ud_lo = gid_halves(mad.gid)
            local = self._gids[source_index(self._gids, mad.gid)]
            work.ud_local_hi, work.ud_local_lo = gid_halves(local)
            work.ud_port = self._nic.link.udp_port if mad.gid in self._gids else ROCE_V2_UDP_PORT
            work.ud_qpn, work.ud_qkey = GSI_QPN, GSI_QKEY
            _put_element(work, int(self._outbox[index].ctypes.data), MAD_BYTES, 0)
        with self._nic.engine() as engine, suppress(QueueFullError):
            for index in range(len(works)):
                engine.qps.post_work(self._qp, works[index : index + 1])

    def _post_receives(self, indices: Sequence[int]) -> None:
        if not indices:
            return
        entries = new_records(RQE, len(indices))
        for entry, index in zip(entries, indices, strict=True):
            entry.wr_id = index
            _put_element(entry, int(self._buffers[index].ctypes.data), _BUFFER_BYTES, self._key)
        with self._nic.engine() as engine:
            engine.qps.post_receives(self._qp, entries)


def _put_element(record: RecordArray, addr: int, length: int, lkey: int) -> None:
    record.num_sge, record.length = 1, length
    record.sge_addr[0], record.sge_length[0], record.sge_lkey[0] = addr, length, lkey
