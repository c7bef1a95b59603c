"""A connection that copies no block, for the clients of Redis, memcached and the bare socket."""

from __future__ import annotations

import socket
import ssl
import struct
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.bench.peers.interface import BlockClient, Keys, Store, retrieve_all
from kvlane_tools.bench.peers.processes import PeerProcess, find_program

CR_LF = b"\r\n"
_UNIX_BUFFER_BYTES = 4 << 20
_SENDMSG_PARTS = 1024
"""The most buffers that Linux takes in one call."""
_TIMEOUT_S = 60


class Stream:
    """A connected socket. Its parts are any buffers of bytes; failures raise ``OSError``."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        # Python's own timeout would add a poll to each call, and undo MSG_WAITALL.
        connected.setsockopt(
            socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("2l", _TIMEOUT_S, 0)
        )
        if connected.family == socket.AF_UNIX:
            for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
                connected.setsockopt(socket.SOL_SOCKET, option, _UNIX_BUFFER_BYTES)
        else:  # Linux tunes the buffers of TCP by itself
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(self, parts: Sequence[Any]) -> None:
        """Send all parts in order, without joining them."""
        while parts:
            parts = _after(parts, self._socket.sendmsg(parts[:_SENDMSG_PARTS]))

    def send_text(self, text: bytes) -> None:
        """Send requests that have no block."""
        self._socket.sendall(text)

    def receive(self, parts: Sequence[Any]) -> None:
        """Fill all parts, as a rule with one system call."""
        while parts:
            count = self._socket.recvmsg_into(parts, 0, socket.MSG_WAITALL)[0]
            if not count:
                raise ConnectionError("the peer has closed the connection")
            parts = _after(parts, count)

    def read(self, nbytes: int) -> bytes:
        """Return the next bytes."""
        found = self._socket.recv(nbytes, socket.MSG_WAITALL)
        if len(found) < nbytes:
            self.receive([rest := bytearray(nbytes - len(found))])
            return found + rest
        return found

    def expect(self, text: bytes) -> None:
        """Read ``text``, or raise ``ConnectionError`` if other bytes arrive."""
        require_reply(self.read(len(text)), text)

    def flags(self, count: int, yes: bytes, no: bytes) -> bytes:
        """Read ``count`` replies, each one of two texts of one length; return 1 or 0 for each."""
        text = self.read(count * len(yes))
        flags = text.replace(yes, b"\1").replace(no, b"\0")
        if len(flags) != count:
            raise ConnectionError(f"the server replied {text[:200]!r}")
        return flags


class TlsStream(Stream):
    """A stream with TLS, which has no gathered calls. Only short parts pass through a buffer."""

    def __init__(self, connected: ssl.SSLSocket) -> None:
        super().__init__(connected)
        connected.settimeout(_TIMEOUT_S)  # ssl would retry after the socket's own timeout
        self._writer, self._reader = connected.makefile("wb"), connected.makefile("rb")

    def send(self, parts: Sequence[Any]) -> None:
        """Send all parts in order."""
        self._writer.writelines(parts)
        self._writer.flush()

    def receive(self, parts: Sequence[Any]) -> None:
        """Fill all parts."""
        for part in parts:
            if self._reader.readinto(part) != len(part):
                raise ConnectionError("the peer has closed the connection")

    def read(self, nbytes: int) -> bytes:
        """Return the next bytes."""
        self.receive([found := bytearray(nbytes)])
        return bytes(found)


def stream_of(connected: socket.socket, tls_directory: str = "", server_name: str = "") -> Stream:
    """Wrap a socket; a directory turns mutual TLS on. Only a client names the server."""
    if not tls_directory:
        return Stream(connected)
    folder = Path(tls_directory)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if server_name else ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(folder / "ca.pem")
    context.load_cert_chain(folder / "cert.pem", folder / "key.pem")
    return TlsStream(
        context.wrap_socket(connected, not server_name, server_hostname=server_name or None)
    )


def require_reply(found: bytes | bytearray, wanted: bytes) -> None:
    """Raise ``ConnectionError`` unless the server has sent the wanted bytes."""
    if found != wanted:
        raise ConnectionError(f"the server replied {bytes(found[:200])!r}, not {wanted[:200]!r}")


def _after(parts: Sequence[Any], nbytes: int) -> Sequence[Any]:
    """Return the parts without their first bytes."""
    if nbytes == sum(map(len, parts)):
        return ()
    first = 0
    while nbytes >= len(parts[first]):
        nbytes -= len(parts[first])
        first += 1
    return [memoryview(parts[first])[nbytes:], *parts[first + 1 :]]


class _StoreClient(BlockClient, Protocol):
    def exist(self, keys: Keys) -> bytes: ...

    def clear(self) -> None: ...


class UnixServer(Store):
    """A server on a Unix socket with one connected client; subclasses add the client."""

    client: _StoreClient

    def __init__(
        self,
        name: str,
        program: str,
        arguments: Callable[[Path, Path], Sequence[str]],
        port: int = 0,
    ) -> None:
        """``arguments(folder, socket)`` gives the command line; a ``port`` is for TCP."""
        self.name = name
        path = find_program(program, f"install {program} (make bench-peers)")
        with self._starting():
            server = PeerProcess(name, lambda folder: [path, *arguments(folder, folder / "socket")])
            self.pid = self._own(server).pid
            address = ("127.0.0.1", port) if port else str(server.folder / "socket")
            self._stream = Stream(self._undo.enter_context(server.connect(address)))

    def put(self, keys: Keys, rows: NDArray[np.uint8]) -> float:
        """Store a row under each key; return the seconds taken."""
        start_s = time.perf_counter()
        self.client.store(keys, [*rows])
        return time.perf_counter() - start_s

    def get(self, keys: Keys, rows: NDArray[np.uint8]) -> float:
        """Fetch each key's block into a row; return the seconds taken."""
        start_s = time.perf_counter()
        retrieve_all(self.client, keys, [*rows[: len(keys)]])
        return time.perf_counter() - start_s

    def exist(self, keys: Keys) -> tuple[int, float]:
        """Look up each key; return the number found and the seconds taken."""
        start_s = time.perf_counter()
        return self.client.exist(keys).count(1), time.perf_counter() - start_s

    def clear(self) -> None:
        """Delete all blocks."""
        self.client.clear()
