"""The clients of Valkey, memcached and the bare socket. They run in our own environment."""

from __future__ import annotations

import socket
from collections import defaultdict
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.bench.peers.interface import BlockClient, Keys
from tests.studies.peers.bare_socket import BareClient
from tests.studies.peers.children.workloads import Workloads
from tests.studies.peers.memcached import MemcachedClient
from tests.studies.peers.redis import RespClient
from tests.studies.peers.streams import Stream, stream_of

Part = tuple[RespClient, list[int]]
"""A shard, and its rows of a call."""


class DividedCalls:
    """Divides each call among several clients, with a thread for each."""

    def __init__(self, clients: Sequence[BlockClient]) -> None:
        self._clients = clients
        self._threads = ThreadPoolExecutor(len(clients))

    def store(self, keys: Keys, blocks: Sequence[Any]) -> None:
        """Store the blocks."""
        self._divide("store", keys, blocks)

    def retrieve(self, keys: Keys, into: Sequence[Any]) -> Sequence[Any]:
        """Return the buffers that were filled."""
        return [*chain(*self._divide("retrieve", keys, into))]

    def _divide(self, way: str, keys: Keys, buffers: Sequence[Any]) -> list[Any]:
        step = len(self._clients)
        calls = [
            self._threads.submit(getattr(client, way), keys[first::step], buffers[first::step])
            for first, client in enumerate(self._clients[: len(keys)])
        ]
        return [call.result() for call in calls]


class ShardedCalls:
    """Gives each key to one of several Valkeys, and moves their blocks in a thread for each."""

    def __init__(self, shards: Sequence[RespClient]) -> None:
        self._shards = shards
        self._threads = ThreadPoolExecutor(len(shards))

    def match(self, keys: Keys) -> int:
        """Return the length of the stored prefix."""
        parts = self._parts(keys)
        return _first_lacking(
            parts, [shard.match([keys[n] for n in rows]) for shard, rows in parts]
        )

    def store(self, keys: Keys, blocks: Sequence[Any]) -> None:
        """Store the blocks."""
        self._move("store", self._parts(keys), keys, blocks)

    def retrieve(self, keys: Keys, into: Sequence[Any]) -> Sequence[Any]:
        """Return the buffers before the first miss."""
        filled = self._move("retrieve", parts := self._parts(keys), keys, into)
        return into[: _first_lacking(parts, map(len, filled))]

    def _parts(self, keys: Keys) -> list[Part]:
        rows = defaultdict(list)
        for row, key in enumerate(keys):
            rows[self._shards[key[0] % len(self._shards)]].append(row)
        return list(rows.items())

    def _move(self, way: str, parts: list[Part], keys: Keys, buffers: Sequence[Any]) -> list[Any]:
        def move(shard: RespClient, rows: list[int]) -> Any:
            return getattr(shard, way)([keys[n] for n in rows], [buffers[n] for n in rows])

        return list(self._threads.map(move, *zip(*parts, strict=True)))


def _first_lacking(parts: list[Part], counts: Iterable[int]) -> int:
    """Return the first row beyond the shards' own prefixes."""
    lacking = [row for (_, rows), n in zip(parts, counts, strict=True) for row in rows[n : n + 1]]
    return min(lacking, default=sum(len(rows) for _, rows in parts))


class SocketClient(Workloads):
    """One of the clients. Call one ``connect_`` method first; ``where`` goes to ``_connect``."""

    _joins_rows = False

    def connect_unix(self, path: str) -> None:
        """Connect to Valkey's Unix socket."""
        connected = socket.socket(socket.AF_UNIX)
        connected.connect(path)
        self._request_clients = [RespClient(Stream(connected), expires=True)]

    def connect_valkey(self, sockets: int, **where: Any) -> None:
        """Connect to Valkey. A trace uses only the first socket."""
        clients = [RespClient(_connect(**where), expires=True) for _ in range(sockets)]
        self._request_clients = clients[:1]
        self._block_client = DividedCalls(clients) if sockets > 1 else clients[0]

    def connect_shards(self, hosts: list[str], **where: Any) -> None:
        """Connect to a Valkey on each host."""
        shards = [RespClient(_connect(host, **where), expires=True) for host in hosts]
        self._request_clients = [ShardedCalls(shards)]

    def connect_memcached(self, **where: Any) -> None:
        """Connect to memcached."""
        self._block_client = MemcachedClient(_connect(**where))
        self._key_bytes = 16  # as hex, a key then has the length of kvlane's

    def connect_bare(self, capacity_bytes: int, **where: Any) -> None:
        """Connect to the server of the bare socket."""
        self._block_client = BareClient(_connect(**where), capacity_bytes)
        self._joins_rows = True

    def _buffers(self, rows: NDArray[np.uint8]) -> Any:
        return super()._buffers(rows.reshape(1, -1) if self._joins_rows else rows)


def _connect(host: str, port: int, tls_directory: str) -> Stream:
    return stream_of(socket.create_connection((host, port)), tls_directory, host)


PEER = SocketClient
