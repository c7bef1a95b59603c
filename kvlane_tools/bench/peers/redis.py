"""Redis and Valkey, with a minimal RESP2 client on a Unix socket.

A put is timed from the first byte sent to the last OK, and a get from the request to the last byte
received. The client uses as many rows as ours and makes no copies of its own. An untimed FLUSHALL
precedes the puts and leaves warm memory to the allocator. Neither client nor server computes
checksums, whereas our agent does for every stored block.

These were no faster: TCP (0.75), a larger send buffer at the server (1.0), and one MGET per batch
(0.55 to 1, because it copies all values before it sends any).
"""

from __future__ import annotations

import time
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.bench.peers.interface import BenchPeer, Keys
from kvlane_tools.bench.peers.processes import PeerProcess, find_program
from kvlane_tools.bench.peers.streams import CR_LF, ReplyReader, UnixServer, send_all
from kvlane_tools.ports import reserved_port

REDIS = "redis"
VALKEY = "valkey"
_OK = b"+OK\r\n"
_GETS_AHEAD = 3
"""GETs in flight, so that the server writes one block while the client reads another."""


class RedisStore(UnixServer):
    """A server without persistence and a client on one raw socket."""

    def __init__(
        self, name: str = REDIS, program: str = "redis-server", *, over_tcp: bool = False
    ) -> None:
        with reserved_port() if over_tcp else nullcontext(0) as port:
            super().__init__(name, program, partial(_arguments, port=port), port)
        self._replies, self.gets_ahead = RespReplies(self._reader), _GETS_AHEAD

    def put(self, keys: Keys, rows: NDArray[np.uint8]) -> float:
        """Pipeline the SETs, using gathered writes instead of copies."""
        start = time.perf_counter()
        parts: list[bytes | memoryview] = []
        for key, row in zip(keys, rows, strict=True):
            parts += [request_head(3, b"SET", key) + b"$%d\r\n" % row.nbytes, memoryview(row)]
            parts.append(CR_LF)
        send_all(self._socket, parts)
        self._replies.ok(len(keys))
        return time.perf_counter() - start

    def get(self, keys: Keys, rows: NDArray[np.uint8]) -> float:
        """Keep a few GETs in flight, and read each block straight into its row."""
        start = time.perf_counter()
        requests = [request(b"GET", key) for key in keys]
        self._socket.sendall(b"".join(requests[: self.gets_ahead]))
        for number, row in enumerate(rows[: len(keys)], self.gets_ahead):
            if number < len(requests):
                self._socket.sendall(requests[number])
            self._replies.block(row)
        return time.perf_counter() - start

    def get_one(self, key: bytes, row: NDArray[np.uint8]) -> None:
        """GET one block into ``row``."""
        self._socket.sendall(b"*2\r\n$3\r\nGET\r\n" + bulk(key))
        self._replies.block(row)

    def exist_one(self, key: bytes) -> int:
        """Send one EXISTS, and return 1 if the key is stored."""
        self._socket.sendall(b"*2\r\n$6\r\nEXISTS\r\n" + bulk(key))
        return int(self._reader.line() == b":1")

    def exist(self, keys: Keys) -> tuple[int, float]:
        """Pipeline the EXISTS commands. Building the requests is not timed."""
        requests = b"".join(request(b"EXISTS", key) for key in keys)
        start = time.perf_counter()
        self._socket.sendall(requests)
        there = self._replies.ones(len(keys))
        return there, time.perf_counter() - start

    def clear(self) -> None:
        """Delete all keys."""
        self._socket.sendall(request(b"FLUSHALL"))
        self._replies.ok()


def _arguments(folder: Path, socket: Path, port: int) -> list[str]:
    """Disable persistence and defragmentation, and without a port TCP."""
    return [
        *(
            "--port",
            str(port),
            "--bind",
            "127.0.0.1",
            "--unixsocket",
            str(socket),
            "--dir",
            str(folder),
        ),
        *("--save", "", "--appendonly", "no", "--activedefrag", "no"),
    ]


def request_head(words: int, *heads: bytes) -> bytes:
    """Encode the start of a request that has ``words`` words and begins with ``heads``."""
    return b"*%d\r\n" % words + b"".join(bulk(head) for head in heads)


def bulk(word: bytes) -> bytes:
    """Encode a bulk string."""
    return b"$%d\r\n%b\r\n" % (len(word), word)


def request(*words: bytes) -> bytes:
    """Encode a whole request."""
    return request_head(len(words), *words)


class RespReplies:
    """Reads RESP replies; an unexpected reply raises ``ConnectionError``."""

    def __init__(self, reader: ReplyReader) -> None:
        self._reader = reader

    def ok(self, count: int = 1) -> None:
        """Read ``count`` OK replies."""
        for _ in range(count):
            self._require(self._reader.line(), b"+OK")

    def ones(self, count: int) -> int:
        """Read ``count`` integer replies, each 0 or 1; return their sum."""
        text = self._reader.words(count, 4)
        ones = text.count(b":1\r\n")
        if ones + text.count(b":0\r\n") != count:
            raise ConnectionError(f"the server replied {text[:200]!r}")
        return ones

    def block(self, row: NDArray[np.uint8]) -> None:
        """Read one bulk string of exactly the row's length into ``row``."""
        self._require(self._reader.line(), b"$%d" % row.nbytes)
        self._reader.into(row.data)
        self._reader.expect(b"\r\n")

    def _require(self, line: bytes, wanted: bytes) -> None:
        if line != wanted:
            raise ConnectionError(f"the server replied {line[:200]!r}")


class RedisPort(BenchPeer):
    """A Redis server on a TCP port, without persistence, for third-party clients."""

    name = REDIS

    def __init__(self) -> None:
        program = find_program("redis-server", "install redis-server (make bench-peers)")
        silent = ("--save", "", "--appendonly", "no", "--bind", "127.0.0.1")
        with self._starting():
            self.port = self._undo.enter_context(reserved_port())
            command = [program, "--port", str(self.port), *silent]
            self._server = self._own(PeerProcess(REDIS, lambda _: command))
            self.clear()

    def clear(self) -> None:
        """Delete all keys."""
        with self._server.connect(("127.0.0.1", self.port)) as client:
            client.sendall(b"FLUSHALL\r\n")
            if client.recv(len(_OK)) != _OK:
                raise RuntimeError("Redis did not answer FLUSHALL with OK")
