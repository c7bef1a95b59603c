"""A host's end of one queue, over TCP or over RDMA on an emulated NIC."""

from __future__ import annotations

import socket
import time
from collections import deque
from contextlib import closing
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.config.nvmeof import PortAddress
from dpu_agent.nvmeof import wire
from dpu_agent.nvmeof.limits import IN_CAPSULE_BYTES
from dpu_agent.nvmeof.tcp import digest_of
from dpu_agent.nvmeof.wire import (
    COMMAND,
    COMPLETION,
    DATA_FIELDS,
    PDU_HEADER,
    NvmeCommand,
    Pdu,
)
from emulator.cm.listener import CmPort
from kvlane.errors import TransferError
from kvlane.transport.verbs.enums import AccessFlags, SendFlags, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from kvlane_tools.nvme_host.pump import Pump, Row

Memory = NDArray[np.uint8]
PATIENCE_S = 60.0
_ENDED = "the NVMe target has ended the connection or does not answer; see its log"
_SEND_ID, _SPIN_NS = 1 << 32, 200_000


class NvmeCompletion(NamedTuple):
    """The end of a command."""

    id: int
    status: int
    result: int

    @classmethod
    def parse(cls, entry: bytes | memoryview) -> NvmeCompletion:
        """Read a completion queue entry."""
        result, _, _, command_id, status = COMPLETION.unpack(entry)
        return cls(command_id, status >> 1 & 0x7FF, result)


class HostQueue(Protocol):
    """A queue with one buffer for each command id. A lost connection raises ``TransferError``."""

    buffers: Memory

    def submit(self, command: NvmeCommand, nbytes: int) -> None:
        """Queue a command whose data is the start of its buffer; the SGL is filled in here."""

    def completions(self) -> list[NvmeCompletion]:
        """Send the queued commands, and wait until at least one has ended."""

    def close(self) -> None:
        """End the connection."""


class TcpQueue:
    """Implements ``HostQueue``."""

    def __init__(self, port: PortAddress, depth: int, buffer_bytes: int, *, digests: bool) -> None:
        self.buffers: Memory = np.zeros((depth, buffer_bytes), np.uint8)
        try:
            self.stream = socket.create_connection(port[1:], PATIENCE_S)
        except OSError as error:
            raise TransferError(
                f"{port} takes no connection ({error}); check the address"
            ) from error
        self.stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._inbox, self._at, self._end = memoryview(bytearray(2 * IN_CAPSULE_BYTES)), 0, 0
        self._unsent: list[bytes | memoryview] = []
        self._digests = 0
        self._put(Pdu.IC_REQUEST, wire.IC_FIELDS.pack(0, 0, 3 * digests, 0))
        self._flush()
        self._digests = self._read(PDU_HEADER.size + wire.IC_FIELDS.size)[11]

    def submit(self, command: NvmeCommand, nbytes: int) -> None:
        """Queue a command; short data travels with it."""
        direction = command.nsid if command.opcode == wire.FABRICS else command.opcode
        is_inline = direction & 1 and 0 < nbytes <= IN_CAPSULE_BYTES
        descriptor = (wire.IN_CAPSULE if is_inline else wire.BY_TRANSPORT) << 56 | nbytes
        entry = COMMAND.pack(*command[:5], 0, descriptor, *command[7:])
        self._put(Pdu.COMMAND, entry, self.buffers[command.id, :nbytes] if is_inline else None)

    def completions(self) -> list[NvmeCompletion]:
        """Read PDUs until a command has ended and no more bytes wait."""
        ended: list[NvmeCompletion] = []
        while not ended or self._at < self._end:
            if self._at == self._end:
                self._flush()
            kind, _, length, offset, _ = PDU_HEADER.unpack(head := self._read(PDU_HEADER.size))
            fields = self._read(length - PDU_HEADER.size)
            if kind == Pdu.TERMINATION:
                raise TransferError(f"the NVMe target has found the fatal error {fields[0]}")
            self._check(head + fields)
            if kind == Pdu.RESPONSE:
                ended.append(NvmeCompletion.parse(fields))
                continue
            command_id, tag, first, nbytes = DATA_FIELDS.unpack(fields)
            data = self.buffers[command_id, first : first + nbytes]
            if kind == Pdu.READY_TO_TRANSFER:
                self._put(Pdu.HOST_DATA, DATA_FIELDS.pack(command_id, tag, first, nbytes), data)
            else:
                self._read(offset - length - wire.DIGEST_BYTES * bool(self._digests))
                self._fill(data.data)
                self._check(data)
        return ended

    def close(self) -> None:
        """End the connection."""
        self.stream.close()

    def _put(self, kind: Pdu, fields: bytes, data: Memory | None = None) -> None:
        length, extra = PDU_HEADER.size + len(fields), wire.DIGEST_BYTES * bool(self._digests)
        flags, offset, total = self._digests & wire.HEADER_DIGEST, 0, length + extra
        if data is not None:
            flags = self._digests | wire.LAST_PDU * (kind == Pdu.HOST_DATA)
            offset, total = total, total + len(data) + extra
        header = PDU_HEADER.pack(kind, flags, length, offset, total) + fields
        self._unsent.append(header + digest_of(header) if extra else header)
        if data is not None:
            self._unsent += (data.data, digest_of(data)) if extra else (data.data,)

    def _flush(self) -> None:
        parts, self._unsent = deque(self._unsent), []
        while parts:
            try:
                nbytes = self.stream.sendmsg(parts)
            except OSError as error:
                raise TransferError(_ENDED) from error
            while parts and len(parts[0]) <= nbytes:
                nbytes -= len(parts.popleft())
            if nbytes:
                parts[0] = parts[0][nbytes:]

    def _check(self, data: bytes | Memory) -> None:
        if self._digests and self._read(wire.DIGEST_BYTES) != digest_of(data):
            raise TransferError("a PDU of the NVMe target has a wrong digest; check the network")

    def _receive(self, space: memoryview) -> int:
        try:
            if nbytes := self.stream.recv_into(space):
                return nbytes
        except OSError as error:
            raise TransferError(_ENDED) from error
        raise TransferError(_ENDED)

    def _read(self, nbytes: int) -> bytes:
        while (left := self._end - self._at) < nbytes:
            self._inbox[:left] = self._inbox[self._at : self._end]
            self._at, self._end = 0, left + self._receive(self._inbox[left:])
        self._at += nbytes
        return bytes(self._inbox[self._at - nbytes : self._at])

    def _fill(self, target: memoryview) -> None:
        done = min(len(target), self._end - self._at)
        target[:done], self._at = self._inbox[self._at : self._at + done], self._at + done
        while done < len(target):
            done += self._receive(target[done:])


