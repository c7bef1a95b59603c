"""A TCP forwarder in front of an agent, which can damage or hold back its data connections."""

import socket
import threading
from contextlib import suppress

from kvlane.base.settings.config import parse_endpoint
from kvlane.transport.tcp.greeting import MAGIC


class Tunnel:
    """``change`` gets each piece of a data connection, and returns what goes on."""

    def __init__(self, target):
        self._target = parse_endpoint(target)
        self._server = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        self.change = lambda data: data
        self._sockets = [self._server]
        self._threads = []
        self._start(self._accept)

    def _start(self, function, *arguments):
        thread = threading.Thread(target=function, args=arguments, daemon=True)
        thread.start()
        self._threads.append(thread)

    def _accept(self):
        with suppress(OSError):
            while True:
                near = self._server.accept()[0]
                far = socket.create_connection(self._target)
                self._sockets += [near, far]
                is_data = near.recv(1, socket.MSG_PEEK) == MAGIC[:1]
                self._start(self._pump, near, far, is_data)
                self._start(self._pump, far, near, is_data)

    def _pump(self, source, target, is_data):
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 20):
                target.sendall(self.change(data) if is_data else data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_WR)

    def close(self):
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        for each in self._sockets:
            each.close()
