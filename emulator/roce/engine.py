"""``RoceEngine``: the transport engine of one NIC port, sans-IO.

It takes frames and the time, and fills bursts of frames to send. It reads no clock, opens no socket
and uses only the random generator it is given. The caller must serialise all calls.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from emulator.roce._completion_kernels import take_event
from emulator.roce._queue_kernels import take_ready_cq
from emulator.roce._receive_kernels import receive_burst
from emulator.roce._transmit_kernels import next_deadline, transmit_burst
from emulator.roce.completion_queues import CqTable, SrqTable
from emulator.roce.congestion.settings import DcqcnSettings
from emulator.roce.congestion.state import CongestionAlgorithm
from emulator.roce.queue_pairs import EngineObserver, QpTable
from emulator.roce.regions import RegionTable
from emulator.roce.state import COUNTER_NAMES, COUNTERS, EVENT, MAX_EVENTS, MKEY_USE, NIC, Nic
from emulator.wire import bth
from emulator.wire._icrc_kernels import ICRC_WORK
from emulator.wire.frames import FRAME, USUAL_PRIORITIES, Burst, dscp_bits
from kvlane.base.seams import Rng
from kvlane.kernels.native.records import Address, Function
from kvlane.transport.verbs.enums import EventType, Mtu
from kvlane.transport.verbs.records import new_records

DEFAULT_PKEY = bth.DEFAULT_PKEY
_ECT0, _USUAL_DCQCN = 2, DcqcnSettings()
_SCRATCH_BYTES = 256


@dataclass(frozen=True, slots=True)
class EngineLimits:
    """Sizes of the transport engine's tables."""

    max_qps: int = 1024
    """A power of two: the low bits of a QP number are its index."""
    max_cqs: int = 1024
    max_srqs: int = 256
    max_mrs: int = 4096


@dataclass(frozen=True, slots=True)
class AsyncEvent:
    """An asynchronous event (IBTA 1.7 section 11.6.3)."""

    event: EventType
    subject: int
    """Number of the affected QP, or index of the affected CQ or SRQ."""


