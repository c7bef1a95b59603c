"""A host's way to an agent over TCP, on which a STORE can stall in the middle of its blocks."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress

_PIECE_BYTES = 1024


class StallingRelay:
    """Passes bytes on to an agent. Hosts connect to ``control`` with the transport ``tcp``."""

    def __init__(self, target: str) -> None:
        self.target: str | None = target
        """The agent of new connections. None ends them at once."""
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.control = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._sockets: list[socket.socket] = []
        self._mark = b""
        self._has_stalled, self._flows = threading.Event(), threading.Event()
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    def stall_at(self, mark: bytes) -> None:
        """Stop the first stream in which a host sends these bytes, before their end."""
        self._has_stalled.clear()
        self._flows.clear()
        self._mark = mark

    @property
    def has_stalled(self) -> bool:
        """True from then on. The agent has asked for the block, so it has reserved the key."""
        return self._has_stalled.is_set()

    def resume(self) -> None:
        self._mark = b""
        self._flows.set()

    def cut(self) -> None:
        """End all connections, as the host's death does."""
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        self.resume()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self.cut()
        for thread in self._threads:
            thread.join()
        for each in (self._listener, *self._sockets):
            each.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self._sockets.append(near := self._listener.accept()[0])
                if (target := self.target) is None:
                    near.close()
                    continue
                host, _, port = target.rpartition(":")
                try:
                    self._sockets.append(far := socket.create_connection((host, int(port))))
                except ConnectionError:  # the agent has ended
                    near.close()
                    continue
                for source, sink in ((near, far), (far, near)):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    arguments = source, sink, source is near
                    self._threads.append(threading.Thread(target=self._pass, args=arguments))
                    self._threads[-1].start()

    def _pass(self, source: socket.socket, sink: socket.socket, is_from_host: bool) -> None:
        before = b""
        with suppress(OSError):
            while piece := source.recv(_PIECE_BYTES):
                if is_from_host and (mark := self._mark) and mark in before + piece:
                    self._has_stalled.set()
                    self._flows.wait()
                sink.sendall(piece)
                before = (before + piece)[-_PIECE_BYTES:]
            sink.shutdown(socket.SHUT_WR)
