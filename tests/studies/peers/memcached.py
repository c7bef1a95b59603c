"""memcached, and a minimal client that copies no block and pipelines a call.

Timing, copies and checksums are as for Redis (see ``redis``).

On a Unix socket, puts reuse their keys after ``flush_all``. The server reads each value straight
into a fresh item and then frees the expired one. So puts cycle through warm slabs that exceed a
core's cache, as ours cycle through slots. New keys would be slower, because they touch new memory
until ``-m`` is reached. A put or get is one copy into the socket and one out of it.

These were no faster: TCP (0.5 to 0.7), a larger send buffer at the server (1.0), and a few gets at
a time (1.0).
"""

from __future__ import annotations

from binascii import hexlify
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from kvlane_tools.bench.peers.interface import Keys
from tests.studies.peers.streams import CR_LF, Stream, TlsStream, UnixServer, require_reply

MEMCACHED = "memcached"
OPTIONS = ("-I", "16m", "-t", "1", "-R", "1024", "-u", "root")
"""One worker for the one client, which is served a whole pipeline at a time."""
_MEMORY_MIB = "4096"


class MemcachedClient:
    """Keys are sent as hex. A miss, or another unexpected reply, raises ``OSError``."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    def exist(self, keys: Keys) -> bytes:
        """Return 1 or 0 for each key."""
        self._stream.send_text(b"mg %b\r\n" % b"\r\nmg ".join(map(hexlify, keys)))
        return self._stream.flags(len(keys), b"HD\r\n", b"EN\r\n")

    def store(self, keys: Keys, blocks: Sequence[Any]) -> None:
        """Set each block quietly, so that only a failure is answered."""
        parts: list[Any] = []
        for key, block in zip(map(hexlify, keys), blocks, strict=True):
            parts += b"ms %b %d q\r\n" % (key, len(block)), block, CR_LF
        if isinstance(self._stream, TlsStream):
            # memcached 1.6.18 overlooks a last command that shares its TLS record with a value.
            self._stream.send(parts)
            parts = []
        self._stream.send([*parts, b"mn\r\n"])
        self._stream.expect(b"MN\r\n")

    def retrieve(self, keys: Keys, into: Sequence[Any]) -> Sequence[Any]:
        """Get blocks of one length. One system call takes a block, and the next one's header."""
        names, nbytes = [*map(hexlify, keys)], len(into[0])
        self._stream.send_text(b"get %b\r\n" % b" ".join(names))
        heads = [b"\r\nVALUE %b 0 %d\r\n" % (name, nbytes) for name in names]
        parts = [first := bytearray(len(heads[0]) - len(CR_LF))]
        for buffer, tail in zip(into, [*heads[1:], b"\r\nEND\r\n"], strict=True):
            parts += buffer, (found := bytearray(len(tail)))
            self._stream.receive(parts)
            require_reply(found, tail)
            parts.clear()
        require_reply(first, heads[0][len(CR_LF) :])
        return into

    def clear(self) -> None:
        """Expire everything."""
        self._stream.send_text(b"flush_all\r\n")
        self._stream.expect(b"OK\r\n")


class MemcachedStore(UnixServer):
    """A server and its client."""

    def __init__(self) -> None:
        super().__init__(MEMCACHED, MEMCACHED, _arguments)
        self.client = MemcachedClient(self._stream)


def _arguments(_folder: Path, socket: Path) -> list[str]:
    return ["-s", str(socket), "-m", _MEMORY_MIB, *OPTIONS]
