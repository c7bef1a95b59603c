"""Queue pairs of a NIC: creating, modifying, posting, destroying."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Protocol

import numpy as np

from emulator.roce import _queue_kernels as queues
from emulator.roce._completion_kernels import end_users_of_failed_cqs, enter_error, stop_answering
from emulator.roce._emit_kernels import entropy_port
from emulator.roce._mark_kernels import MARKS_IN_A_WORD
from emulator.roce._pacing_kernels import start_pacing
from emulator.roce._psn_kernels import PSN_MASK
from emulator.roce._requester_kernels import is_draining
from emulator.roce.attributes import (
    FIELD_OF_BIT,
    QpAttributes,
    QpCaps,
    QpMask,
    require_modify,
    require_values,
)
from emulator.roce.completion_queues import UNSOUND_TEXT
from emulator.roce.congestion._dcqcn_kernels import DCQCN
from emulator.roce.congestion.settings import DcqcnSettings
from emulator.roce.congestion.state import CC_WORDS, CongestionAlgorithm
from emulator.roce.state import (
    ATOMIC_RESULT,
    JOB,
    MAX_INLINE_BYTES,
    MAX_RD_ATOMIC,
    MAX_READ_JOBS,
    MAX_SGE,
    QP,
    RQE,
    WQE,
)
from emulator.wire.bth import DEFAULT_PKEY
from emulator.wire.frames import Burst
from emulator.wire.gid import gid_halves
from kvlane.base.seams import Rng
from kvlane.errors import CapacityError, QueueFullError, VerbsError
from kvlane.transport.verbs.enums import Mtu, QpState, QpType, WcStatus
from kvlane.transport.verbs.records import RecordArray, new_records

_FIRST_QPN = 0x100
"""Numbers 0 and 1 are the management queue pairs; starting well above makes traces clearer."""
_ACK_TIMEOUT_UNIT_NS = 4096
"""Local ACK timeout is 4.096 us x 2^code (IBTA 1.7 section 9.9.2.1.1)."""
_MIN_WINDOW_PACKETS = 8
MAX_WINDOW_BYTES = 512 * 1024
"""Limit of a queue pair's unacknowledged request data. It covers a loopback's delay, and is small
because everything after a lost packet is retransmitted."""
MAX_READ_WINDOW_BYTES = 2 * 1024 * 1024
"""READ data that a queue pair may have asked for and not yet received."""


class QpTable:
    """Records of queue pairs, with the rings that they point to."""

    def __init__(
        self, capacity: int, nic: Any, gids: Sequence[bytes], window_bytes: int, rng: Rng
    ) -> None:
        if capacity & (capacity - 1):
            raise VerbsError(f"max_qps must be a power of two, not {capacity}")
        self.table = new_records(QP, capacity)
        self._marks = np.zeros((2, max(capacity, MARKS_IN_A_WORD)), np.uint8)
        nic.busy_qps = self._marks[0].ctypes.data
        nic.moved_qps = self._marks[1].ctypes.data
        self._lowest_free = 2
        """No free index lies below this one. 0 and 1 are reserved for QP0 and QP1."""
        self._nic = nic
        self._gids = gids
        self._window_bytes = window_bytes
        self._rng = rng
        # Start at a random number: a peer may still use the QP numbers of an earlier process.
        self._epoch = rng.getrandbits(24)
        self._memory: dict[int, tuple[Any, ...]] = {}
        self._attributes: dict[int, QpAttributes] = {}
        self._caps: dict[int, QpCaps] = {}
        self.observer: EngineObserver | None = None
        """Called after every modify; set by ``RoceEngine.observe``."""
        self.origin: Callable[[], int] = int
        self.pkeys: Sequence[int] = (DEFAULT_PKEY,)
        """The port's P_Key table."""
        self.line_rate_bps = 0
        """The highest rate of a connected queue pair under congestion control."""
        self.congestion_algorithm = CongestionAlgorithm.NONE
        """The algorithm for queue pairs that connect from now on."""
        self.dcqcn = DcqcnSettings()
        self.inflow_bytes = 0
        self.forgives = False
        """Like soft-RoCE, take more attributes without a transition, and more READs than agreed."""
        self.longest_backoff_ns = 1 << 62
        """Retries wait ever longer for an acknowledgement, but a longer timeout than this stays."""

    def create(
        self,
        kind: QpType,
        *,
        pd: int,
        send_cq: int,
        recv_cq: int,
        caps: QpCaps,
        srq: int = -1,
        sq_sig_all: bool = False,
        number: int | None = None,
    ) -> int:
        """Create a queue pair in RESET; return its index. ``number`` is for management QPs."""
        if not 0 <= caps.max_inline_data <= MAX_INLINE_BYTES:
            raise VerbsError(f"max_inline_data is at most {MAX_INLINE_BYTES}")
        if max(caps.max_send_sge, caps.max_recv_sge) > MAX_SGE:
            raise VerbsError(f"a work request has at most {MAX_SGE} elements")
        index = self._free_index() if number is None else number
        self.table[index] = np.zeros((), QP)
        qp = self.table[index]
        qp.qpn = self._new_number(index) if number is None else number
        qp.kind = int(kind)
        qp.pd = pd
        qp.send_cq, qp.recv_cq, qp.srq = send_cq, recv_cq, srq
        qp.sq_sig_all = int(sq_sig_all)
        qp.pkey = self._nic.pkey
        qp.local_hi, qp.local_lo = gid_halves(self._gids[0])
        self._allocate_rings(index, caps)
        self._caps[index] = caps
        self.clear(index)
        qp.origin = self.origin()
        qp.in_use = 1
        self._nic.qp_high = max(int(self._nic.qp_high), index + 1)
        return index

    @property
    def used(self) -> RecordArray:
        """The start of the table, up to the last queue pair."""
        used: RecordArray = self.table[: int(self._nic.qp_high)].view(np.recarray)
        return used

    def _free_index(self) -> int:
        in_use = self.table.in_use
        while self._lowest_free < len(in_use) and in_use[self._lowest_free]:
            self._lowest_free += 1
        if self._lowest_free >= len(in_use):
            raise CapacityError(f"all {len(in_use) - 2} queue pairs are in use")
        return self._lowest_free

    def _new_number(self, index: int) -> int:
        """Return a fresh QP number, so that late packets for a destroyed QP match nothing."""
        epochs = (1 << 24) // len(self.table) - 1
        self._epoch = self._epoch % epochs + 1
        number = self._epoch * len(self.table) + index
        return number if number >= _FIRST_QPN else number + len(self.table)

    def _allocate_rings(self, index: int, caps: QpCaps) -> None:
        qp = self.table[index]
        send_ring = new_records(WQE, max(1, caps.max_send_wr))
        recv_ring = new_records(RQE, max(1, caps.max_recv_wr))
        inline = np.zeros(len(send_ring) * MAX_INLINE_BYTES, np.uint8)
        inbox, jobs = new_records(RQE, 1), new_records(JOB, MAX_READ_JOBS)
        atomics, cc = new_records(ATOMIC_RESULT, MAX_RD_ATOMIC), np.zeros(CC_WORDS, np.int64)
        inflows = np.zeros(2 * self.inflow_bytes, np.uint8)
        self._memory[index] = (send_ring, recv_ring, inline, inbox, jobs, atomics, cc, inflows)
        qp.sq, qp.sq_size = send_ring.ctypes.data, len(send_ring)
        qp.rq, qp.rq_size = recv_ring.ctypes.data, len(recv_ring)
        qp.inline_data, qp.inflows = inline.ctypes.data, inflows.ctypes.data
        qp.inbox, qp.jobs = inbox.ctypes.data, jobs.ctypes.data
        qp.atomics, qp.cc = atomics.ctypes.data, cc.ctypes.data

    def clear(self, index: int) -> None:
        """Reset the queue pair to its state after creation. Its completions stay."""
        qp = self.table[index]
        kept = {name: qp[name] for name in _KEPT_BY_RESET}
        self.table[index] = np.zeros((), QP)
        for name, value in kept.items():
            self.table[index][name] = value
        atomics, cc = self._memory[index][5:7]
        atomics[:] = np.zeros((), ATOMIC_RESULT)
        cc[:] = 0
        self._marks[:, index] = 1
        self._attributes[index] = QpAttributes()

    def destroy(self, index: int) -> None:
        """Free a queue pair and discard its completions; it accesses no memory afterwards."""
        self._require(index)
        qp = self.table[index]
        qp.in_use = 0
        qp.origin = self.origin()
        self._lowest_free = max(2, min(self._lowest_free, index))
        qp.state = int(QpState.RESET)
        for cq in {int(qp.send_cq), int(qp.recv_cq)}:
            queues.purge_cq(self._nic, cq, int(qp.qpn))
        self._memory.pop(index)
        self._attributes.pop(index)
        self._caps.pop(index)
        while self._nic.qp_high > 0 and not self.table[self._nic.qp_high - 1].in_use:
            self._nic.qp_high -= 1

    def fail(self, index: int) -> None:
        """Move the queue pair to ERR and flush both queues."""
        stop_answering(self.table[index])
        enter_error(self._nic, self.table[index])
        end_users_of_failed_cqs(self._nic)

    def inject_status(self, index: int, status: WcStatus, ahead: int = 0) -> None:
        """Have a send fail unsent: the next one that is posted, or one ``ahead`` of that.

        While an earlier send is still to fail so, this one is left to the flush.
        """
        qp = self.table[index]
        if not qp.injected_status or qp.injected_at < qp.sq_head:
            qp.injected_status = int(status)
            qp.injected_at = qp.sq_tail + ahead

    def state(self, index: int) -> QpState:
        """Return the current state."""
        return QpState(int(self.table[index].state))

    def number(self, index: int) -> int:
        """Return the QP number, by which peers address the queue pair."""
        return int(self.table[index].qpn)

    def is_draining(self, index: int) -> bool:
        """Return whether the queue pair is in SQD and has started work left."""
        return bool(is_draining(self.table[index]))

    def send_at(self, qp: Any, position: int) -> Any:
        """Return the ``WQE`` at a position of the send queue of a ``QP`` record."""
        return self._memory[qp.qpn % len(self.table)][0][position % qp.sq_size]

    def origin_of_packet(self, qpn: int, psn: int) -> int:
        """Return the origin of the send that has a PSN, or 0. This needs no lock."""
        qp = self.table[qpn % len(self.table)]
        if qp.qpn != qpn or not (memory := self._memory.get(qpn % len(self.table))):
            return 0
        sends = memory[0][: qp.sq_tail]
        spans = (sends.last_psn - sends.first_psn) & PSN_MASK
        has_it = (sends.assigned != 0) & ((psn - sends.first_psn) & PSN_MASK <= spans)
        return int(next(iter(sends.origin[has_it]), 0))

    def oldest_job(self, qp: Any) -> Any:
        """Return the ``JOB`` that a ``QP`` record is answering."""
        return self._memory[qp.qpn % len(self.table)][4][qp.job_head % MAX_READ_JOBS]

    def next_receive(self, qp: Any) -> Any:
        """Return the ``RQE`` at the head of the receive queue of a ``QP`` record."""
        return self._memory[qp.qpn % len(self.table)][1][qp.rq_head % qp.rq_size]

    def current_receive(self, qp: Any) -> Any:
        """Return the ``RQE`` that a ``QP`` record's last message has taken."""
        return self._memory[qp.qpn % len(self.table)][3][0]

    def draw_psn(self) -> int:
        """Draw a random first PSN for a new connection."""
        return self._rng.getrandbits(24)

    def query(self, index: int) -> tuple[QpAttributes, QpCaps]:
        """Return the current attributes and sizes."""
        self._require(index)
        attributes = replace(self._attributes[index], qp_state=self.state(index))
        qp = self.table[index]
        if attributes.qp_state not in (QpState.RESET, QpState.INIT):
            attributes.rq_psn = int(qp.expected_psn)
        if attributes.qp_state in (QpState.RTS, QpState.SQD):
            attributes.sq_psn = int(qp.next_psn)
        return attributes, self._caps[index]

    def modify(self, index: int, new: QpAttributes, mask: QpMask) -> None:
        """Change attributes and state, all or nothing; ``VerbsError`` says what is missing."""
        self._require(index)
        current = self.state(index)
        wanted = new.qp_state if mask & QpMask.STATE else current
        kind = QpType(int(self.table[index].kind))
        require_modify(kind, current, wanted, mask, forgives=self.forgives)
        require_values(new, mask, Mtu.from_bytes_size(int(self._nic.port_mtu)), len(self.pkeys))
        if mask & QpMask.AV and new.ah.sgid_index >= len(self._gids):
            raise VerbsError(f"ah.sgid_index: the port has no GID {new.ah.sgid_index}")
        if wanted == QpState.RESET:
            for cq in {int(self.table[index].send_cq), int(self.table[index].recv_cq)}:
                queues.purge_cq(self._nic, cq, self.number(index))
            self.clear(index)
        else:
            self._apply(index, new, mask)
            if wanted == QpState.ERR:
                self.fail(index)
            elif mask & QpMask.STATE:
                self.table[index].state = int(wanted)
        self.table[index].origin = self.origin()
        self._marks[:, index] = 1
        if self.observer is not None:
            self.observer.state_modified(index, current)

    def _apply(self, index: int, new: QpAttributes, mask: QpMask) -> None:
        """Save the attributes in ``mask``, and write them into the ``QP`` record."""
        qp, known = self.table[index], self._attributes[index]
        for bit, name in FIELD_OF_BIT.items():
            if mask & bit:
                setattr(known, name, getattr(new, name))
        if mask & QpMask.ACCESS_FLAGS:
            qp.access = int(known.qp_access_flags)
        if mask & QpMask.PKEY_INDEX:
            qp.pkey = self.pkeys[known.pkey_index]
        if mask & QpMask.QKEY:
            qp.qkey = known.qkey
        if mask & QpMask.AV:
            self._apply_path(index)
        if mask & QpMask.PATH_MTU:
            qp.mtu = Mtu(known.path_mtu).nbytes
            qp.window = self._window_packets(MAX_WINDOW_BYTES, int(qp.mtu))
            qp.read_window = self._window_packets(MAX_READ_WINDOW_BYTES, int(qp.mtu))
        if mask & QpMask.DEST_QPN:
            qp.remote_qpn = known.dest_qp_num
        if mask & QpMask.RQ_PSN:
            qp.expected_psn = known.rq_psn & 0xFFFFFF
        if mask & QpMask.SQ_PSN:
            qp.next_psn = qp.tx_psn = qp.high_psn = known.sq_psn & 0xFFFFFF
            qp.una_psn = qp.asked_psn = qp.next_psn
        if mask & QpMask.EN_SQD_ASYNC_NOTIFY:
            qp.drain_notify = known.en_sqd_async_notify
        if mask & QpMask.TIMEOUT:
            qp.ack_timeout_ns = _ACK_TIMEOUT_UNIT_NS << known.timeout if known.timeout else 0
            qp.longest_timeout_ns = max(int(qp.ack_timeout_ns), self.longest_backoff_ns)
        if mask & QpMask.RETRY_CNT:
            qp.retry_count = qp.retries_left = known.retry_cnt
        if mask & QpMask.RNR_RETRY:
            qp.rnr_retry_count = qp.rnr_retries_left = known.rnr_retry
        if mask & QpMask.MAX_QP_RD_ATOMIC:
            qp.max_rd_atomic = known.max_rd_atomic
        if mask & QpMask.MAX_DEST_RD_ATOMIC:
            agreed = known.max_dest_rd_atomic
            qp.max_dest_rd_atomic = MAX_RD_ATOMIC if agreed and self.forgives else agreed
        if mask & QpMask.MIN_RNR_TIMER:
            qp.min_rnr_timer = known.min_rnr_timer
        flow = entropy_port(int(qp.flow_label), int(qp.qpn), int(qp.remote_qpn))
        qp.source_port = int(self._nic.source_port or flow)
        if qp.kind == QpType.UD and not qp.mtu:  # UD has no path MTU and uses the port's
            qp.mtu, qp.window = self._nic.port_mtu, 1 << 22

    def _apply_path(self, index: int) -> None:
        qp, path = self.table[index], self._attributes[index].ah
        qp.local_hi, qp.local_lo = gid_halves(self._gids[path.sgid_index])
        qp.remote_hi, qp.remote_lo = gid_halves(path.dgid)
        qp.remote_port = path.udp_port
        qp.traffic_class = path.traffic_class
        qp.flow_label = path.flow_label
        if self.congestion_algorithm is CongestionAlgorithm.DCQCN:
            self.dcqcn.write_into(self._memory[index][6][: DCQCN.itemsize // 8].view(DCQCN))
        start_pacing(qp, int(self.congestion_algorithm), self.line_rate_bps)

    def cut_reads(self, index: int) -> None:
        """Make a connected queue pair request a READ in parts that the link's buffer holds."""
        qp = self.table[index]
        qp.read_part = self._window_packets(self._window_bytes, int(qp.mtu))

    def _window_packets(self, limit_bytes: int, mtu_bytes: int) -> int:
        return max(_MIN_WINDOW_PACKETS, min(self._window_bytes, limit_bytes) // mtu_bytes)

    def post_send(self, index: int, requests: RecordArray) -> None:
        """Post SEND_WR records, all or none; in SQE and ERR they are flushed at once."""
        self._require_posted(queues.post_send(self._nic, index, requests), index)

    def post_work(self, index: int, works: RecordArray) -> None:
        """Post WQE records, all or none; in SQE and ERR they are flushed at once."""
        self._require_posted(queues.post_work(self._nic, index, works), index)

    def post_recv(self, index: int, requests: RecordArray) -> None:
        """Post RECV_WR records, all or none; in ERR they are flushed at once."""
        self._require_posted(queues.post_recv(self._nic, index, requests), index)

    def post_receives(self, index: int, entries: RecordArray) -> None:
        """Post RQE records, all or none; in ERR they are flushed at once."""
        self._require_posted(queues.post_receives(self._nic, index, entries), index)

    def _require(self, index: int) -> None:
        if not self.table[index].in_use:
            raise VerbsError("the queue pair has been destroyed")

    def _require_posted(self, result: int, index: int) -> None:
        if result == queues.POSTED:
            return
        if result == queues.QUEUE_FULL:
            raise QueueFullError("more work requests than the queue has free entries")
        if result == queues.TOO_LONG:
            raise VerbsError(f"inline data has at most {MAX_INLINE_BYTES} bytes")
        if result == queues.UNSOUND:
            raise VerbsError(UNSOUND_TEXT)
        raise VerbsError(f"nothing can be posted: the queue pair is in {self.state(index).name}")


_KEPT_BY_RESET = (
    *("qpn", "in_use", "kind", "pd", "send_cq", "recv_cq", "srq", "sq_sig_all", "pkey"),
    *("local_hi", "local_lo", "inflows", "stops_at_bad_field"),
    *("sq", "sq_size", "rq", "rq_size", "inline_data", "inbox", "jobs", "atomics", "cc"),
)


class EngineObserver(Protocol):
    """Callbacks before and after each step of a transport engine; they must not raise.

    Kernels cannot call Python, so an observer compares the state before and after. While an
    observer is set, received frames are processed one at a time.
    """

    def before_receive(self, burst: Burst, index: int) -> None:
        """Frame ``index`` of a burst is about to be processed."""

    def after_receive(self, burst: Burst, index: int, now: int) -> None:
        """The frame has been processed."""

    def before_transmit(self) -> None:
        """A burst is about to be filled."""

    def after_transmit(self, burst: Burst, now: int) -> None:
        """The burst has been filled."""

    def state_modified(self, index: int, before: QpState) -> None:
        """A modify has succeeded on queue pair ``index``, which was in state ``before``."""
