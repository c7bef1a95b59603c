"""The ports of KV events. ZMQ cannot tell a subscriber's user, so it listens behind a relay."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from dpu_agent.config import EventsConfig
from dpu_agent.control.listeners import open_listeners, peer_address
from dpu_agent.control.private_socket import PrivateSocket
from dpu_agent.control.relay import Relay
from dpu_agent.security.trust import Trust
from kvlane.base.settings.config import parse_endpoint
from kvlane.base.system.peers import peer_of
from kvlane.errors import ConfigError, PermissionDeniedError
from kvlane.events.refusal import encode_refusal
from kvlane.limits import MAX_SUBSCRIBERS

_RETRY_S = 0.1
_FLUSH_S = 0.2
"""The time that a refusal, or at a stop the last batches, get to leave."""
_log = logging.getLogger(__name__)


class SubscriberPorts:
    """Passes trusted subscribers on to ZMQ. Its private methods run in its own thread."""

    def __init__(self, config: EventsConfig, trust: Trust) -> None:
        self._config, self._trust = config, trust
        self._opened = ExitStack()
        self._relayed: dict[socket.socket, socket.socket] = {}
        """The socket to ZMQ for each subscriber's."""
        self._refused: set[socket.socket] = set()
        self._is_closing = False
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="subscribers")
        self._thread.daemon = True
        self._thread.start()

    def open(self, setting: str, bind: Callable[[str], object]) -> None:
        """Listen at a setting's endpoint, or raise ``ConfigError``. ``bind`` is ZMQ's."""
        endpoint = self._config.endpoints()[setting]
        try:
            if address := self._config.tcp_addresses().get(setting):
                listeners = open_listeners(*parse_endpoint(address))
                endpoint = f"tcp://{peer_address(listeners[0].getsockname())}"
            else:
                listeners = [self._listen_at_path(endpoint.removeprefix("ipc://"))]
        except (OSError, UnicodeError) as error:
            raise ConfigError(
                f"{setting}: cannot listen at {endpoint} ({error}); write an address of this "
                f"machine, such as tcp://*:5557, and stop what is listening there"
            ) from error
        for listener in listeners:
            self._opened.enter_context(listener)
        self._opened.callback((inner := PrivateSocket(bind)).close)
        for listener in listeners:
            self._loop.call_soon_threadsafe(self._watch, listener, setting, inner)
        _log.info("KV events: %s at %s", setting.partition(".")[2], endpoint)

    def close(self) -> None:
        """Deliver the last bytes of a closed ZMQ, and end the thread."""
        self._loop.call_soon_threadsafe(self._finish)
        self._thread.join()
        for stream in (*self._relayed, *self._refused):
            self._drop(stream)
        self._loop.close()
        self._opened.close()

    def _listen_at_path(self, path: str) -> socket.socket:
        """As in ZMQ, ``@`` begins an abstract name, and a left-over socket is replaced."""
        is_abstract = path.startswith("@")
        if not is_abstract and Path(path).is_socket():
            Path(path).unlink()
        name = f"\0{path[1:]}" if is_abstract else path
        listener = socket.create_server(name, family=socket.AF_UNIX)
        listener.setblocking(False)
        if not is_abstract:
            self._opened.callback(Path(path).unlink, missing_ok=True)
        return listener

    def _finish(self) -> None:
        self._is_closing = True
        self._loop.call_later(_FLUSH_S if self._relayed else 0, self._loop.stop)

    def _watch(self, listener: socket.socket, setting: str, inner: PrivateSocket) -> None:
        self._loop.add_reader(listener, self._accept, listener, setting, inner)

    def _accept(self, listener: socket.socket, setting: str, inner: PrivateSocket) -> None:
        try:
            stream, _ = listener.accept()
        except OSError:  # without a descriptor, the connection waits in the backlog
            self._loop.remove_reader(listener)
            self._loop.call_later(_RETRY_S, self._watch, listener, setting, inner)
            return
        stream.setblocking(False)
        try:
            self._trust.admit(peer_of(stream), setting)
            self._relay(stream, inner)
        except PermissionDeniedError as error:
            self._refuse(stream, str(error))
        except OSError:
            self._drop(stream)

    def _relay(self, stream: socket.socket, inner: PrivateSocket) -> None:
        if len(self._relayed) >= MAX_SUBSCRIBERS:
            self._trust.refusals.note("a subscriber", f"beyond the limit of {MAX_SUBSCRIBERS}")
            stream.close()
            return
        if stream.family != socket.AF_UNIX:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        to_zmq = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._relayed[stream] = to_zmq
        to_zmq.connect(inner.path)
        Relay(stream, to_zmq, partial(self._drop, stream)).start()

    def _refuse(self, stream: socket.socket, reason: str) -> None:
        """Closing at once would reset the connection, and the reason might be lost."""
        with suppress(OSError):
            stream.send(encode_refusal(reason), socket.MSG_NOSIGNAL)
        self._refused.add(stream)
        self._loop.call_later(
            _FLUSH_S * (len(self._refused) <= MAX_SUBSCRIBERS), self._drop, stream
        )

    def _drop(self, stream: socket.socket) -> None:
        self._refused.discard(stream)
        for each in filter(None, (stream, self._relayed.pop(stream, None))):
            if each.fileno() >= 0:
                self._loop.remove_reader(each.fileno())
                self._loop.remove_writer(each.fileno())
                each.close()
        if self._is_closing and not self._relayed:
            self._loop.stop()
