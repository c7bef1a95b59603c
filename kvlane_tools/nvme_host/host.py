"""A controller as a host sees it: connecting, authenticating, and the Key Value commands."""

from __future__ import annotations

import secrets
import struct
from collections.abc import Mapping
from contextlib import ExitStack, closing

import numpy as np

from dpu_agent.config.nvmeof import DEFAULT_NQN, DISCOVERY_NQN, TCP, parse_port
from dpu_agent.nvmeof import authentication as chap
from dpu_agent.nvmeof import wire
from dpu_agent.nvmeof.limits import MAX_NVME_KEY_BYTES, MAX_VALUE_BYTES
from dpu_agent.nvmeof.wire import (
    Fabrics,
    Kv,
    NvmeCommand,
    NvmeStatusError,
    Property,
    Status,
)
from emulator.backend import open_cm_port
from kvlane.errors import ConfigError, PermissionDeniedError
from kvlane_tools.nvme_host.transports import HostQueue, RdmaQueue, TcpQueue

HOST_NQN = "nqn.2026-12.local.kvlane:host"
_ADMIN_BYTES, _MESSAGE_BYTES = 16 << 10, 4096
_ENABLED = 4 << 20 | 6 << 16 | 0b110 << 4 | 1
_OFFER = (b"\1\0\1\1\1".ljust(34, b"\0") + bytes([chap.NO_GROUP])).ljust(64, b"\0")
"""DH-HMAC-CHAP with SHA-256, and without a Diffie-Hellman exchange."""


def kv_command(
    opcode: int,
    key: bytes,
    nbytes: int = 0,
    options: int = 0,
    *,
    nsid: int = 1,
    command_id: int = 0,
) -> NvmeCommand:
    """Build a Key Value command; a key that is too long keeps its length, to be refused."""
    key_facts = key[:8], 0, 0, nbytes, min(len(key), 0xFF) | options, 0, 0, key[8:16]
    return NvmeCommand(opcode, wire.USES_SGL, command_id, nsid, *key_facts)


def execute(
    queue: HostQueue, command: NvmeCommand, data: bytes = b"", nbytes: int = 0
) -> tuple[int, bytes]:
    """Run a command with ``data`` for the target, or with room for ``nbytes`` from it. Return its
    result and that room, or raise ``NvmeStatusError``."""
    buffer = queue.buffers[0]
    if max(len(data), nbytes) > len(buffer):
        raise ConfigError(f"the data exceeds {len(buffer)} bytes; raise the host's buffer_bytes")
    buffer[:nbytes], buffer[: len(data)] = 0, np.frombuffer(data, np.uint8)
    queue.submit(command._replace(id=0), len(data) or nbytes)
    [done] = queue.completions()
    if done.status:
        raise NvmeStatusError(done.status, done.result)
    return done.result, buffer[:nbytes].tobytes()


def fabrics(kind: Fabrics, *dwords: int) -> NvmeCommand:
    """Build a fabrics command from its dwords 10 and up."""
    return NvmeCommand(wire.FABRICS, wire.USES_SGL, 0, kind, b"", 0, 0, *dwords)  # type: ignore[arg-type]


