"""The agent's one port: data connections go to their queue pairs, and all others to gRPC.

gRPC listens on a private Unix socket behind a relay, so its TLS stays end to end. The port has a
thread and a loop of its own, so gRPC answers keepalive pings while the agent's loop is busy.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import select
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

from dpu_agent.control.listeners import peer_address
from dpu_agent.control.private_socket import PrivateSocket
from dpu_agent.control.relay import Relay
from dpu_agent.control.strangers import Arrival, Strangers
from dpu_agent.security.guard import Guard
from kvlane.base.system.peers import peer_of
from kvlane.control.options import KEEPALIVE_TIMEOUT_MS
from kvlane.errors import KvlaneError
from kvlane.transport.tcp import greeting

_SCHEME = "unix-abstract:"
_DATA_START = greeting.MAGIC[:4]
_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""A client sends it without waiting for the server's SETTINGS (RFC 9113, 3.4)."""
_ATTACHING_THREADS = 4
_RETRY_S = 0.1
_FLUSH_S = 1.0
_POLL_S = 0.002
_log = logging.getLogger(__name__)


class SharedPort:
    """The owner of the listening sockets. Its private methods run in its own thread."""

    def __init__(self, listeners: list[socket.socket], guard: Guard) -> None:
        self._listeners = listeners
        self._has_tls = guard.tls is not None
        self._trust = guard.trust
        self._timeout_s = guard.config.request_timeout_ms / 1000
        self._arrivals: set[Arrival] = set()
        self._relayed: dict[str, Arrival] = {}
        self._strangers = Strangers(guard)
        self._attaching = ThreadPoolExecutor(_ATTACHING_THREADS, "attach")
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._run, name="port", daemon=True)

    def start(self, grpc_socket: PrivateSocket) -> None:
        """Accept connections, and take over the way to gRPC's socket."""
        self._grpc_socket = grpc_socket
        for listener in self._listeners:
            self._watch(listener)
        self._thread.start()

    def identify(self, grpc_peer: str) -> Arrival | None:
        """Return the connection of a call, which with TLS is no stranger from now on."""
        arrival = self._relayed.get(grpc_peer.removeprefix(_SCHEME))
        if arrival is not None and self._has_tls:
            arrival.has_called = True
            self._tell(partial(self._strangers.discard, arrival))
        return arrival

    def stop_listening(self) -> None:
        """Refuse new connections."""
        self._tell(self._close_listeners)

    async def close(self) -> None:
        """Deliver the last bytes of a stopped gRPC server, and end the thread."""
        self._tell(partial(self._finish, self._loop.time() + _FLUSH_S))
        while self._thread.is_alive():  # a stop must not need another thread
            await asyncio.sleep(_POLL_S)

    def _tell(self, work: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the port is closed
            self._loop.call_soon_threadsafe(work)

    def _run(self) -> None:
        with closing(self._loop):
            while True:
                with suppress(OSError, MemoryError):
                    self._loop.run_forever()
                    return
                time.sleep(_RETRY_S)

    def _close_listeners(self) -> None:
        while self._listeners:
            self._close_socket(self._listeners.pop())

    def _finish(self, until_s: float) -> None:
        self._close_listeners()
        if any(each.to_grpc for each in self._arrivals) and self._loop.time() < until_s:
            self._loop.call_later(_POLL_S, self._finish, until_s)
            return
        self._loop.stop()
        for arrival in list(self._arrivals):
            self._drop(arrival)
        self._strangers.note_refusals()
        self._attaching.shutdown(wait=False)
        self._grpc_socket.close()

    def _watch(self, listener: socket.socket) -> None:
        if listener in self._listeners:
            try:
                self._loop.add_reader(listener.fileno(), self._accept, listener)
            except (OSError, MemoryError):
                self._loop.call_later(_RETRY_S, self._watch, listener)

    def _accept(self, listener: socket.socket) -> None:
        try:
            stream, peer = listener.accept()
        except (BlockingIOError, ConnectionError):
            return
        except (OSError, MemoryError):  # the connection waits in the backlog meanwhile
            self._loop.call_later(_RETRY_S, self._watch, listener)
            self._loop.remove_reader(listener.fileno())
            return
        self._attempt(self._admit, Arrival(stream, peer_address(peer)))

    def _attempt(self, step: Callable[[Arrival], None], arrival: Arrival) -> None:
        """Run a step, whose failure costs only its own connection."""
        try:
            step(arrival)
        except ConnectionError:
            self._drop(arrival)
        except (OSError, MemoryError, RuntimeError):  # the last one: no thread can start
            self._refuse(arrival, "resource_exhausted")

    def _admit(self, arrival: Arrival) -> None:
        self._arrivals.add(arrival)
        self._strangers.add(arrival, self._loop.call_later(self._timeout_s, self._expire, arrival))
        arrival.stream.setblocking(False)
        arrival.stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._loop.add_reader(arrival.stream.fileno(), self._attempt, self._sort, arrival)
        if surplus := self._strangers.surplus():
            self._refuse(surplus, "too_many")

    def _expire(self, arrival: Arrival) -> None:
        """An untrusted peer may go on probing the health, and stays a stranger meanwhile."""
        if not arrival.to_grpc:
            self._refuse(arrival, "deadline_exceeded")
        elif self._has_tls:  # gRPC ends an unfinished handshake after the same time
            self._strangers.discard(arrival)

    def _sort(self, arrival: Arrival) -> None:
        """Read the first bytes, and pass the connection on once they show its kind."""
        try:
            more = arrival.stream.recv(greeting.GREETING_BYTES - len(arrival.first_bytes))
        except BlockingIOError:
            return
        arrival.first_bytes += more
        first = arrival.first_bytes
        if not more:
            self._drop(arrival)
        elif _DATA_START.startswith(first[: len(_DATA_START)]):
            if len(first) == greeting.GREETING_BYTES:
                self._answer(arrival)
        elif not _HTTP2_PREFACE[:-1].startswith(first):
            self._relay(arrival)

    def _answer(self, arrival: Arrival) -> None:
        stream = arrival.stream
        if arrival.first_bytes in greeting.awaited:
            self._loop.remove_reader(stream.fileno())
            self._attaching.submit(_attach, arrival)
            self._strangers.discard(arrival)
            self._arrivals.discard(arrival)
        else:
            stream.send(greeting.UNKNOWN, socket.MSG_NOSIGNAL)
            self._strangers.count_refusal(arrival, "not_found")
            self._loop.add_reader(stream.fileno(), self._drop, arrival)

    def _relay(self, arrival: Arrival) -> None:
        # As on gRPC's own sockets, an unacknowledged ping ends the connection of a vanished host.
        arrival.stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, KEEPALIVE_TIMEOUT_MS)
        if not self._has_tls:
            arrival.peer = peer_of(arrival.stream)
        arrival.to_grpc = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        arrival.name = _random_name()
        self._relayed[arrival.name] = arrival
        arrival.to_grpc.bind(f"\0{arrival.name}")
        arrival.to_grpc.connect(self._grpc_socket.path)
        arrival.to_grpc.sendall(arrival.first_bytes, socket.MSG_NOSIGNAL)
        Relay(arrival.stream, arrival.to_grpc, partial(self._end_relay, arrival)).start()
        if self._trust.covers(arrival.peer) and arrival.first_bytes.startswith(_HTTP2_PREFACE):
            self._strangers.discard(arrival)

    def _end_relay(self, arrival: Arrival) -> None:
        """gRPC reports no failed handshake, but it closes such a connection before any call."""
        assert arrival.to_grpc is not None
        if self._has_tls and not arrival.has_called and _has_hung_up(arrival.to_grpc):
            self._trust.refusals.note(f"the host {arrival.host}", "(its TLS handshake failed)")
        self._drop(arrival)

    def _refuse(self, arrival: Arrival, cause: str) -> None:
        self._drop(arrival)
        self._strangers.count_refusal(arrival, cause)

    def _drop(self, arrival: Arrival) -> None:
        self._strangers.discard(arrival)
        self._arrivals.discard(arrival)
        self._close_socket(arrival.stream)
        if arrival.to_grpc:
            self._close_socket(arrival.to_grpc)
            # A call may reach the gate after its connection has ended.
            self._loop.call_later(self._timeout_s, self._relayed.pop, arrival.name, None)

    def _close_socket(self, stream: socket.socket) -> None:
        if (number := stream.fileno()) >= 0:
            with stream:
                self._loop.remove_reader(number)
                self._loop.remove_writer(number)


def _attach(arrival: Arrival) -> None:
    """Give a data connection to its queue pair; this waits for a device, so the loop must not."""
    is_taken = False
    try:
        is_taken = greeting.answer(arrival.stream, arrival.first_bytes)
    except (OSError, KvlaneError) as error:
        _log.warning("the data connection from %s failed: %s", arrival.address, error)
    finally:
        if not is_taken:
            arrival.stream.close()


def _has_hung_up(stream: socket.socket) -> bool:
    poller = select.poll()
    poller.register(stream, select.POLLRDHUP)
    return bool(poller.poll(0))


def _random_name() -> str:
    return f"kvlane-control-{secrets.token_hex(16)}"
