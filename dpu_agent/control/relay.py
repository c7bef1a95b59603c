"""The relay, which copies bytes between two sockets and holds at most one chunk each way.

It uses the loop's callbacks, because each further system call may wait for the interpreter's lock.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable

_CHUNK_BYTES = 64 << 10


class Relay:
    """A relay between non-blocking sockets. ``at_end`` must take both from the loop."""

    def __init__(
        self, outer: socket.socket, inner: socket.socket, at_end: Callable[[], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._other = {outer: inner, inner: outer}
        self._at_end = at_end
        self._is_half_broken = False

    def start(self) -> None:
        """Copy until one end closes."""
        for source in self._other:
            self._watch(source)

    def _watch(self, source: socket.socket) -> None:
        self._loop.add_reader(source.fileno(), self._copy, source, b"")

    def _copy(self, source: socket.socket, held: bytes) -> None:
        try:
            if held:
                self._loop.remove_writer(self._other[source].fileno())
                self._watch(source)
            if chunk := held or source.recv(_CHUNK_BYTES):
                self._pass_on(source, chunk)
            else:
                self._at_end()
        except BlockingIOError:
            pass
        except (OSError, MemoryError):
            self._at_end()

    def _pass_on(self, source: socket.socket, chunk: bytes) -> None:
        sink = self._other[source]
        try:
            sent_bytes = sink.send(chunk, socket.MSG_NOSIGNAL)
        except BlockingIOError:
            sent_bytes = 0
        except ConnectionError:
            if self._is_half_broken:
                raise
            # The other direction still delivers the sink's last bytes, such as a TLS alert.
            self._is_half_broken = True
            self._loop.remove_reader(source.fileno())
            return
        if sent_bytes < len(chunk):
            self._loop.remove_reader(source.fileno())
            self._loop.add_writer(sink.fileno(), self._copy, source, chunk[sent_bytes:])
