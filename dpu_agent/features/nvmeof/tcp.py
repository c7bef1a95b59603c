"""NVMe/TCP for one connection, without input or output: bytes come in, and bytes go out."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Generator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import google_crc32c

from dpu_agent.config.nvmeof import PortAddress
from dpu_agent.features.nvmeof import wire
from dpu_agent.features.nvmeof.exchange import Buffer, Exchange, QueueEndedError
from dpu_agent.features.nvmeof.limits import IN_CAPSULE_BYTES, MAX_VALUE_BYTES, STALL_NS
from dpu_agent.features.nvmeof.queues import Queue, QueueState
from dpu_agent.features.nvmeof.subsystem import Subsystem
from dpu_agent.features.nvmeof.tasks import Promise
from dpu_agent.features.nvmeof.wire import (
    DATA_DIGEST,
    DATA_FIELDS,
    DIGEST_BYTES,
    HEADER_DIGEST,
    PDU_HEADER,
    NvmeStatusError,
    Pdu,
    Status,
)

Reading = Generator[int | memoryview, bytes, None]
"""Yields a number of bytes to get, or memory to fill."""
_INBOX_BYTES = 32 << 10
_MOST_PARTS = 64
_TYPE_AT, _FLAGS_AT, _HEADER_LENGTH_AT, _OFFSET_AT, _LENGTH_AT = range(5)
_FIELDS_BYTES = {
    Pdu.IC_REQUEST.value: wire.IC_FIELDS.size,
    Pdu.COMMAND.value: wire.COMMAND.size,
    Pdu.HOST_DATA.value: DATA_FIELDS.size,
}
"""The length of the header behind its first eight bytes, for each PDU that a host sends."""
_MOST_ALIGNMENT = 31


class Fatal(IntEnum):
    """The fatal error statuses of a C2HTermReq (TCP 3.6.2.5)."""

    INVALID_HEADER_FIELD = 1
    SEQUENCE_ERROR = 2
    HEADER_DIGEST_ERROR = 3
    DATA_OUT_OF_RANGE = 4
    DATA_LIMIT_EXCEEDED = 5
    UNSUPPORTED_PARAMETER = 6


class _FatalError(Exception):
    """Carries a ``Fatal`` and its information."""


@dataclass(slots=True)
class _Transfer:
    """The data that an R2T has asked for."""

    command_id: int
    buffer: Buffer
    nbytes: int
    done: Promise[bool]
    """Tells whether all digests were right."""
    arrived: int = 0
    is_sound: bool = True


def digest_of(data: Any) -> bytes:
    """Return the CRC-32C of bytes or an array, as PDUs carry it."""
    return int(google_crc32c.value(data)).to_bytes(DIGEST_BYTES, "little")


class TcpLink:
    """The edge receives into ``space()``, sends ``unsent()``, and tells how many bytes moved.

    Once ``is_closed``, it sends what is left, and closes the socket when the host has done so.
    """

    def __init__(self, subsystem: Subsystem, port: PortAddress) -> None:
        self.port, self.queue, self._subsystem = port, Queue(subsystem, self), subsystem
        self.is_closed = False
        self.outbox: deque[bytes | memoryview] = deque()
        self._moved_at = subsystem.now
        self._inbox, self._filled = memoryview(bytearray(_INBOX_BYTES)), 0
        self._queued_bytes = self._sent_bytes = 0
        self._leaving: deque[tuple[int, Promise[None]]] = deque()
        self._transfers: dict[int, _Transfer] = {}
        self._tags = itertools.cycle(range(1 << 16))
        self._digests, self._alignment, self._header = 0, 0, b""
        self._reader = self._read_pdus()
        self._wanted = next(self._reader)

    # The edge's side

    def space(self) -> memoryview:
        """Return the memory for the next bytes; those of a long value go straight to its buffer."""
        if isinstance(self._wanted, memoryview) and len(self._wanted) > _INBOX_BYTES:
            return self._wanted
        return self._inbox[self._filled :]

    def received(self, nbytes: int) -> None:
        """Take in so many bytes of ``space()``; 0 means that the host has closed."""
        if self.is_closed:
            return
        if nbytes == 0:
            is_amid = self._header or self._filled
            self.queue.close("the host has left in the middle of a PDU" if is_amid else "")
            return
        self._moved_at = self._subsystem.now
        if isinstance(self._wanted, memoryview) and len(self._wanted) > _INBOX_BYTES:
            self._wanted = self._wanted[nbytes:]
        else:
            self._filled += nbytes
        try:
            self._parse()
        except _FatalError as error:
            self._terminate(*error.args)

    def unsent(self) -> list[bytes | memoryview]:
        """Return the next parts to send."""
        return list(itertools.islice(self.outbox, _MOST_PARTS))

    def sent(self, nbytes: int) -> None:
        """Note that so many bytes of ``unsent()`` have left."""
        self._sent_bytes, self._moved_at = self._sent_bytes + nbytes, self._subsystem.now
        while nbytes:
            part = self.outbox.popleft()
            if len(part) > nbytes:
                self.outbox.appendleft(part[nbytes:])
                break
            nbytes -= len(part)
        while self._leaving and self._leaving[0][0] <= self._sent_bytes:
            self._leaving.popleft()[1].give(None)

    def tick(self) -> bool:
        """Check the deadlines; return whether the host has stalled, so that its socket closes."""
        self.queue.tick()
        is_awaited = self._header or self._filled or self._transfers or self.outbox
        is_silent = self._subsystem.now - self._moved_at > STALL_NS
        if is_silent and (is_awaited or self.queue.state in (QueueState.NEW, QueueState.CLOSED)):
            self.queue.close("the host has stalled")
            return True
        return False

    # The queue's side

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
        if self.is_closed:
            raise QueueEndedError
        if command.descriptor >> 56 == wire.IN_CAPSULE:
            buffer.view[:nbytes] = exchange.inline[command.address : command.address + nbytes]
            return
        tag = next(each for each in self._tags if each not in self._transfers)
        transfer = self._transfers[tag] = _Transfer(command.id, buffer, nbytes, Promise())
        self._send(Pdu.READY_TO_TRANSFER, DATA_FIELDS.pack(command.id, tag, 0, nbytes))
        if not await transfer.done:
            raise NvmeStatusError(Status.TRANSIENT_TRANSPORT_ERROR)

    async def answer(self, exchange: Exchange, completion: bytes) -> None:
        """Send the data in one PDU, and then the completion."""
        if self.is_closed:
            raise QueueEndedError
        if (buffer := exchange.buffer) is not None and (nbytes := exchange.reply_bytes):
            fields = DATA_FIELDS.pack(exchange.command.id, 0, 0, nbytes)
            self._send(Pdu.DATA, fields, nbytes)
            self._put(buffer.view[:nbytes])
            if self._digests & DATA_DIGEST:
                self._put(digest_of(buffer.memory[:nbytes]))
        self._send(Pdu.RESPONSE, completion)
        left: Promise[None] = Promise()
        self._leaving.append((self._queued_bytes, left))
        await left

    def close(self) -> None:
        """Forget all unsent bytes and awaited data."""
        self.is_closed, self._wanted, self._filled = True, 0, 0
        self.outbox.clear()
        while self._leaving:
            self._leaving.pop()[1].give(None, QueueEndedError())
        while self._transfers:
            self._transfers.popitem()[1].done.give(False, QueueEndedError())

    # Sending

    def _put(self, part: bytes | memoryview) -> None:
        self.outbox.append(part)
        self._queued_bytes += len(part)

    def _send(self, kind: Pdu, fields: bytes, data_bytes: int = 0) -> None:
        """Queue the header of a PDU, with its digest and the padding before its data."""
        flags, length, offset = self._digests & HEADER_DIGEST, PDU_HEADER.size + len(fields), 0
        end = total = length + DIGEST_BYTES * flags
        if data_bytes:
            flags, offset = self._digests | wire.LAST_PDU, end + -end % self._alignment
            total = offset + data_bytes + DIGEST_BYTES * bool(flags & DATA_DIGEST)
        header = PDU_HEADER.pack(kind, flags, length, offset, total) + fields
        self._put(
            (header + digest_of(header) if flags & HEADER_DIGEST else header).ljust(offset, b"\0")
        )

    def _terminate(self, status: Fatal, information: int = 0) -> None:
        """End the connection with a C2HTermReq, which repeats the wrong header (TCP 3.5)."""
        first = [bytes(part) for part in self.outbox]  # a PDU may be half sent
        self.queue.close(f"{status.name} in a PDU of type {self._header[0]}")
        length = PDU_HEADER.size + wire.TERMINATION_FIELDS.size
        header = PDU_HEADER.pack(Pdu.TERMINATION, 0, length, 0, length + len(self._header))
        self.outbox += (
            *first,
            header + wire.TERMINATION_FIELDS.pack(status, information) + self._header,
        )

    # Receiving

    def _parse(self) -> None:
        inbox, at, end = self._inbox, 0, self._filled
        while not self.is_closed:
            wanted, data = self._wanted, b""
            if isinstance(wanted, int):
                if end - at < wanted:
                    break
                data, at = bytes(inbox[at : at + wanted]), at + wanted
            else:
                count = min(len(wanted), end - at)
                wanted[:count], self._wanted = inbox[at : at + count], wanted[count:]
                at += count
                if count < len(wanted):
                    break
            self._wanted = self._reader.send(data)
        if self.is_closed:
            self._wanted = 0
        else:
            inbox[: end - at], self._filled = inbox[at:end], end - at

    def _read_pdus(self) -> Reading:
        while True:
            self._header = b""
            self._header = yield PDU_HEADER.size
            kind, flags, length, offset, total = PDU_HEADER.unpack(self._header)
            if kind == Pdu.HOST_TERMINATION:
                self.queue.close("the host has terminated it")
                continue
            _require(kind in _FIELDS_BYTES, _TYPE_AT)
            if (kind == Pdu.IC_REQUEST) == bool(self._alignment):
                raise _FatalError(Fatal.SEQUENCE_ERROR)
            _require(length == PDU_HEADER.size + _FIELDS_BYTES[kind], _HEADER_LENGTH_AT)
            _require(flags & HEADER_DIGEST == self._digests & HEADER_DIGEST, _FLAGS_AT)
            self._header += (fields := (yield _FIELDS_BYTES[kind]))
            if flags & HEADER_DIGEST:
                if (digest := (yield DIGEST_BYTES)) != digest_of(self._header):
                    raise _FatalError(Fatal.HEADER_DIGEST_ERROR, int.from_bytes(digest, "little"))
                length += DIGEST_BYTES
            nbytes = 0
            if total != length:
                nbytes = total - offset - DIGEST_BYTES * bool(flags & DATA_DIGEST)
                _require(kind != Pdu.IC_REQUEST and total > length, _LENGTH_AT)
                _require(flags & DATA_DIGEST == self._digests & DATA_DIGEST, _FLAGS_AT)
                _require(offset >= length and offset % 4 == 0, _OFFSET_AT)
                _require(nbytes > 0, _LENGTH_AT)
            padding = offset - length if nbytes else 0
            if kind == Pdu.COMMAND:
                yield from self._read_command(fields, padding, nbytes)
            elif kind == Pdu.HOST_DATA:
                yield from self._read_data(fields, padding, nbytes)
            else:
                self._initialise(fields)

    def _initialise(self, fields: bytes) -> None:
        """Answer an ICReq with the digests that it asks for (TCP 3.6.2.2)."""
        version, alignment, digests, _ = wire.IC_FIELDS.unpack(fields)
        if version:
            raise _FatalError(Fatal.UNSUPPORTED_PARAMETER, 8)
        _require(alignment <= _MOST_ALIGNMENT, 10)
        digests &= HEADER_DIGEST | DATA_DIGEST
        self._send(Pdu.IC_RESPONSE, wire.IC_FIELDS.pack(0, 0, digests, MAX_VALUE_BYTES))
        self._digests, self._alignment = digests, 4 * (alignment + 1)

    def _read_command(self, entry: bytes, padding: int, nbytes: int) -> Reading:
        if nbytes > IN_CAPSULE_BYTES:
            raise _FatalError(Fatal.DATA_LIMIT_EXCEEDED)
        if self.queue.is_full:
            raise _FatalError(Fatal.SEQUENCE_ERROR)
        inline, is_damaged = (yield padding + nbytes)[padding:] if nbytes else b"", False
        if nbytes and self._digests & DATA_DIGEST:
            is_damaged = (yield DIGEST_BYTES) != digest_of(inline)
        self.queue.take(entry, inline, is_damaged=is_damaged)

    def _read_data(self, fields: bytes, padding: int, nbytes: int) -> Reading:
        command_id, tag, offset, stated = DATA_FIELDS.unpack(fields)
        _require(tag in self._transfers, 10)
        transfer, end = self._transfers[tag], offset + nbytes
        _require(command_id == transfer.command_id, 8)
        _require(stated == nbytes > 0, 16)
        if offset != transfer.arrived or end > transfer.nbytes:
            raise _FatalError(Fatal.DATA_OUT_OF_RANGE)
        yield padding
        yield transfer.buffer.view[offset:end]
        if self._digests & DATA_DIGEST:
            digest = yield DIGEST_BYTES
            transfer.is_sound &= digest == digest_of(transfer.buffer.memory[offset:end])
        transfer.arrived = end
        if end == transfer.nbytes:
            self._transfers.pop(tag).done.give(transfer.is_sound)


def _require(holds: bool, field_at: int) -> None:
    if not holds:
        raise _FatalError(Fatal.INVALID_HEADER_FIELD, field_at)
