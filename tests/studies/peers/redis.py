"""Redis and Valkey, and a minimal RESP2 client that copies no block and pipelines a call.

A put is timed from the first byte sent to the last OK, and a get from the request to the last byte
received. The client uses as many rows as ours and makes no copies of its own. An untimed FLUSHALL
precedes the puts and leaves warm memory to the allocator. Neither client nor server computes
checksums, whereas our agent does for every stored block.

On a Unix socket, these were no faster: TCP (0.75), a larger send buffer at the server (1.0), and
one MGET per batch (0.55 to 1, because it copies all values before it sends any).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from kvlane_tools.bench.peers.interface import BenchPeer, Keys
from kvlane_tools.bench.peers.processes import PeerProcess, find_program
from kvlane_tools.ports import reserved_port
from tests.studies.peers.streams import CR_LF, Stream, UnixServer, require_reply

REDIS = "redis"
VALKEY = "valkey"
_OK = b"+OK\r\n"
_MISS = b"$-1\r\n"
_GETS_AHEAD = 3
"""GETs in flight on a Unix socket, so that the server writes a block while the client reads one."""
_LIFETIMES_MS = count(10**8, 10)


class RespClient:
    """A ``RequestClient`` for keys of one length. A wrong reply raises ``ConnectionError``."""

    def __init__(self, stream: Stream, *, gets_ahead: int = 0, expires: bool = False) -> None:
        """``expires`` gives each call a later expiry, which orders the policy volatile-ttl."""
        self._stream, self._expires = stream, expires
        self.gets_ahead = gets_ahead
        """The most GETs in flight; 0 sends all at once."""

    def exist(self, keys: Keys) -> bytes:
        """Return 1 or 0 for each key."""
        self._stream.send_text(_requests(b"EXISTS", keys))
        return self._stream.flags(len(keys), b":1\r\n", b":0\r\n")

    def match(self, keys: Keys) -> int:
        """Return the length of the stored prefix."""
        return (self.exist(keys) + b"\0").index(0)

    def store(self, keys: Keys, blocks: Sequence[Any]) -> None:
        """SET each block."""
        words, tail = 3, CR_LF
        if self._expires:
            words, tail = 5, CR_LF + _bulk(b"PX") + _bulk(b"%d" % next(_LIFETIMES_MS))
        head = b"*%d\r\n$3\r\nSET\r\n$%%d\r\n%%b\r\n$%%d\r\n" % words
        parts: list[Any] = []
        for key, block in zip(keys, blocks, strict=True):
            parts += head % (len(key), key, len(block)), block, tail
        self._stream.send(parts)
        self._stream.expect(_OK * len(keys))

    def retrieve(self, keys: Keys, into: Sequence[Any]) -> Sequence[Any]:
        """GET blocks of one length, at least 10 bytes; return the buffers before the first miss.

        One system call takes a block, and as much of the next reply as a miss has.
        """
        if self._expires and len(keys) == 1:  # only the oldest blocks are evicted
            self.retrieve_stored(keys[0], into[0])
            return into
        ahead = self.gets_ahead or len(keys)
        self._stream.send_text(_requests(b"GET", keys[:ahead]))
        head = b"$%d\r\n" % len(into[0])
        hit, framing = head[: len(_MISS)], head[len(_MISS) :] + CR_LF
        start = bytearray(self._stream.read(len(_MISS)))
        rest, end = bytearray(len(head) - len(hit)), bytearray(len(CR_LF))
        found = last = len(keys)
        for number, buffer in enumerate(into, 1):
            if number + ahead <= last:
                self._stream.send_text(_requests(b"GET", [keys[number + ahead - 1]]))
            following = [start] if number < last else []
            if start == hit:
                self._stream.receive([rest, buffer, end, *following])
                require_reply(rest + end, framing)
            else:
                require_reply(start, _MISS)
                found = min(found, number - 1)
                self._stream.receive(following)
        return into[:found]

    def retrieve_stored(self, key: bytes, buffer: Any) -> None:
        """GET one block that cannot be missing, so that one system call takes the whole reply."""
        self._stream.send_text(_requests(b"GET", [key]))
        head = b"$%d\r\n" % len(buffer)
        self._stream.receive([found := bytearray(len(head)), buffer, bytearray(len(CR_LF))])
        require_reply(found, head)

    def clear(self) -> None:
        """Delete all keys."""
        self._stream.send_text(b"FLUSHALL\r\n")
        self._stream.expect(_OK)


def _requests(command: bytes, keys: Keys) -> bytes:
    head = b"*2\r\n$%d\r\n%b\r\n$%d\r\n" % (len(command), command, len(keys[0]))
    return head + (CR_LF + head).join(keys) + CR_LF


def _bulk(word: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(word), word)


class RedisStore(UnixServer):
    """A server without persistence, and its client."""

    client: RespClient

    def __init__(
        self, name: str = REDIS, program: str = "redis-server", *, over_tcp: bool = False
    ) -> None:
        with reserved_port() if over_tcp else nullcontext(0) as port:
            super().__init__(name, program, partial(_arguments, port=port), port)
        self.client = RespClient(self._stream, gets_ahead=_GETS_AHEAD)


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
        with self._server.connect(("127.0.0.1", self.port)) as connected:
            RespClient(Stream(connected)).clear()
