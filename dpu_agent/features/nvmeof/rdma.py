"""NVMe/RDMA: a port that accepts queue pairs, and the connection of one queue."""

from __future__ import annotations

import itertools
import logging
import struct
from collections import deque

from dpu_agent.config.nvmeof import PortAddress
from dpu_agent.features.nvmeof import wire
from dpu_agent.features.nvmeof.exchange import Buffer, Exchange, QueueEndedError
from dpu_agent.features.nvmeof.limits import MAX_QUEUE_ENTRIES, MAX_RDMA_CONNECTIONS, STALL_NS
from dpu_agent.features.nvmeof.queues import Queue
from dpu_agent.features.nvmeof.subsystem import Subsystem
from dpu_agent.features.nvmeof.tasks import Allowance, Promise
from dpu_agent.features.nvmeof.wire import COMMAND, COMPLETION, NvmeStatusError, Status
from kvlane.errors import VerbsError
from kvlane.verbs.enums import AccessFlags, SendFlags, WcStatus, WrOpcode
from kvlane.verbs.listening import Listener, RdmaCaller
from kvlane.verbs.protocols import QpOptions, register_payload
from kvlane.verbs.pump import Pump

_POSTED = 32
"""The most transfers and answers that one queue has with the NIC; each takes two requests."""
_MOST_READS = 16
_SPIN_NS = 50_000
"""The port waits so long for the NIC after it has posted, because a sleep costs more."""
_SLOT_BITS = 16
_SEND_SLOT = (1 << _SLOT_BITS) - 1
"""A work id is a link's number and a receive buffer, or this."""
_SIGNALED = int(SendFlags.SIGNALED)
_BAD_LENGTH, _BAD_FORMAT, _BAD_SEND_QUEUE, _NO_RESOURCES, _BAD_READS = 1, 2, 4, 6, 7
"""The statuses of a rejection (RDMA 3.3)."""
_log = logging.getLogger(__name__)


class RdmaLink:
    """The queue pair of one queue."""

    def __init__(self, port: RdmaPort, caller: RdmaCaller, number: int, entries: int) -> None:
        self._port, self._caller, self._number, self.port = port, caller, number, port.address
        self.queue, self._subsystem = Queue(port.subsystem, self), port.subsystem
        self._room, self._answers = Allowance(_POSTED), itertools.cycle(range(_POSTED))
        self._posted: deque[Promise[None]] = deque()
        self._sends: list[tuple[int, ...]] = []
        self._receives: list[tuple[int, ...]] = []
        self._heard_at, self._answers_at = port.subsystem.now, entries * COMMAND.size
        device = port.listener.device
        memory = device.alloc(self._answers_at + _POSTED * COMPLETION.size)
        self._view, self._region = memory.data, device.register(memory, AccessFlags.LOCAL_WRITE)
        options = QpOptions(2 * _POSTED + 1, entries, min(caller.reads, _MOST_READS))
        try:
            self._qp = device.create_qp(port.cq, options)
        except VerbsError:
            self._region.close()
            raise
        caller.on_leave = self.queue.close

    def accept(self, entries: int) -> None:
        """Post the receives, and accept the host."""
        for slot in range(entries):
            self._give_receive(slot)
        self.flush()
        self._caller.accept(self._qp, wire.RDMA_REPLY.pack(0, entries))

    def complete(self, slot: int, status: int, nbytes: int) -> None:
        """Take in a completion."""
        self._heard_at = self._subsystem.now
        if status:
            self.queue.close(f"a work request has ended with {WcStatus(status).name}")
        elif slot == _SEND_SLOT:
            self._posted.popleft().give(None)
        elif nbytes != COMMAND.size or self.queue.is_full:
            self.queue.close("the host has sent a short command, or overrun the queue")
        else:
            self.queue.take(bytes(self._view[slot * COMMAND.size :][: COMMAND.size]))
            self._give_receive(slot)

    def flush(self) -> None:
        """Post the queued requests. Receives go first, because an answer lets the host send."""
        receives, sends, self._receives, self._sends = self._receives, self._sends, [], []
        self._port.pump.post(self._qp, receives, sends)

    def tick(self) -> None:
        """Check the deadlines. An empty WRITE finds out whether a silent host's NIC is there."""
        self.queue.tick()
        if self._number in self._port.links and self._subsystem.now - self._heard_at > STALL_NS:
            if self._posted:
                self.queue.close("the host has stalled")
            else:
                self._post(WrOpcode.RDMA_WRITE, self._region.addr, self._region.lkey, 0)

    def require_span(self, exchange: Exchange, nbytes: int) -> None:
        """Check the keyed SGL descriptor (RDMA 3.4)."""
        if exchange.command.descriptor >> 56 not in (wire.KEYED, wire.KEYED_INVALIDATING):
            raise NvmeStatusError(Status.SGL_TYPE_INVALID)
        if exchange.command.descriptor & 0xFF_FFFF < nbytes:
            raise NvmeStatusError(Status.SGL_LENGTH_INVALID)

    async def fetch(self, exchange: Exchange, buffer: Buffer, nbytes: int) -> None:
        """READ the data."""
        await self._room.take(1)
        try:
            await self._transfer(WrOpcode.RDMA_READ, exchange, buffer, nbytes)
        finally:
            self._room.give_back(1)

    async def answer(self, exchange: Exchange, completion: bytes) -> None:
        """WRITE the data, and SEND the completion behind it."""
        await self._room.take(1)
        try:
            if exchange.buffer is not None and exchange.reply_bytes:
                self._transfer(WrOpcode.RDMA_WRITE, exchange, exchange.buffer, exchange.reply_bytes)
            at = self._answers_at + next(self._answers) * COMPLETION.size
            self._view[at : at + COMPLETION.size] = completion
            region = self._region
            await self._post(WrOpcode.SEND, region.addr + at, region.lkey, COMPLETION.size)
        finally:
            self._room.give_back(1)

    def close(self) -> None:
        """Destroy the queue pair, and only then end the waits, which frees their buffers."""
        del self._port.links[self._number]
        self._port.due.discard(self)
        self._qp.close()
        self._region.close()
        self._caller.close()
        while self._posted:
            self._posted.pop().give(None, QueueEndedError())

    def _give_receive(self, slot: int) -> None:
        work_id, address = (
            self._number << _SLOT_BITS | slot,
            self._region.addr + slot * COMMAND.size,
        )
        self._receives.append((work_id, address, COMMAND.size, self._region.lkey))
        self._port.due.add(self)

    def _transfer(
        self, opcode: WrOpcode, exchange: Exchange, buffer: Buffer, nbytes: int
    ) -> Promise[None]:
        if buffer.region is None:
            device = self._port.listener.device
            buffer.region = register_payload(device, buffer.memory, AccessFlags.LOCAL_WRITE)
        address, descriptor = exchange.command.address, exchange.command.descriptor
        remote = address - (address >> 63 << 64), descriptor >> 24 & 0xFFFF_FFFF
        return self._post(opcode, buffer.address, buffer.region.lkey, nbytes, remote)

    def _post(
        self, opcode: int, address: int, lkey: int, nbytes: int, remote: tuple[int, int] = (0, 0)
    ) -> Promise[None]:
        if self._number not in self._port.links:
            raise QueueEndedError
        if not self._posted:
            self._heard_at = self._subsystem.now
        work_id = self._number << _SLOT_BITS | _SEND_SLOT
        self._sends.append((work_id, opcode, _SIGNALED, 0, address, nbytes, lkey, *remote, 0))
        self._port.due.add(self)
        self._posted.append(Promise())
        return self._posted[-1]


