"""NVMe/RDMA: a port that accepts queue pairs, and the connection of one queue."""

from __future__ import annotations

import ctypes
import itertools
import logging
import struct

import numpy as np

from dpu_agent.config.nvmeof import PortAddress
from dpu_agent.features.nvmeof import wire
from dpu_agent.features.nvmeof.data.records import (
    LINK_BITS,
    POSTED,
    SEND_SLOT,
    SLOT_BITS,
    Cause,
    Wanted,
)
from dpu_agent.features.nvmeof.exchange import Buffer, Exchange
from dpu_agent.features.nvmeof.limits import MAX_QUEUE_ENTRIES, MAX_RDMA_CONNECTIONS, STALL_NS
from dpu_agent.features.nvmeof.link import ROWS_BYTES, Link, Links
from dpu_agent.features.nvmeof.queues import QueueState
from dpu_agent.features.nvmeof.wire import COMMAND, NvmeStatusError, Status
from kvlane.errors import VerbsError
from kvlane.verbs.enums import AccessFlags, WcStatus
from kvlane.verbs.listening import Listener, RdmaCaller
from kvlane.verbs.protocols import QpOptions, register_payload
from kvlane.verbs.records import RECV_WR, new_records

_MOST_READS = 16
_LOOK_EVERY_NS = 5_000_000
"""A listener without a descriptor is asked so often for new hosts while the NIC is busy."""
_BAD_LENGTH, _BAD_FORMAT, _BAD_SEND_QUEUE, _NO_RESOURCES, _BAD_READS = 1, 2, 4, 6, 7
"""The statuses of a rejection (RDMA 3.3)."""
_log = logging.getLogger(__name__)


class RdmaLink(Link):
    """The queue pair of one queue. The first lane posts and takes its work requests."""

    def __init__(self, port: RdmaPort, caller: RdmaCaller, entries: int) -> None:
        self._port, self._caller, self._device = port, caller, port.listener.device
        memory = self._device.alloc(ROWS_BYTES + entries * COMMAND.size)
        super().__init__(port.links, port.address, memory)
        self._region = self._device.register(memory, AccessFlags.LOCAL_WRITE)
        options = QpOptions(2 * POSTED + 1, entries, min(caller.reads, _MOST_READS))
        try:
            self._qp = self._device.create_qp(port.cq, options)
        except VerbsError:
            self._region.close()
            raise
        record = self.record
        record.is_rdma, record.qp, record.lkey = 1, self._qp.handle, self._region.lkey
        record.inbox, record.work_id = record.commands + ROWS_BYTES, port.enter(self.address)
        caller.on_leave = self.queue.close
        self.start()

    def accept(self, entries: int) -> None:
        """Post the receives, and accept the host."""
        receives, slots = new_records(RECV_WR, entries), np.arange(entries)
        receives.wr_id = self.record.work_id - SEND_SLOT + slots
        receives.local_addr = self.record.inbox + slots * COMMAND.size
        receives.length, receives.lkey = COMMAND.size, self._region.lkey
        self._qp.post_recv(receives)
        self._caller.accept(self._qp, wire.RDMA_REPLY.pack(0, entries))

    def tick(self) -> None:
        """Check the deadlines. An empty WRITE finds out whether a silent host's NIC is there."""
        self.queue.tick()
        is_silent = self._subsystem.now - self.record.moved_at > STALL_NS
        if is_silent and self.record.posted:
            self.queue.close("the host has stalled")
        elif is_silent and self.queue.state is not QueueState.CLOSED:
            self._want(Wanted.PROBE)

    def require_span(self, exchange: Exchange, nbytes: int) -> None:
        """Check the keyed SGL descriptor (RDMA 3.4)."""
        if exchange.command.descriptor >> 56 not in (wire.KEYED, wire.KEYED_INVALIDATING):
            raise NvmeStatusError(Status.SGL_TYPE_INVALID)
        if exchange.command.descriptor & 0xFF_FFFF < nbytes:
            raise NvmeStatusError(Status.SGL_LENGTH_INVALID)

    def lkey_of(self, buffer: Buffer) -> int:
        """Register a buffer at its first use."""
        if buffer.region is None:
            buffer.region = register_payload(self._device, buffer.memory, AccessFlags.LOCAL_WRITE)
        return buffer.region.lkey

    def close(self) -> None:
        """Destroy the queue pair, and only then end the transfers, which frees their buffers."""
        self._port.leave(self.record.work_id)
        self._qp.close()
        self._region.close()
        self._caller.close()
        self._want(Wanted.DROP)

    def fault_of(self, cause: Cause, detail: int) -> str:
        """Say why the lane has closed the connection."""
        if cause is Cause.WORK_REQUEST:
            return f"a work request has ended with {WcStatus(detail).name}"
        if cause is Cause.OVERRUN:
            return "the host has sent a short command, or overrun the queue"
        return f"the NIC has refused its work ({self._device.take_fault() or 'the queue is full'})"

    def free(self) -> None:
        """Do nothing: ``close`` has freed all."""


