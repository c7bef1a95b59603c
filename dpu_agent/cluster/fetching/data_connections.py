"""The TCP transport's connections, which share the member's port with its messages."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack, suppress

from dpu_agent.base import descriptors
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S
from kvlane.transport.tcp import greeting

_MARK = greeting.MAGIC[:4]


class DataConnections:
    """Tells them apart by their first bytes, and gives them to their queue pairs."""

    def __init__(self) -> None:
        self._unknown: dict[socket.socket, None] = {}
        """The connections that have not said what they are, oldest first."""

    async def take(self, writer: asyncio.StreamWriter) -> bool:
        """Take an unread connection if it is for data. Else return False, with nothing read."""
        with ExitStack() as undo:
            stream = undo.enter_context(writer.get_extra_info("socket").dup())
            first = await self._await_unknown(stream)
            if not first.startswith(_MARK):
                return False
            writer.transport.abort()
            stream.recv(len(first))
            undo.pop_all()
        await asyncio.shield(asyncio.to_thread(_answer, stream, first))
        return True

    async def _await_unknown(self, stream: socket.socket) -> bytes:
        if len(self._unknown) >= descriptors.most_unidentified():
            oldest = next(iter(self._unknown))
            del self._unknown[oldest]
            with suppress(OSError):
                oldest.shutdown(socket.SHUT_RDWR)
        self._unknown[stream] = None
        try:
            return await asyncio.wait_for(_first_bytes(stream), TCP_TIMEOUT_S)
        finally:
            self._unknown.pop(stream, None)


def _answer(stream: socket.socket, first: bytes) -> None:
    """A stranger is closed at once, because no balancer stands before a member's own address."""
    with ExitStack() as undo:
        undo.enter_context(stream)
        if greeting.answer(stream, first):
            undo.pop_all()


async def _first_bytes(stream: socket.socket) -> bytes:
    first = await _peek(stream, len(_MARK))
    return await _peek(stream, greeting.GREETING_BYTES) if first == _MARK else first


async def _peek(stream: socket.socket, nbytes: int) -> bytes:
    """Return the first bytes and leave them unread; fewer if the peer has closed."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, nbytes)
    loop.add_reader(stream, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(stream)
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    return stream.recv(nbytes, socket.MSG_PEEK)
