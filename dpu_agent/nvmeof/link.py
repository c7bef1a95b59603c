"""Python's side of the connections that the lanes serve, and the commands that they pass to it."""

from __future__ import annotations

import ctypes
import logging
from abc import ABC, abstractmethod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.config.nvmeof import MAX_NAMESPACES, PortAddress
from dpu_agent.nvmeof.bridge import Bridges, NvmeBridge
from dpu_agent.nvmeof.data import _bridge_kernels as kernels
from dpu_agent.nvmeof.data import records
from dpu_agent.nvmeof.data.records import Cause, OwnedRecord, Phase, State, Wanted
from dpu_agent.nvmeof.exchange import Buffer, Exchange, QueueEndedError
from dpu_agent.nvmeof.member_steps import command_of
from dpu_agent.nvmeof.queues import Queue
from dpu_agent.nvmeof.sessions import BridgeSession
from dpu_agent.nvmeof.subsystem import Subsystem
from dpu_agent.nvmeof.tasks import Promise
from dpu_agent.nvmeof.wire import NvmeStatusError, Status
from kvlane.base.system.peers import Peer
from kvlane.errors import KvlaneError
from kvlane.kernels.native.records import Address

ROWS_BYTES = records.ROW_COUNT * records.COMMAND_BYTES
_TICK_NS = 250_000_000
_Row = records.structure_of(records.COMMAND)
_ARRIVED, _UNBUFFERED, _CUT_OFF = int(State.ARRIVED), int(State.UNBUFFERED), int(State.CUT_OFF)
_ASKING, _ANSWERING, _ENDED = int(State.ASKING), int(State.ANSWERING), int(State.ENDED)
_WITH_MEMBER = int(State.WITH_MEMBER)
_log = logging.getLogger(__name__)


class Links:
    """All connections of a target; for the first lane's thread."""

    def __init__(self, subsystem: Subsystem, bridges: Bridges) -> None:
        self.subsystem, self.bridges = subsystem, bridges
        self.each: dict[int, Link] = {}
        self.tick_at = 0
        self._lent: dict[int, Buffer] = {}
        """The buffers that the lanes have, by address."""

    def step(self, now: int) -> bool:
        """Take in what the lanes have passed, and run the tasks; return whether any has run."""
        self.subsystem.now = now
        for bridge in self.bridges.each:
            if not (bridge.record.passed or bridge.record.has_closings):
                continue
            address, has_closings = kernels.take_passed(bridge.address)
            while address:
                row = _Row.from_address(address)
                address = row.next
                self.each[row.queue].take(row)
            if has_closings:
                for link in [each for each in self.each.values() if each.bridge is bridge]:
                    link.follow_closing()
        if now >= self.tick_at:
            self._tick(now)
        return self.subsystem.tasks.run()

    async def lend(self, link: Link, row: Any) -> None:
        """Give a lane a buffer for one command. The lane keeps it for later ones."""
        buffer = self.subsystem.buffers.take(row.buffer_bytes)
        row.lkey = await link.lkey_of(buffer)
        row.buffer, self._lent[buffer.address] = buffer.address, buffer

    def _tick(self, now: int) -> None:
        self.tick_at = now + _TICK_NS
        for link in list(self.each.values()):
            link.tick()
        for bridge in self.bridges.each if self._lent else ():
            address = kernels.take_spare_buffers(bridge.address)
            while address:
                buffer = self._lent.pop(address)
                address = Address(ctypes.c_int64.from_address(address).value)
                self.subsystem.buffers.give_back(buffer)


