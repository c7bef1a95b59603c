"""Mutual TLS 1.3 on the TCP connections between members. Both ends must be agents."""

from __future__ import annotations

import asyncio
import ssl
from typing import cast

from dpu_agent.cluster.transport.sockets import Streams
from dpu_agent.security.guard import ANONYMOUS, Guard
from kvlane.control.tls import TlsDirectory, TlsFiles, is_agent
from kvlane.control.tls.trial import TlsEnd, reason_of, ssl_context
from kvlane.errors import PermissionDeniedError


class MemberTls:
    """Secures connections with the agent's present certificate, and notes the refused ones."""

    def __init__(self, directory: TlsDirectory, guard: Guard) -> None:
        self._directory, self._guard = directory, guard
        self._files = directory.files
        self._contexts = _contexts_of(self._files)

    async def secure(self, plain: asyncio.StreamWriter, accepts: bool) -> Streams:
        """Shake hands over a connection from which nothing was read yet."""
        loop, identity = asyncio.get_running_loop(), ANONYMOUS
        address = str((plain.get_extra_info("peername") or [""])[0])
        reader = asyncio.StreamReader()
        protocol = _SecuredProtocol(reader, plain)
        try:
            transport = await loop.start_tls(
                cast(asyncio.Transport, plain.transport),
                protocol,
                self._context(accepts),
                server_side=accepts,
                ssl_handshake_timeout=self._guard.config.request_timeout_ms / 1000,
            )
            if transport is None or transport.is_closing():
                raise ConnectionResetError("the connection ended with its handshake")
            protocol.connection_made(transport)
            names = transport.get_extra_info("peercert").get("subjectAltName", ())
            uris = [value for kind, value in names if kind == "URI"]
            identity = uris[0] if len(uris) == 1 else ANONYMOUS
            if not is_agent(identity):
                raise PermissionDeniedError(
                    f"{identity!r} is no agent; give every node an agent's certificate"
                )
        except BaseException as error:
            plain.transport.abort()
            if isinstance(error, OSError | PermissionDeniedError):
                cause = reason_of(error) or type(error).__name__
                self._guard.note("refused_members", identity, "MemberHandshake", address, cause)
            raise
        return reader, asyncio.StreamWriter(transport, protocol, reader, loop)

    def _context(self, accepts: bool) -> ssl.SSLContext:
        if (files := self._directory.for_handshake()) is not self._files:
            self._contexts, self._files = _contexts_of(files), files
        return self._contexts[accepts]


def _contexts_of(files: TlsFiles) -> list[ssl.SSLContext]:
    """Return the contexts for connecting and for accepting. Only the peer's identity counts."""
    end = TlsEnd(files.authorities, files.chain, files.key)
    return [ssl_context(end, accepts=accepts) for accepts in (False, True)]


class _SecuredProtocol(asyncio.StreamReaderProtocol):
    def __init__(self, reader: asyncio.StreamReader, plain: asyncio.StreamWriter) -> None:
        super().__init__(reader)
        self._plain = plain
        """The former writer, which would close the connection if it were collected."""

    def eof_received(self) -> bool:
        super().eof_received()
        return False  # asyncio warns of True, which it would get for an end within the handshake