class NvmeHost:
    """One controller with one I/O queue, for one thread; ``nsid`` is the namespace of its calls.

    A command's status raises ``NvmeStatusError``, and a lost connection ``TransferError``.
    """

    def __init__(  # noqa: PLR0913 - all but one are optional keywords
        self,
        address: str,
        *,
        nqn: str = DEFAULT_NQN,
        host_nqn: str = HOST_NQN,
        key: str = "",
        nsid: int = 1,
        digests: bool = False,
        depth: int = 1,
        buffer_bytes: int = MAX_VALUE_BYTES,
        device_options: Mapping[str, object] | None = None,
    ) -> None:
        """Connect to ``tcp://IP:PORT`` or ``rdma://IP:PORT``. ``key`` is for DH-HMAC-CHAP."""
        self._port, self._names, self.nsid = parse_port(address), (nqn, host_nqn), nsid
        self._key = chap.ChapKey.parse(host_nqn, key) if key else None
        self._digests, self._host_id = digests, secrets.token_bytes(16)
        self.controller_id, self._nic = wire.NEW_CONTROLLER, None
        self._resources = ExitStack()
        try:
            if self._port.transport != TCP:
                nic = open_cm_port(device_options or {}, self._port.host)
                self._nic = self._resources.enter_context(closing(nic))
            self.admin = self.open_queue(0, 1, _ADMIN_BYTES)
            execute(self.admin, fabrics(Fabrics.PROPERTY_SET, 0, Property.CONFIGURATION, _ENABLED))
            if nqn != DISCOVERY_NQN:
                self.io = self.open_queue(1, depth, max(buffer_bytes, _MESSAGE_BYTES))
        except BaseException:
            self.close()
            raise

    def open_queue(self, number: int, depth: int, buffer_bytes: int) -> HostQueue:
        """Connect a further queue for ``depth`` commands at once."""
        queue: HostQueue
        if self._nic is None:
            queue = TcpQueue(self._port, depth, buffer_bytes, digests=self._digests)
        else:
            request = wire.RDMA_REQUEST.pack(0, number, depth + 1, depth, self.controller_id)
            queue = RdmaQueue(self._nic, self._port, depth, buffer_bytes, request)
        self._resources.callback(queue.close)
        names = (name.encode() for name in self._names)
        data = wire.CONNECT_DATA.pack(self._host_id, self.controller_id, *names)
        result, _ = execute(queue, fabrics(Fabrics.CONNECT, number << 16, depth), data)
        self.controller_id = result & 0xFFFF
        if result & wire.NEEDS_AUTHENTICATION and self._key is not None:
            self._authenticate(queue, self._key)
        return queue

    def _authenticate(self, queue: HostQueue, key: chap.ChapKey) -> None:
        def talk(message: bytes, expected: bytes) -> bytes:
            send = fabrics(Fabrics.AUTHENTICATION_SEND, wire.CHAP_PROTOCOL, len(message))
            execute(queue, send, message)
            receive = fabrics(Fabrics.AUTHENTICATION_RECEIVE, wire.CHAP_PROTOCOL, _MESSAGE_BYTES)
            _, answer = execute(queue, receive, nbytes=_MESSAGE_BYTES)
            if not answer.startswith(expected):
                raise PermissionDeniedError("the NVMe target refuses the key; use the host's own")
            return answer

        challenge = talk(chap.NEGOTIATE + b"\0\0\0\0\0\1" + _OFFER, chap.CHALLENGE)
        _, number, size, hash_id, _, _, sequence = chap.MESSAGE.unpack_from(challenge)
        facts = self._names[0], challenge[chap.MESSAGE.size :][:size], sequence
        response = chap.Transaction(number, chap.HASHES[hash_id]).response(key, chap.HOST, *facts)
        reply = chap.MESSAGE.pack(chap.REPLY, number, size, 0, 0, 0, 0) + response + bytes(size)
        talk(reply, chap.SUCCESS1)

    def store(
        self, key: bytes, value: bytes, *, if_present: bool = False, if_absent: bool = False
    ) -> None:
        """Store a value."""
        options = wire.ONLY_IF_PRESENT * if_present | wire.ONLY_IF_ABSENT * if_absent
        execute(self.io, kv_command(Kv.STORE, key, len(value), options, nsid=self.nsid), value)

    def retrieve(self, key: bytes, nbytes: int | None = None) -> tuple[bytes, int]:
        """Return up to ``nbytes`` of a value, by default all, and its length."""
        room = _MESSAGE_BYTES if nbytes is None else nbytes
        while True:
            command = kv_command(Kv.RETRIEVE, key, room, nsid=self.nsid)
            length, data = execute(self.io, command, b"", room)
            if nbytes is not None or length <= room:
                return data[:length], length
            room = length  # the value may grow again before the next command

    def exist(self, key: bytes) -> bool:
        """Return whether a key has a value."""
        return self._finds(Kv.EXIST, key)

    def delete(self, key: bytes) -> bool:
        """Delete a key; return whether it had a value."""
        return self._finds(Kv.DELETE, key)

    def _finds(self, opcode: Kv, key: bytes) -> bool:
        try:
            execute(self.io, kv_command(opcode, key, nsid=self.nsid))
        except NvmeStatusError as error:
            if error.status != Status.KEY_DOES_NOT_EXIST:
                raise
            return False
        return True

    def list_keys(self, first: bytes = b"", nbytes: int = _MESSAGE_BYTES) -> list[bytes]:
        """Return the keys from ``first`` on that fit a buffer of ``nbytes``."""
        _, data = execute(self.io, kv_command(Kv.LIST, first, nbytes, nsid=self.nsid), b"", nbytes)
        keys, at = [], 4
        for _ in range(struct.unpack_from("<I", data)[0]):
            length = min(data[at], MAX_NVME_KEY_BYTES)
            keys.append(data[at + 2 : at + 2 + length])
            at += 2 + length + -(2 + length) % 4
        return keys

    def close(self) -> None:
        """End all queues."""
        self._resources.close()

    def __enter__(self) -> NvmeHost:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