class RdmaQueue:
    """Implements ``HostQueue``."""

    def __init__(
        self, nic: CmPort, port: PortAddress, depth: int, buffer_bytes: int, request: bytes
    ) -> None:
        self._nic, device = nic, nic.device
        self._commands_at = depth * buffer_bytes
        self._answers_at = self._commands_at + depth * COMMAND.size
        memory = device.alloc(self._answers_at + depth * COMPLETION.size)
        self.buffers, self._view = memory[: self._commands_at].reshape(depth, -1), memory.data
        access = AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_READ | AccessFlags.REMOTE_WRITE
        self._region, self._cq = device.register(memory, access), device.create_cq(4 * depth)
        self.qp = device.create_qp(self._cq, QpOptions(2 * depth, depth))
        self._pump, self._unsent, self._has_ended = (
            Pump(device, self._cq),
            list[Row](),
            False,
        )
        self._free_slots = list(range(depth))
        self._send_room = 2 * depth
        """A SEND keeps its place until its acknowledgement, which may come after the answer."""
        self._comm_id = nic.dial(self.qp, port.port, request, self._note_end)

    def submit(self, command: NvmeCommand, nbytes: int) -> None:
        """Queue a command with a keyed SGL."""
        region, at = self._region, self._commands_at + command.id * COMMAND.size
        address = region.addr + command.id * self.buffers.shape[1]
        descriptor = wire.KEYED << 56 | region.rkey << 24 | min(nbytes, 0xFF_FFFF)
        COMMAND.pack_into(self._view, at, *command[:5], address, descriptor, *command[7:])
        facts = WrOpcode.SEND, SendFlags.SIGNALED, 0, region.addr + at, COMMAND.size, region.lkey
        self._unsent.append((_SEND_ID, *facts, 0, 0, 0))

    def completions(self) -> list[NvmeCompletion]:
        """Drive the NIC until a command has ended."""
        first, size, lkey = self._region.addr + self._answers_at, COMPLETION.size, self._region.lkey
        receives: list[Row] = [(slot, first + slot * size, size, lkey) for slot in self._free_slots]
        self._post(receives)
        self._free_slots, give_up_s = [], time.monotonic() + PATIENCE_S
        while True:
            done = self._pump.turn(_SPIN_NS)
            if any(row[1] for row in done or ()):
                raise TransferError(_ENDED)
            slots = [row[0] for row in done or () if row[0] != _SEND_ID]
            self._send_room += len(done or ()) - len(slots)
            if self._unsent:
                self._post([])
            if slots:
                self._free_slots = slots
                starts = (self._answers_at + slot * size for slot in slots)
                return [NvmeCompletion.parse(self._view[at : at + size]) for at in starts]
            if done is None:
                if self._has_ended or time.monotonic() > give_up_s:
                    raise TransferError(_ENDED)
                self._nic.wait(1000, -1)

    def close(self) -> None:
        """End the connection."""
        with closing(self._region), closing(self._cq), closing(self.qp):
            self._nic.abandon(self._comm_id)

    def _post(self, receives: list[Row]) -> None:
        sends, self._unsent = self._unsent[: self._send_room], self._unsent[self._send_room :]
        self._send_room -= len(sends)
        self._pump.post(self.qp, receives, sends)

    def _note_end(self) -> None:
        self._has_ended = True
