"""One command with its data, the buffers for that data, and the part that a transport plays."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol

from dpu_agent.config.nvmeof import PortAddress
from dpu_agent.nvmeof.limits import (
    IDLE_BUFFER_BYTES,
    IN_CAPSULE_BYTES,
    MAX_ADMIN_DATA_BYTES,
)
from dpu_agent.nvmeof.tasks import Allowance, Tasks
from dpu_agent.nvmeof.wire import NvmeCommand, NvmeStatusError, Status
from kvlane.base.system.anonymous_pages import anonymous_memory
from kvlane.base.system.peers import Peer
from kvlane.errors import KvlaneError, TransferError
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.protocols import Device, MemoryRegion, register_payload

_log = logging.getLogger(__name__)


class QueueEndedError(TransferError):
    """The queue's connection has ended, so its command gets no answer."""


class Buffer:
    """Memory between a transport and the lane. The RDMA transport registers it at first use."""

    def __init__(self, nbytes: int) -> None:
        self.memory = anonymous_memory(nbytes)
        self.view, self.address = self.memory.data, int(self.memory.ctypes.data)
        self.region: MemoryRegion | None = None


def buffer_bytes(nbytes: int) -> int:
    """Return the size of the buffer for so many bytes, which is a power of two."""
    return 1 << (max(nbytes, IN_CAPSULE_BYTES) - 1).bit_length()


class Buffers:
    """Keeps idle buffers, because new pages cost more than a copy."""

    def __init__(self, tasks: Tasks, set_up: Callable[[Callable[[], Any]], Awaitable[Any]]) -> None:
        self._tasks = tasks
        self._set_up = set_up
        self._thread = Allowance(1)
        """One set-up thread at a time registers and deregisters."""
        self._idle: defaultdict[int, list[Buffer]] = defaultdict(list)
        self._idle_bytes = 0

    def take(self, size: int) -> Buffer:
        """Return the buffer of this size that was used last, or a new one."""
        if idle := self._idle[size]:
            self._idle_bytes -= size
            return idle.pop()
        return Buffer(size)

    def give_back(self, buffer: Buffer) -> None:
        """Keep a buffer. Beyond the limit, free one of the size that takes the most room."""
        self._idle[len(buffer.view)].append(buffer)
        self._idle_bytes += len(buffer.view)
        while self._idle_bytes > IDLE_BUFFER_BYTES:
            size = max(self._idle, key=lambda each: each * len(self._idle[each]))
            if region := self.take(size).region:
                self._tasks.ready.append(self._deregister(region))

    async def lkey_of(self, buffer: Buffer, device: Device) -> int:
        """Return a buffer's key, and register it at its first use."""
        if buffer.region is None:
            register = partial(register_payload, device, buffer.memory, AccessFlags.LOCAL_WRITE)
            buffer.region = await self._in_turn(register)
        assert buffer.region is not None
        return buffer.region.lkey

    async def _deregister(self, region: MemoryRegion) -> None:
        try:
            await self._in_turn(region.close)
        except KvlaneError as error:
            _log.warning("an NVMe buffer stays registered until the agent stops: %s", error)

    async def _in_turn(self, verb: Callable[[], Any]) -> Any:
        await self._thread.take(1)
        try:
            return await self._set_up(verb)
        finally:
            self._thread.give_back(1)


class QueueLink(Protocol):
    """The connection of one queue. Its waits raise ``QueueEndedError`` once it is closed."""

    port: PortAddress
    """The address at which the host has reached the target."""
    peer: Peer

    def require_span(self, exchange: Exchange, nbytes: int) -> None:
        """Raise ``NvmeStatusError`` unless the command describes at least so many bytes."""

    async def fetch(self, exchange: Exchange, buffer: Buffer, nbytes: int) -> None:
        """Bring the command's data from the host."""

    async def answer(self, exchange: Exchange, status: int, result: int) -> None:
        """Send the data and the completion; return when the buffer is free."""

    def hand_back(self, exchange: Exchange, session: object) -> None:
        """Have the lane run a valid command, and the later ones of its namespace."""

    def release(self, exchange: Exchange) -> None:
        """End a command that Python has run."""

    def join(self, controller: int, number: int, entries: int) -> None:
        """Note a Connect; ``controller`` is the address of its record."""

    def let_lane_run(self, *, is_ready: bool) -> None:
        """Allow or forbid the lane to run commands that Python has not seen."""

    def close(self) -> None:
        """End the connection."""


class Exchange:
    """One command that a lane has passed to Python, until its answer or until it is handed back."""

    def __init__(
        self, link: QueueLink, buffers: Buffers, command: NvmeCommand, inline: bytes, row: Any
    ) -> None:
        self.command, self.inline = command, inline
        self.row = row
        """The lane's record of the command, or None once the lane has it back."""
        self.buffer: Buffer | None = None
        self.reply_bytes = 0
        """The number of the buffer's bytes that go to the host."""
        self._link, self._buffers = link, buffers
        self._allowance: Allowance | None = None

    def require_span(self, nbytes: int) -> None:
        """Raise ``NvmeStatusError`` unless the host has a buffer of this length."""
        if nbytes:
            self._link.require_span(self, nbytes)

    def hand_back(self, session: object) -> None:
        """Have the lane run and answer the command."""
        self._link.hand_back(self, session)
        self.row = None

    async def room(self, nbytes: int, allowance: Allowance | None = None) -> Buffer:
        """Check that the host has a buffer of this length, and return one of the target."""
        if allowance is None and nbytes > MAX_ADMIN_DATA_BYTES:
            raise NvmeStatusError(Status.INVALID_FIELD)
        self.require_span(nbytes)
        size = buffer_bytes(nbytes)
        if allowance is not None:
            await allowance.take(size)
        self.buffer, self._allowance = self._buffers.take(size), allowance
        return self.buffer

    async def receive(self, nbytes: int, allowance: Allowance | None = None) -> Buffer:
        """Return a buffer with the host's data."""
        buffer = await self.room(nbytes, allowance)
        if nbytes:
            await self._link.fetch(self, buffer, nbytes)
        return buffer

    async def reply(self, data: bytes, nbytes: int) -> None:
        """Answer with so many bytes: those of ``data``, and then zeros."""
        buffer = await self.room(nbytes)
        buffer.view[:nbytes], self.reply_bytes = data[:nbytes].ljust(nbytes, b"\0"), nbytes

    def release(self) -> None:
        """Give the row and the buffer back."""
        if self.row is not None:
            self._link.release(self)
        if self.buffer is not None:
            self._buffers.give_back(self.buffer)
            if self._allowance is not None:
                self._allowance.give_back(len(self.buffer.view))