class RoceEngine:
    """QPs, CQs and memory regions of one port, and the packets between them."""

    def __init__(
        self,
        *,
        gid: bytes,
        source_port: int,
        window_bytes: int,
        rng: Rng,
        port_mtu: Mtu = Mtu.MTU_4096,
        more_gids: Sequence[bytes] = (),
        limits: EngineLimits = EngineLimits(),
    ) -> None:
        self.gid = gid
        self.gids = (gid, *more_gids)
        """The GID table, indexed by a path's ``sgid_index``."""
        self.port_mtu = port_mtu
        """The upper limit for a path MTU and for a datagram's length."""
        self.limits = limits
        self.priority_of: Sequence[int] = USUAL_PRIORITIES
        """The priority of each DSCP."""
        self._nic = new_records(NIC, 1)
        self.address: Address[Nic] = Address(self._nic.ctypes.data)
        """The record for kernels that drive the transport engine."""
        self._state = self._nic[0]
        self.regions = RegionTable(limits.max_mrs, rng)
        self.cqs = CqTable(limits.max_cqs, self._state)
        self.srqs = SrqTable(limits.max_srqs, self._state)
        self.qps = QpTable(limits.max_qps, self._state, self.gids, window_bytes, rng)
        self._counters = new_records(COUNTERS, 1)
        self._events = new_records(EVENT, MAX_EVENTS)
        self._event = new_records(EVENT, 1)
        self._scratch = np.zeros(_SCRATCH_BYTES, np.uint8)
        self._icrc = new_records(ICRC_WORK, 1)
        self._mkey_use = new_records(MKEY_USE, 1)
        self._tx: Burst | None = None
        self._observer: EngineObserver | None = None
        nic = self._state
        nic.qps = self.qps.table.ctypes.data
        nic.qp_capacity = self.limits.max_qps
        nic.cqs = self.cqs.table.ctypes.data
        nic.srqs = self.srqs.table.ctypes.data
        nic.mrs = self.regions.table.ctypes.data
        nic.mr_capacity = self.limits.max_mrs
        nic.key_index_mask = self.regions.index_mask
        nic.counters = self._counters.ctypes.data
        nic.events = self._events.ctypes.data
        nic.scratch = self._scratch.ctypes.data
        nic.icrc = self._icrc.ctypes.data
        nic.mkey_use = self._mkey_use.ctypes.data
        nic.source_port = source_port
        nic.pkey = DEFAULT_PKEY
        nic.port_mtu = self.port_mtu.nbytes

    def enable_congestion_control(
        self,
        line_rate_bps: int,
        algorithm: CongestionAlgorithm = CongestionAlgorithm.DCQCN,
        dcqcn: DcqcnSettings = _USUAL_DCQCN,
    ) -> None:
        """Turn on ECN and CNPs; queue pairs that connect afterwards slow down on a CNP."""
        self._state.ecn = 1
        self._state.cnp_interval_ns = 1000 * dcqcn.min_time_between_cnps
        self._state.cnp_tos = dcqcn.cnp_dscp << 2 | _ECT0
        self.qps.line_rate_bps, self.qps.dcqcn = line_rate_bps, dcqcn
        self.qps.congestion_algorithm = algorithm

    def pause(self, priorities: int) -> None:
        """Send nothing in the priorities whose bits are set, until the next call."""
        self._state["paused"] = priorities and dscp_bits(priorities, self.priority_of)

    def reach_others(
        self, context: Address[Any], read: Address[Function], write: Address[Function]
    ) -> None:
        """Set the functions that copy from and to regions of other processes."""
        nic = self._state
        nic.foreign, nic.foreign_read, nic.foreign_write = context, read, write

    def use_mkeys(self, context: Address[Any], use: Address[Function], inflow_bytes: int) -> None:
        """Set the function that ``NIC.on_mkey`` describes, and the size of ``Qp.inflows``."""
        assert not self._state.qp_high
        self._state.engines, self._state.on_mkey = context, use
        self.qps.inflow_bytes = inflow_bytes

    def tell_steps(self, address: Address[Function]) -> None:
        """Set the function that ``NIC.on_step`` describes."""
        self._state.on_step = address

    def name_callers(self, origin: Callable[[], int]) -> None:
        """Have each object note its **origin**: a number for the source line that made it."""
        self.regions.origin = self.cqs.origin = self.qps.origin = origin

    def tell_failures(self, address: Address[Function]) -> None:
        """Set the function that ``NIC.on_failure`` describes."""
        self._state.on_failure = address

    def current_frame(self) -> bytes:
        """Copy the frame that is being processed. Only that function may call this."""
        return ctypes.string_at(int(self._state.rx_frame), int(self._state.rx_frame_bytes))

    def observe(self, observer: EngineObserver | None) -> None:
        """Replace the observer; ``None`` removes it."""
        self._observer = observer
        self._state.observed = observer is not None
        self.qps.observer = observer

    def receive(self, burst: Burst, now: int) -> None:
        """Process the frames of a received burst."""
        observer = self._observer
        if observer is None:
            receive_burst(self._state, burst.frames_addr, burst.arena_addr, burst.count, now)
            return
        for index in range(burst.count):
            observer.before_receive(burst, index)
            frame = burst.frames_addr + index * FRAME.itemsize
            receive_burst(self._state, frame, burst.arena_addr, 1, now)
            observer.after_receive(burst, index, now)

    def transmit(self, burst: Burst, now: int) -> int:
        """Fill an empty burst with the frames that are due; return their number."""
        if burst is not self._tx:
            self.aim_at(burst)
        if self._observer is not None:
            self._observer.before_transmit()
        burst.count = int(transmit_burst(self._state, now))
        if self._observer is not None:
            self._observer.after_transmit(burst, now)
        return burst.count

    def aim_at(self, burst: Burst) -> None:
        """Make ``burst`` the buffer for outgoing frames."""
        self._tx = burst
        nic = self._state
        nic.tx_frames = burst.frames_addr
        nic.tx_arena = burst.arena_addr
        nic.tx_max_frames = len(burst.frames)
        nic.tx_max_bytes = len(burst.arena)

    def next_deadline(self) -> int:
        """Return the latest time for the next ``transmit``, in ns; 0 means at once."""
        return int(next_deadline(self._state))

    @property
    def completions(self) -> int:
        """Completions pushed so far, polled or not."""
        return int(self._state.completions)

    def take_ready_cqs(self) -> list[int]:
        """Completion queues that have become ready since they were armed, each once."""
        ready: list[int] = []
        while self._state.cq_events:
            index = int(take_ready_cq(self._state, self.limits.max_cqs))
            if index >= 0:
                ready.append(index)
        return ready

    def take_events(self) -> list[AsyncEvent]:
        """Asynchronous events since the last call, oldest first."""
        events: list[AsyncEvent] = []
        while self._state.event_head != self._state.event_tail and take_event(
            self._state, self._event[0]
        ):
            event = self._event[0]
            events.append(AsyncEvent(EventType(int(event.event)), int(event.subject)))
        return events

    def counters(self) -> dict[str, int]:
        """All counters of the port by name."""
        return {name: int(self._counters[name][0]) for name in COUNTER_NAMES}
