"""NVMe/TCP: the socket of one queue. Its lane reads and writes the PDUs."""

from __future__ import annotations

import select
import socket
from contextlib import suppress
from typing import Any

import google_crc32c
import numpy as np

from dpu_agent.config.nvmeof import PortAddress
from dpu_agent.nvmeof import wire
from dpu_agent.nvmeof.data import records
from dpu_agent.nvmeof.data.records import Cause, Wanted
from dpu_agent.nvmeof.exchange import Buffer, Exchange
from dpu_agent.nvmeof.limits import IN_CAPSULE_BYTES, STALL_NS
from dpu_agent.nvmeof.link import ROWS_BYTES, Link, Links
from dpu_agent.nvmeof.queues import QueueState
from dpu_agent.nvmeof.wire import DIGEST_BYTES, Fatal, NvmeStatusError, Status
from kvlane.base.system.peers import Peer

_EVENTS = select.EPOLLIN | select.EPOLLOUT | select.EPOLLRDHUP | select.EPOLLET
_FAULTS = {
    Cause.CUT_PDU: "the host has left in the middle of a PDU",
    Cause.TERMINATED: "the host has terminated it",
}


def digest_of(data: Any) -> bytes:
    """Return the CRC-32C of bytes or an array, as PDUs carry it."""
    return int(google_crc32c.value(data)).to_bytes(DIGEST_BYTES, "little")


class TcpLink(Link):
    """Once closed, it sends what is left, and closes the socket when the host has done so."""

    def __init__(self, links: Links, port: PortAddress, peer: Peer, stream: socket.socket) -> None:
        """Take over a socket that does not block."""
        super().__init__(links, port, peer, np.zeros(ROWS_BYTES, np.uint8))
        self._stream, record = stream, self.record
        record.fd = stream.fileno()
        record.inbox = self._owned.words(records.INBOX_BYTES // 8)
        record.header = self._owned.words(records.HEADER_BYTES // 8)
        inline = self._owned.words(records.COMMAND_COUNT * IN_CAPSULE_BYTES // 8)
        self._rows["inline"] = inline + IN_CAPSULE_BYTES * self._rows["index"]

    def start(self) -> None:
        """Have the lane serve the socket."""
        super().start()
        try:
            self.bridge.poller.register(self._stream, _EVENTS)
        except OSError as error:
            self.queue.close(f"its socket cannot be watched ({error})")
            self._want(Wanted.DROP)

    def require_span(self, exchange: Exchange, nbytes: int) -> None:
        """Check the SGL descriptor (TCP 3.3.2)."""
        command = exchange.command
        kind, length = command.descriptor >> 56, command.descriptor & 0xFFFF_FFFF
        is_to_host = (command.nsid if command.opcode == wire.FABRICS else command.opcode) & 2
        if kind != wire.BY_TRANSPORT and (kind != wire.IN_CAPSULE or is_to_host):
            raise NvmeStatusError(Status.SGL_TYPE_INVALID)
        if kind == wire.IN_CAPSULE and command.address > len(exchange.inline):
            raise NvmeStatusError(Status.SGL_OFFSET_INVALID)
        is_beyond = kind == wire.IN_CAPSULE and command.address + length > len(exchange.inline)
        if length < nbytes or is_beyond:
            raise NvmeStatusError(Status.SGL_LENGTH_INVALID)

    async def fetch(self, exchange: Exchange, buffer: Buffer, nbytes: int) -> None:
        """Take the data from the capsule, or ask for it with an R2T."""
        command = exchange.command
        if command.descriptor >> 56 == wire.IN_CAPSULE:
            buffer.view[:nbytes] = exchange.inline[command.address : command.address + nbytes]
        else:
            await super().fetch(exchange, buffer, nbytes)

    async def lkey_of(self, buffer: Buffer) -> int:  # noqa: ARG002
        """Return 0."""
        return 0

    def tick(self) -> None:
        """Check the deadlines, and drop a host that has stalled."""
        self.queue.tick()
        record = self.record
        is_awaited = record.filled or record.asked or record.outgoing
        is_silent = self._subsystem.now - record.moved_at > STALL_NS
        if is_silent and (is_awaited or self.queue.state in (QueueState.NEW, QueueState.CLOSED)):
            self.queue.close("the host has stalled")
            self._want(Wanted.DROP)

    def close(self) -> None:
        """Have the lane forget all unsent answers and awaited data."""
        self._want(Wanted.CLOSE)

    def fault_of(self, cause: Cause, detail: int) -> str:
        """Say why the lane has closed the connection."""
        return _FAULTS.get(cause) or f"{Fatal(detail >> 8).name} in a PDU of type {detail & 0xFF}"

    def free(self) -> None:
        """Close the socket. A child of a fork may still have it, so it leaves the poller first."""
        with suppress(FileNotFoundError):
            self.bridge.poller.unregister(self._stream)
        self._stream.close()