class RdmaPort:
    """The listener, and the completion queue of all its links."""

    def __init__(self, subsystem: Subsystem, listener: Listener, address: PortAddress) -> None:
        self.subsystem, self.listener, self.address = subsystem, listener, address
        requests = MAX_QUEUE_ENTRIES + 2 * _POSTED + 1
        self.cq = listener.device.create_cq(MAX_RDMA_CONNECTIONS * requests)
        self.links: dict[int, RdmaLink] = {}
        self.due: set[RdmaLink] = set()
        """The links that have requests to post."""
        self.pump, self._has_posted = Pump(listener.device, self.cq), False
        self._numbers = itertools.count(1)

    def step(self, *, has_room: bool, may_spin: bool) -> bool:
        """Drive the NIC, and take in completions and new hosts; return whether there was work."""
        completions = self.pump.turn(_SPIN_NS * (may_spin and self._has_posted))
        self._has_posted &= completions is not None or not may_spin
        for work_id, status, _, nbytes, *_ in completions or ():
            if (link := self.links.get(work_id >> _SLOT_BITS)) is not None:
                link.complete(work_id & _SEND_SLOT, status, nbytes)
        if (caller := self.listener.next_caller()) is not None:
            self._greet(caller, has_room)
        return completions is not None or caller is not None

    def flush(self) -> None:
        """Post the requests of all links."""
        while self.due:
            link, self._has_posted = self.due.pop(), True
            try:
                link.flush()
            except VerbsError as error:
                link.queue.close(str(error))

    def _greet(self, caller: RdmaCaller, has_room: bool) -> None:
        data = caller.private_data
        form, _, _, last, _ = wire.RDMA_REQUEST.unpack_from(data.ljust(wire.RDMA_REQUEST.size))
        checks = {
            _BAD_LENGTH: len(data) >= wire.RDMA_REQUEST.size,
            _BAD_FORMAT: form == 0,
            _BAD_SEND_QUEUE: 0 < last < MAX_QUEUE_ENTRIES,
            _BAD_READS: caller.reads > 0,
            _NO_RESOURCES: has_room and len(self.links) < MAX_RDMA_CONNECTIONS,
        }
        link, number = None, next(self._numbers)
        if not (status := next((each for each, holds in checks.items() if not holds), 0)):
            try:
                link = self.links[number] = RdmaLink(self, caller, number, last + 1)
                link.accept(last + 1)
                return
            except VerbsError as error:
                _log.warning("an NVMe/RDMA connection cannot be accepted: %s", error)
        self.subsystem.counts["nvmeof_failed_connections"] += 1
        caller.reject(struct.pack("<HH", 0, status or _NO_RESOURCES))
        caller.close() if link is None else link.queue.close()
