"""memcached over a Unix socket, using its meta commands.

Timing, copies and checksums are as for Redis (see ``redis``); a put ends with the last HD reply.

Puts reuse their keys after ``flush_all``. The server reads each value straight into a fresh item
and then frees the expired one. So puts cycle through warm slabs that exceed a core's cache, as ours
cycle through slots. New keys would be slower, because they touch new memory until ``-m`` is
reached. A put or get is one copy into the socket and one out of it, on two cores at once.

These were no faster: TCP (0.5 to 0.7), a larger send buffer at the server (1.0), and a few gets at
a time (1.0).
"""

from __future__ import annotations

import time
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.bench.peers.interface import Keys
from kvlane_tools.bench.peers.streams import CR_LF, ReplyReader, UnixServer, send_all

MEMCACHED = "memcached"
_MAX_ITEM = "8m"
_MEMORY_MIB = "4096"


class MetaReplies:
    """Reads replies of meta commands, each of the kind that is expected."""

    def __init__(self, reader: ReplyReader) -> None:
        self._reader = reader

    def stored(self, count: int) -> None:
        """Read ``count`` HD replies."""
        for _ in range(count):
            self._require(self._reader.line(), b"HD")

    def block(self, row: NDArray[np.uint8]) -> None:
        """Read one value of exactly the row's length into ``row``."""
        self._require(self._reader.line(), b"VA %d" % row.nbytes)
        self._reader.into(row.data)
        self._reader.expect(b"\r\n")

    def hits(self, count: int) -> int:
        """Read ``count`` replies, HD (hit) or EN (miss); return the number of hits."""
        text = self._reader.words(count, 4)
        hits = text.count(b"HD\r\n")
        if hits + text.count(b"EN\r\n") != count:
            raise ConnectionError(f"the server replied {text[:200]!r}")
        return hits

    def ok(self) -> None:
        """Read the OK of a classic command."""
        self._require(self._reader.line(), b"OK")

    @staticmethod
    def _require(line: bytes, wanted: bytes) -> None:
        # No flags were requested, so none follow HD or VA.
        if line.rstrip() != wanted:
            raise ConnectionError(f"the server replied {line[:200]!r}")


class MemcachedStore(UnixServer):
    """A server with one worker thread for its one client, on one raw socket."""

    def __init__(self) -> None:
        super().__init__(MEMCACHED, "memcached", _arguments)
        self._replies = MetaReplies(self._reader)

    def put(self, keys: Keys, rows: NDArray[np.uint8]) -> float:
        """Pipeline the sets, using gathered writes instead of copies."""
        start = time.perf_counter()
        parts: list[bytes | memoryview] = []
        for key, row in zip(keys, rows, strict=True):
            parts += [b"ms %b %d\r\n" % (_text(key), row.nbytes), memoryview(row), CR_LF]
        send_all(self._socket, parts)
        self._replies.stored(len(keys))
        return time.perf_counter() - start

    def get(self, keys: Keys, rows: NDArray[np.uint8]) -> float:
        """Pipeline the gets, and read each block straight into its row."""
        start = time.perf_counter()
        self._socket.sendall(b"".join(b"mg %b v\r\n" % _text(key) for key in keys))
        for row in rows[: len(keys)]:
            self._replies.block(row)
        return time.perf_counter() - start

    def exist(self, keys: Keys) -> tuple[int, float]:
        """Pipeline gets without values. Building the requests is not timed."""
        requests = b"".join(b"mg %b\r\n" % _text(key) for key in keys)
        start = time.perf_counter()
        self._socket.sendall(requests)
        hits = self._replies.hits(len(keys))
        return hits, time.perf_counter() - start

    def clear(self) -> None:
        """Expire everything."""
        self._socket.sendall(b"flush_all\r\n")
        self._replies.ok()


def _text(key: bytes) -> bytes:
    """Encode a key as hex, since the protocol forbids spaces and control characters."""
    return key.hex().encode()


def _arguments(_folder: Path, socket: Path) -> list[str]:
    arguments = ["-s", str(socket), "-I", _MAX_ITEM, "-m", _MEMORY_MIB, "-t", "1"]
    return [*arguments, "-u", "root"]
