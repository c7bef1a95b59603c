"""UDP and TCP between simulated processes, below asyncio's streams."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

from dpu_agent.cluster.protocol.limits import MAX_DATAGRAM_BYTES, SECOND
from tests.world.agents.loop import MachineClock, VirtualLoop, finish
from tests.world.network import Network

PORT = 7946
_SOCKET_DATAGRAMS = 256
_RETRANSMIT_NS, _ORPHAN_NS = SECOND, 60 * SECOND

# ruff: noqa: ARG002, D102 - asyncio and the socket module describe these methods


class _Connection(asyncio.Transport):
    """One end. What is written outlasts a partition and the writer's close, as it does in Linux."""

    def __init__(self, loop: ConnectedLoop, protocol: Any, peer_host: str) -> None:
        super().__init__({"socket": self, "peername": (peer_host, PORT)})
        self._loop, self._protocol = loop, protocol
        self.peer: _Connection
        self._unsent: deque[bytes] = deque()
        """An empty piece ends the stream."""
        self._closed_at: int | None = None

    def setsockopt(self, *_: int) -> None:
        """Take any option."""

    def is_closing(self) -> bool:
        return self._closed_at is not None

    def write(self, data: Any) -> None:
        if self._loop.is_alive and not self.is_closing():
            self._send(bytes(data))

    def abort(self) -> None:
        if not self.is_closing():
            self._closed_at = self._loop.network.now
            self._loop.connections.pop(self, None)
            self._loop.call_soon(self._protocol.connection_lost, None)
            if self._loop.has_power:
                self._send(b"")

    close = abort

    def _send(self, piece: bytes) -> None:
        self._unsent.append(piece)
        if len(self._unsent) == 1:
            self._transmit()

    def _transmit(self) -> None:
        network = self._loop.network
        is_given_up = self._closed_at is not None and network.now > self._closed_at + _ORPHAN_NS
        if not self._loop.has_power or is_given_up:
            return
        if not network.message(self._loop.host, self.peer._loop.host, self._arrive):
            network.at(network.now + _RETRANSMIT_NS, self._transmit)

    def _arrive(self) -> None:
        while self._unsent:
            self.peer._loop.call_soon(self.peer._receive, self._unsent.popleft())

    def _receive(self, piece: bytes) -> None:
        if self.is_closing():
            return
        if piece:
            self._protocol.data_received(piece)
        else:
            self._protocol.eof_received()


class ConnectedLoop(VirtualLoop):
    """A loop with one port for UDP and TCP. It is also that port's sockets, and its server."""

    def __init__(
        self,
        network: Network,
        clock: MachineClock,
        rng: Random,
        host: str,
        loops: dict[str, ConnectedLoop],
    ) -> None:
        """``loops`` has the latest process of each host."""
        super().__init__(network, clock, rng)
        self.network, self.host, self._loops = network, host, loops
        loops[host] = self
        self.has_power = True
        """Without it, the machine neither refuses nor closes connections."""
        self.connections: dict[_Connection, None] = {}
        self._datagrams: deque[tuple[bytes, tuple[str, int]]] = deque()
        self._reader: Callable[[], None] | None = None
        self._new_protocol: Callable[[], Any] | None = None

    def kill(self) -> None:
        super().kill()
        self._reader = self._new_protocol = None
        for connection in list(self.connections):
            connection.abort()

    async def getaddrinfo(self, host: str, port: int, **_: Any) -> list[Any]:
        """Any name stands for all machines that have ever started."""
        return [(0, 0, 0, "", (each, port)) for each in self._loops]

    # UDP

    def sendto(self, datagram: bytes, address: tuple[str, int]) -> None:
        """Send a datagram."""
        assert len(datagram) <= MAX_DATAGRAM_BYTES, f"a datagram has {len(datagram)} bytes"
        if self.is_alive and (peer := self._loops.get(address[0])) is not None:
            self.network.datagram(self.host, peer.host, peer._take, datagram, self.host)

    def recvfrom(self, most_bytes: int) -> tuple[bytes, tuple[str, int]]:
        """Return the oldest datagram."""
        if not self._datagrams:
            raise BlockingIOError
        return self._datagrams.popleft()

    def add_reader(self, fd: Any, callback: Any, *arguments: Any) -> None:
        self._reader = callback

    def remove_reader(self, fd: Any) -> bool:
        self._reader = None
        return True

    def _take(self, datagram: bytes, sender: str) -> None:
        if self._reader is not None and len(self._datagrams) < _SOCKET_DATAGRAMS:
            self._datagrams.append((datagram, (sender, PORT)))
            self.call_soon(self._reader)

    # TCP

    def getsockname(self) -> tuple[str, int]:
        """Return the port's address."""
        return self.host, PORT

    async def create_server(self, new_protocol: Any, *_: Any, **__: Any) -> Any:
        self._new_protocol = new_protocol
        return self

    def close(self) -> None:
        """Stop listening."""
        self._new_protocol = None

    async def create_connection(self, new_protocol: Any, host: str, *_: Any) -> Any:
        while True:
            if self.network.is_rejected(self.host, host):
                raise ConnectionRefusedError
            peer, answered = self._loops.get(host), self.create_future()
            answer = self.call_soon, finish, answered, None
            if peer and peer.has_power and self.network.message(self.host, host, *answer):
                await answered
                return self._connect(new_protocol(), self._loops[host])
            await asyncio.sleep(_RETRANSMIT_NS / SECOND)

    def _connect(self, protocol: Any, peer: ConnectedLoop) -> tuple[_Connection, Any]:
        if peer._new_protocol is None:
            raise ConnectionRefusedError
        ours, theirs = _Connection(self, protocol, peer.host), _Connection(peer, None, self.host)
        ours.peer, theirs.peer = theirs, ours
        self.connections[ours] = None
        protocol.connection_made(ours)
        peer._accept_soon(theirs, peer._new_protocol)
        return ours, protocol

    def _accept_soon(self, connection: _Connection, new_protocol: Callable[[], Any]) -> None:
        def accept() -> None:
            connection._protocol = new_protocol()
            connection._protocol.connection_made(connection)

        connection._protocol = asyncio.Protocol()
        self.connections[connection] = None
        self.call_soon(accept)