class Link(ABC):
    """One connection; a ``QueueLink``. It stays until its lane has dropped it and is idle."""

    def __init__(
        self, links: Links, port: PortAddress, peer: Peer, rows: NDArray[np.uint8]
    ) -> None:
        """``rows`` has ``ROWS_BYTES``. A subclass fills in its part, and calls ``start``."""
        self._links, self._subsystem, self.port = links, links.subsystem, port
        self.peer = peer
        self.bridge: NvmeBridge = links.bridges.least_used()
        self.queue, self._owned = Queue(links.subsystem, self), OwnedRecord(records.QUEUE)
        self.record, self.address = self._owned.fields, self._owned.address
        self._awaited: dict[int, Promise[None]] = {}
        self._is_counted = True
        record = self.record
        record.address, record.bridge, record.fd = self.address, self.bridge.address, -1
        record.entries, record.moved_at = 1, links.subsystem.now
        record.sessions = self._owned.words(MAX_NAMESPACES + 1)
        record.commands = record.free = self._owned.keep(rows)
        self._rows: Any = np.ndarray(
            records.ROW_COUNT, records.COMMAND, rows, strides=(records.COMMAND_BYTES,)
        )
        self._rows["index"], self._rows["queue"] = np.arange(records.ROW_COUNT), self.address
        self._rows["address"] = record.commands + records.COMMAND_BYTES * self._rows["index"]
        commands = self._rows[: records.COMMAND_COUNT]
        commands["next"][:-1] = commands["address"][1:]

    def start(self) -> None:
        """Have the lane serve the connection."""
        self._links.each[self.address] = self
        self.bridge.io_queues += 1
        kernels.add_queue(self.address)

    # The transport's part

    @abstractmethod
    def require_span(self, exchange: Exchange, nbytes: int) -> None:
        """Raise ``NvmeStatusError`` unless the command describes at least so many bytes."""

    @abstractmethod
    async def lkey_of(self, buffer: Buffer) -> int:
        """Return the key by which the NIC reaches a buffer, if there is a NIC."""

    @abstractmethod
    def tick(self) -> None:
        """Check the deadlines."""

    @abstractmethod
    def close(self) -> None:
        """End the connection. The waits of its commands end when it uses their buffers no more."""

    @abstractmethod
    def fault_of(self, cause: Cause, detail: int) -> str:
        """Say why the lane has closed the connection."""

    @abstractmethod
    def free(self) -> None:
        """Give up what is left of the transport."""

    # The lane's news

    def take(self, row: Any) -> None:
        """Go on with a command that the lane has passed."""
        if row.state == _ARRIVED:
            inline = ctypes.string_at(row.inline, row.inline_bytes)
            exchange = Exchange(self, self._subsystem.buffers, command_of(row), inline, row)
            self.queue.take(exchange, is_damaged=bool(row.is_damaged))
        elif row.state == _UNBUFFERED:
            self._subsystem.tasks.ready.append(self._lend(row))
        elif row.state == _WITH_MEMBER:
            self._subsystem.tasks.ready.append(self._ask_member(row))
        else:
            error = QueueEndedError() if row.state == _CUT_OFF else None
            if error is not None:
                self.follow_closing()
            self._awaited.pop(row.address).give(None, error)

    async def _ask_member(self, row: Any) -> None:
        member = self._subsystem.namespaces[command_of(row).nsid].member
        assert member is not None
        self._subsystem.counts["nvmeof_member_steps"] += 1
        try:
            await self._subsystem.agent.on_loop(member.take(row))
        except Exception:  # the command fails, and gives its key's turn back
            _log.exception("an NVMe command has failed")
        kernels.resume(row.address, int(State.RESPONDED))

    async def _lend(self, row: Any) -> None:
        try:
            await self._links.lend(self, row)
        except (OSError, KvlaneError) as error:
            self.queue.close(f"there is no memory for a value ({error})")
        kernels.resume(row.address, int(State.BUFFERED if row.buffer else State.ENDED))

    def follow_closing(self) -> None:
        """Close the queue once the lane has, and forget the connection after its last command."""
        record = self.record
        phase = record.phase
        if phase != Phase.OPEN:
            cause = Cause(record.cause)
            self.queue.close(self.fault_of(cause, record.detail) if cause else "")
            self._discount()
        if phase == Phase.IDLE:
            self.queue.leave()
            if record.is_dropped:
                kernels.remove_queue(self.address)
                del self._links.each[self.address]
                self.free()

    def _discount(self) -> None:
        self.bridge.io_queues -= self._is_counted
        self._is_counted = False

    def _want(self, wanted: Wanted) -> None:
        kernels.want(self.address, int(wanted))

    # The queue's side

    def join(self, controller: int, number: int, entries: int) -> None:
        """Note a Connect; ``controller`` is the address of its record."""
        self.record.controller, self.record.number = controller, number
        self.record.entries = entries
        if number == 0:
            self._discount()

    def let_lane_run(self, *, is_ready: bool) -> None:
        """Allow or forbid the lane to run commands that Python has not seen."""
        self.record.is_ready = is_ready

    def hand_back(self, exchange: Exchange, session: object) -> None:
        """Have the lane run a valid command, and the later ones of its namespace."""
        assert isinstance(session, BridgeSession)
        row = exchange.row
        row.is_pythons, row.session = 0, session.pairs[self.bridge].handle
        kernels.admit(row.address, exchange.command.nsid)

    async def fetch(self, exchange: Exchange, buffer: Buffer, nbytes: int) -> None:
        """Bring the command's data with an R2T or a READ."""
        await self._move(exchange.row, _ASKING, buffer, nbytes)
        if exchange.row.is_damaged:
            raise NvmeStatusError(Status.TRANSIENT_TRANSPORT_ERROR)

    async def answer(self, exchange: Exchange, status: int, result: int) -> None:
        """Send the data, and then the completion."""
        row = exchange.row
        row.status, row.result = status, result
        await self._move(row, _ANSWERING, exchange.buffer, exchange.reply_bytes)

    def release(self, exchange: Exchange) -> None:
        """End a command that Python has run."""
        kernels.resume(exchange.row.address, _ENDED)

    async def _move(self, row: Any, state: int, buffer: Buffer | None, nbytes: int) -> None:
        row.payload_bytes = nbytes
        if buffer is not None and nbytes:
            row.payload = buffer.address
            try:
                row.lkey = await self.lkey_of(buffer)
            except (OSError, KvlaneError) as error:
                self.queue.close(f"a buffer cannot be registered ({error})")
                raise QueueEndedError from error
        moved = self._awaited[row.address] = Promise[None]()
        kernels.resume(row.address, state)
        await moved
