"""The clients of Valkey, memcached and the bare socket. They run in our own environment."""

from __future__ import annotations

import socket
from collections.abc import Sequence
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
