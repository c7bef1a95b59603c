"""The sockets of a member: one port for UDP and TCP, and sealed messages over a connection."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import struct
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from dpu_agent.cluster.protocol.limits import MAX_MESSAGE_BYTES
from dpu_agent.cluster.protocol.membership.mail import Mail
from dpu_agent.config.cluster import ClusterConfig
from kvlane.base.settings.config import parse_endpoint
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.errors import ConfigError, KvlaneError, PermissionDeniedError, ProtocolError, cause_in

PEER_ERRORS = (OSError, EOFError, UnicodeError, asyncio.TimeoutError, KvlaneError)
"""All that another member, or the way to it, can cause."""
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Secure = Callable[[asyncio.StreamWriter, bool], Awaitable[Streams]]
"""Starts TLS on a new connection; the flag tells whether this end has accepted it."""
_LENGTH = struct.Struct("<I")
_RECEIVE_BUFFER_BYTES = 4 << 20
_FREE_PORT_TRIES = 20
_KEEPALIVE = {socket.TCP_KEEPIDLE: 10, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 30}
"""A probe every 10 s; five minutes of silence end the connection."""


def endpoint_text(host: str, port: int) -> str:
    """``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def addresses_of(name: str, own_address: str) -> list[str]:
    """Return the numeric addresses of ``host:port``, in the family of this member's own."""
    host, port = parse_endpoint(name)
    family = socket.AF_INET6 if own_address.startswith("[") else socket.AF_INET
    try:
        socket.inet_pton(family, host)
    except OSError:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, family=family)
        return sorted({endpoint_text(str(each[4][0]), port) for each in found})
    return [name]


def is_refusal(error: BaseException) -> bool:
    """Whether a connection was made, and one end has not accepted the other."""
    ended = EOFError | ConnectionResetError | BrokenPipeError
    return isinstance(error, ended | ssl.SSLError | PermissionDeniedError | ProtocolError)


def reason_of(error: BaseException) -> str:
    """One of the ``PEER_ERRORS`` in a few words."""
    if isinstance(error, ssl.SSLError):
        return f"TLS: {getattr(error, 'verify_message', None) or error.reason or error}"
    if isinstance(error, EOFError | ConnectionResetError | BrokenPipeError):
        return "closed without an answer"
    if isinstance(error, asyncio.TimeoutError):
        return "no answer in time"
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno) if error.errno > 0 else str(error.strerror)
    return cause_in(error) or type(error).__name__


@dataclass(frozen=True, slots=True)
class Sockets:
    """A bound port."""

    udp: socket.socket
    tcp: socket.socket
    host: str
    """The numeric address at which others reach it."""

    def close(self) -> None:
        """Give the port back."""
        self.udp.close()
        self.tcp.close()


def bind(config: ClusterConfig) -> Sockets:
    """Take the cluster's port; ``ConfigError`` when that fails."""
    host, port = parse_endpoint(config.listen)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        advertised = str(socket.getaddrinfo(config.advertise or host, 0, family)[0][4][0])
    except (OSError, UnicodeError) as error:
        raise ConfigError(
            f"cluster: {config.advertise or host!r} has no address ({error}); write an address of "
            f"this machine, without a port in cluster.advertise"
        ) from error
    for _ in range(1 if port else _FREE_PORT_TRIES):
        try:
            with contextlib.ExitStack() as undo:
                tcp = undo.enter_context(socket.create_server((host, port), family=family))
                udp = undo.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                udp.bind(tcp.getsockname())
                udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
                udp.setblocking(False)
                undo.pop_all()
                return Sockets(udp, tcp, advertised)
        except OSError as error:
            cause = error.strerror
    raise ConfigError(
        f"cluster.listen: cannot listen at {config.listen} ({cause}); stop what is listening "
        f"there, or choose another address or port"
    )


class Channel:
    """A TCP connection that carries sealed packets, each behind its length."""

    def __init__(
        self, mail: Mail, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._mail, self._reader, self._writer = mail, reader, writer
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    @classmethod
    async def connect(cls, mail: Mail, address: str, secure: Secure | None = None) -> Channel:
        """Connect to a member."""
        streams = await asyncio.open_connection(*parse_endpoint(address))
        return cls(mail, *(await secure(streams[1], False) if secure else streams))

    def send(self, packet: Packet) -> None:
        """Queue a packet; this never waits for the other side."""
        if not self._writer.is_closing():
            sealed = self._mail.seal(packet)
            self._writer.write(_LENGTH.pack(len(sealed)) + sealed)

    async def receive(self) -> Packet:
        """The next packet."""
        (length,) = _LENGTH.unpack(await self._reader.readexactly(_LENGTH.size))
        if length > MAX_MESSAGE_BYTES:
            raise ProtocolError("the message is too long; only agents should connect to this port")
        return self._mail.open(await self._reader.readexactly(length))

    def keep_alive(self) -> None:
        """Have Linux probe the idle connection, so that firewalls keep it and its loss shows."""
        if self._writer.is_closing():
            raise ConnectionResetError("the connection has ended")
        stream = self._writer.get_extra_info("socket")
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE.items():
            stream.setsockopt(socket.IPPROTO_TCP, option, value)

    async def await_end(self) -> bool:
        """Return True at the other end's FIN, and False at a byte. A reset raises ``OSError``."""
        return not await self._reader.read(1)

    def close(self) -> None:
        """End the connection at once."""
        self._writer.transport.abort()
