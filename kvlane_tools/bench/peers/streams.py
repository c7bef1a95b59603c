"""Socket client code shared by the text protocols of Redis and memcached."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from kvlane_tools.bench.peers.interface import Store
from kvlane_tools.bench.peers.processes import PeerProcess, find_program


class ByteStream(Protocol):
    """The part of a socket that replies are read from."""

    def recv_into(self, buffer: memoryview, nbytes: int = 0, flags: int = 0, /) -> int:
        """Read into a buffer."""


CR_LF = memoryview(b"\r\n")
_BUFFER_BYTES = 16 * 1024
"""The line buffer is small, because payload bytes that land in it are copied twice."""
_SOCKET_BUFFER_BYTES = 4 << 20
_SENDMSG_PARTS = 512
"""Buffers per sendmsg; Linux allows 1,024."""


def deepen(sock: socket.socket) -> None:
    """Enlarge the socket's buffers, so that client and server wait for each other less often."""
    for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
        sock.setsockopt(socket.SOL_SOCKET, option, _SOCKET_BUFFER_BYTES)


def send_all(sock: socket.socket, parts: list[bytes | memoryview]) -> None:
    """Send all parts in order, without joining them."""
    pending = [memoryview(part) for part in parts]
    first = 0
    while first < len(pending):
        sent = sock.sendmsg(pending[first : first + _SENDMSG_PARTS])
        while first < len(pending) and sent >= len(pending[first]):
            sent -= len(pending[first])
            first += 1
        if sent:
            pending[first] = pending[first][sent:]


class ReplyReader:
    """Reads lines through a buffer, and the unbuffered part of a payload straight to its target."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._buffer = bytearray(_BUFFER_BYTES)
        self._view = memoryview(self._buffer)
        self._start = self._end = 0

    def line(self) -> bytes:
        """The next line, without its CR LF."""
        while True:
            stop = self._buffer.find(b"\r\n", self._start, self._end)
            if stop >= 0:
                found = bytes(self._view[self._start : stop])
                self._start = stop + 2
                return found
            self._fill()

    def into(self, target: memoryview) -> None:
        """Fill ``target`` completely."""
        held = min(len(target), self._end - self._start)
        target[:held] = self._view[self._start : self._start + held]
        self._start += held
        while held < len(target):
            count = self._stream.recv_into(target[held:], 0, socket.MSG_WAITALL)
            if count == 0:
                raise ConnectionError("the peer closed the connection within a payload")
            held += count

    def words(self, count: int, width: int) -> bytes:
        """Read ``count`` replies of ``width`` bytes each in one piece."""
        got = bytearray(count * width)
        self.into(memoryview(got))
        return bytes(got)

    def expect(self, text: bytes) -> None:
        """Read ``text``, or raise ``ConnectionError`` if other bytes arrive."""
        got = self.words(1, len(text))
        if got != text:
            raise ConnectionError(f"the peer said {got!r} instead of {text!r}")

    def _fill(self) -> None:
        if self._start:
            held = self._end - self._start
            self._view[:held] = bytes(self._view[self._start : self._end])
            self._start, self._end = 0, held
        if self._end == len(self._buffer):
            raise ConnectionError("the peer sent a line without an end")
        count = self._stream.recv_into(self._view[self._end :])
        if count == 0:
            raise ConnectionError("the peer closed the connection within a line")
        self._end += count


class UnixServer(Store):
    """A server on a Unix socket with one connected client; subclasses add the protocol."""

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
            self._socket = self._undo.enter_context(server.connect(address))
        if port:  # Linux tunes the buffers of TCP by itself
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        else:
            deepen(self._socket)
        self._reader = ReplyReader(self._socket)