class RdmaPort:
    """The listener, and the completion queue of all its links."""

    def __init__(self, links: Links, listener: Listener, address: PortAddress) -> None:
        self.links, self.listener, self.address = links, listener, address
        requests = MAX_QUEUE_ENTRIES + 2 * POSTED + 1
        self.cq = listener.device.create_cq(MAX_RDMA_CONNECTIONS * requests)
        self._serials = itertools.count(1)
        bridges, calls = links.bridges, listener.device.calls
        self._target = target = bridges.record
        self._table = (ctypes.c_int64 * MAX_RDMA_CONNECTIONS).from_address(target.links)
        bridges.nic, target.cq, target.nic = listener.device, self.cq.handle, calls.context
        target.nic_progress, target.nic_poll_cq = calls.progress, calls.poll_cq
        target.nic_post_send, target.nic_post_recv = calls.post_send, calls.post_recv
        target.nic_sleep = calls.sleep
        target.nic_idle = calls.sleep if listener.fd >= 0 else bridges.callbacks.add(self._idle)

    def step(self, now: int, *, has_room: bool) -> bool:
        """Take in a new host; return whether there was one."""
        if (caller := self.listener.next_caller()) is not None:
            self._greet(caller, has_room)
            self.links.bridges.want_python()
        if self.listener.fd < 0:
            self._target.python_at = now + _LOOK_EVERY_NS
        return caller is not None

    def enter(self, queue: int) -> int:
        """Give a queue its place in the lane's table; return the work id of its sends."""
        position = list(self._table).index(0)
        self._table[position] = queue
        self._target.link_count = max(self._target.link_count, position + 1)
        return (next(self._serials) << LINK_BITS | position) << SLOT_BITS | SEND_SLOT

    def leave(self, work_id: int) -> None:
        """Take a queue out of that table."""
        self._table[work_id >> SLOT_BITS & (1 << LINK_BITS) - 1] = 0

    def _idle(self, _context: int, timeout_ns: int, wake_fd: int, _patient: int) -> int:
        """A listener without a descriptor notices new hosts in its own wait."""
        self.listener.wait(timeout_ns / 1e6, wake_fd)
        self._target.is_python_wanted = 1
        return 0

    def _greet(self, caller: RdmaCaller, has_room: bool) -> None:
        data = caller.private_data
        form, _, _, last, _ = wire.RDMA_REQUEST.unpack_from(data.ljust(wire.RDMA_REQUEST.size))
        checks = {
            _BAD_LENGTH: len(data) >= wire.RDMA_REQUEST.size,
            _BAD_FORMAT: form == 0,
            _BAD_SEND_QUEUE: 0 < last < MAX_QUEUE_ENTRIES,
            _BAD_READS: caller.reads > 0,
            _NO_RESOURCES: has_room and 0 in self._table,
        }
        link = None
        if not (status := next((each for each, holds in checks.items() if not holds), 0)):
            try:
                link = RdmaLink(self, caller, last + 1)
                link.accept(last + 1)
                return
            except VerbsError as error:
                _log.warning("an NVMe/RDMA connection cannot be accepted: %s", error)
        self.links.subsystem.counts["nvmeof_failed_connections"] += 1
        caller.reject(struct.pack("<HH", 0, status or _NO_RESOURCES))
        caller.close() if link is None else link.queue.close()
