"""NVMe/RDMA: a port that accepts queue pairs, and the connection of one queue."""

from __future__ import annotations

import ctypes
import itertools
import logging
import struct
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import numpy as np

from dpu_agent.config.nvmeof import PortAddress
from dpu_agent.nvmeof import wire
from dpu_agent.nvmeof.data.records import (
    LINK_BITS,
    POSTED,
    SEND_SLOT,
    SLOT_BITS,
    Cause,
    Wanted,
)
from dpu_agent.nvmeof.exchange import Buffer, Exchange
from dpu_agent.nvmeof.limits import (
    MAX_CONNECTIONS,
    MAX_QUEUE_ENTRIES,
    MAX_RDMA_CONNECTIONS,
    STALL_NS,
)
from dpu_agent.nvmeof.link import ROWS_BYTES, Link, Links
from dpu_agent.nvmeof.queues import QueueState
from dpu_agent.nvmeof.wire import COMMAND, NvmeStatusError, Status
from kvlane.errors import KvlaneError
from kvlane.transport.verbs.enums import AccessFlags, WcStatus
from kvlane.transport.verbs.listening import Listener, RdmaCaller
from kvlane.transport.verbs.protocols import CompletionQueue, Device, QpOptions
from kvlane.transport.verbs.records import RECV_WR, new_records

_MOST_READS = 16
_LOOK_EVERY_NS = 5_000_000
"""A listener without a descriptor is asked so often for new hosts while the NIC is busy."""
_BAD_LENGTH, _BAD_FORMAT, _BAD_SEND_QUEUE, _NO_RESOURCES, _BAD_READS = 1, 2, 4, 6, 7
"""The statuses of a rejection (RDMA 3.3)."""
_log = logging.getLogger(__name__)


class _Queues:
    """A connected queue pair with its registered rows and inbox. A set-up thread makes it."""

    def __init__(
        self, device: Device, cq: CompletionQueue, caller: RdmaCaller, entries: int
    ) -> None:
        options = QpOptions(2 * POSTED + 1, entries, min(caller.reads, _MOST_READS))
        self.memory = device.alloc(ROWS_BYTES + entries * COMMAND.size)
        with ExitStack() as undo:
            self.region = device.register(self.memory, AccessFlags.LOCAL_WRITE)
            undo.callback(self.region.close)
            self.qp = device.create_qp(cq, options)
            undo.callback(self.qp.close)
            caller.connect(self.qp)
            self.close = undo.pop_all().close


class RdmaLink(Link):
    """The queue pair of one queue. The first lane posts and takes its work requests."""

    def __init__(self, port: RdmaPort, caller: RdmaCaller, queues: _Queues) -> None:
        super().__init__(port.links, port.address, caller.peer, queues.memory)
        self._port = port
        self._caller = caller
        self._queues = queues
        self._device = port.listener.device
        record = self.record
        record.is_rdma = 1
        record.qp = queues.qp.handle
        record.lkey = queues.region.lkey
        record.inbox, record.work_id = record.commands + ROWS_BYTES, port.enter(self.address)
        caller.on_leave = self.queue.close
        self.start()

    def accept(self, entries: int) -> None:
        """Post the receives, and accept the host."""
        receives, slots = new_records(RECV_WR, entries), np.arange(entries)
        receives.wr_id = self.record.work_id - SEND_SLOT + slots
        receives.local_addr = self.record.inbox + slots * COMMAND.size
        receives.length, receives.lkey = COMMAND.size, self.record.lkey
        self._queues.qp.post_recv(receives)
        self._caller.accept(self._queues.qp, wire.RDMA_REPLY.pack(0, entries))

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

    async def lkey_of(self, buffer: Buffer) -> int:
        """Register a buffer at its first use."""
        return await self._subsystem.buffers.lkey_of(buffer, self._device)

    def close(self) -> None:
        """Destroy the queue pair, and only then end the transfers, which frees their buffers."""
        self._port.leave(self.record.work_id)
        self._queues.close()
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
        self._is_waiting: dict[RdmaCaller, bool] = {}
        """The callers in set-up, and for each whether its host still waits."""
        bridges, calls = links.bridges, listener.device.calls
        self._target = target = bridges.record
        self._table = (ctypes.c_int64 * MAX_RDMA_CONNECTIONS).from_address(target.links)
        bridges.nic, target.cq, target.nic = listener.device, self.cq.handle, calls.context
        target.nic_progress, target.nic_poll_cq = calls.progress, calls.poll_cq
        target.nic_post_send, target.nic_post_recv = calls.post_send, calls.post_recv
        target.nic_sleep = calls.sleep
        target.nic_idle = calls.sleep if listener.fd >= 0 else bridges.callbacks.add(self._idle)

    def step(self, now: int) -> bool:
        """Take in a new host; return whether there was one."""
        if (caller := self.listener.next_caller()) is not None:
            self._greet(caller)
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

    def _has_room(self, besides: int) -> bool:
        """Return whether one more connection fits, after so many others."""
        free = min(MAX_CONNECTIONS - len(self.links.each), list(self._table).count(0))
        return free > besides

    def _greet(self, caller: RdmaCaller) -> None:
        data = caller.private_data
        form, _, _, last, _ = wire.RDMA_REQUEST.unpack_from(data.ljust(wire.RDMA_REQUEST.size))
        checks = {
            _BAD_LENGTH: len(data) >= wire.RDMA_REQUEST.size,
            _BAD_FORMAT: form == 0,
            _BAD_SEND_QUEUE: 0 < last < MAX_QUEUE_ENTRIES,
            _BAD_READS: caller.reads > 0,
            _NO_RESOURCES: self._has_room(len(self._is_waiting)),
        }
        if status := next((each for each, holds in checks.items() if not holds), 0):
            self._reject(caller, status)
            caller.close()
            return
        self._is_waiting[caller] = True
        caller.on_leave = partial(self._is_waiting.__setitem__, caller, False)
        self.links.subsystem.tasks.ready.append(self._connect(caller, last + 1))

    async def _connect(self, caller: RdmaCaller, entries: int) -> None:
        make = partial(_Queues, self.listener.device, self.cq, caller, entries)
        end: Callable[[], None] = caller.close
        try:
            queues = await self.links.subsystem.agent.set_up(make)
            if self._is_waiting[caller] and self._has_room(0):
                link = RdmaLink(self, caller, queues)
                end = link.queue.close
                link.accept(entries)
                del self._is_waiting[caller]
                return
            queues.close()
        except (OSError, KvlaneError) as error:
            _log.warning("an NVMe/RDMA connection cannot be accepted: %s", error)
        del self._is_waiting[caller]
        self._reject(caller, _NO_RESOURCES)
        end()

    def _reject(self, caller: RdmaCaller, status: int) -> None:
        self.links.subsystem.counts["nvmeof_failed_connections"] += 1
        caller.reject(struct.pack("<HH", 0, status))

    def drop_callers(self) -> None:
        """Close the callers whose set-up has outlasted the lane."""
        while self._is_waiting:
            self._is_waiting.popitem()[0].close()
