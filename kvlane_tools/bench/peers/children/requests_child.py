"""A trace's requests against any store, and the clients of Redis and Mooncake Store for them.

kvlane's side runs the same ``serve``, so this module needs numpy only.
"""

from __future__ import annotations

import importlib
import time
from collections.abc import Sequence
from hashlib import blake2b
from itertools import takewhile
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

Buffers = list[NDArray[np.uint8]]
_KEY_BYTES = 32
_MOONCAKE_BUFFER_BYTES = 256 << 20


class RequestClient(Protocol):
    """The three calls of a request."""

    def match(self, keys: list[bytes]) -> int:
        """Return the length of the stored prefix."""

    def retrieve(self, keys: list[bytes], into: Buffers) -> Sequence[Any]:
        """Return each key's block, which may lie in ``into``, up to the first that is missing."""

    def store(self, keys: list[bytes], blocks: Buffers) -> None:
        """Store the blocks; raise if one is refused."""


def serve(
    clients: Sequence[RequestClient], chains: list[list[int]], salt: int, block_bytes: int
) -> tuple[float, int]:
    """Serve the requests one at a time, by the clients in turn; return seconds and blocks hit.

    Only the calls are timed. Between them, new blocks are written and all that came are compared.
    """
    pattern = np.random.default_rng(1).integers(0, 256, block_bytes, dtype=np.uint8)
    buffers = [pattern.copy() for _ in range(max(map(len, chains)))]
    spent_s, hits, middle = 0.0, 0, pattern[_KEY_BYTES:-_KEY_BYTES].tobytes()
    for number, chain in enumerate(chains):
        client = clients[number % len(clients)]
        keys = [blake2b(b"%d %d" % (salt, n), digest_size=_KEY_BYTES).digest() for n in chain]
        for key, buffer in zip(keys, buffers, strict=False):
            buffer[:_KEY_BYTES] = buffer[-_KEY_BYTES:] = 0
            buffer[_KEY_BYTES] = key[0]
        began_s = time.perf_counter()
        matched = client.match(keys)
        came = client.retrieve(keys[:matched], buffers[:matched]) if matched else ()
        spent_s += time.perf_counter() - began_s
        if any(bytes(got) != key + middle + key for key, got in zip(keys, came, strict=False)):
            raise RuntimeError(f"request {number} got a block with wrong bytes")
        hits += (known := len(came))
        for key, buffer in zip(keys[known:], buffers[known:], strict=False):
            buffer[:_KEY_BYTES] = buffer[-_KEY_BYTES:] = np.frombuffer(key, np.uint8)
            buffer[_KEY_BYTES] = middle[0]
        if known < len(keys):
            began_s = time.perf_counter()
            client.store(keys[known:], buffers[known : len(keys)])
            spent_s += time.perf_counter() - began_s
    return spent_s, hits


class _RedisRequests:
    """redis-py with hiredis. Blocks that came stay in its ``bytes``, which saves it a copy."""

    def __init__(self, address: str) -> None:
        importlib.import_module("hiredis")  # redis-py would go on without it
        url = address if "://" in address else f"unix://{address}"
        self._redis = importlib.import_module("redis").Redis.from_url(url)

    def match(self, keys: list[bytes]) -> int:
        pipeline = self._redis.pipeline(transaction=False)
        for key in keys:
            pipeline.exists(key)
        return sum(takewhile(bool, pipeline.execute()))

    def retrieve(self, keys: list[bytes], into: Buffers) -> Sequence[Any]:  # noqa: ARG002
        return list(takewhile(bool, self._redis.mget(keys)))

    def store(self, keys: list[bytes], blocks: Buffers) -> None:
        self._redis.mset(dict(zip(keys, map(memoryview, blocks), strict=True)))  # type: ignore[arg-type]


class _MooncakeRequests:
    """Mooncake Store's batched calls for ordinary buffers."""

    def __init__(self, address: str, host: str) -> None:
        self._store = importlib.import_module("mooncake.store").MooncakeDistributedStore()
        if code := self._store.setup(
            host, "P2PHANDSHAKE", 0, _MOONCAKE_BUFFER_BYTES, "tcp", "", address
        ):
            raise RuntimeError(f"setup returned {code}")

    def match(self, keys: list[bytes]) -> int:
        found = self._store.batch_is_exist([key.hex() for key in keys])
        return sum(takewhile(lambda code: code == 1, found))

    def retrieve(self, keys: list[bytes], into: Buffers) -> Sequence[Any]:  # noqa: ARG002
        return list(takewhile(bool, self._store.get_batch([key.hex() for key in keys])))

    def store(self, keys: list[bytes], blocks: Buffers) -> None:
        # A full store refuses a put until its background eviction has run; the blocks then miss.
        self._store.put_batch([key.hex() for key in keys], blocks)


class RequestsChild:
    """One of the peers' clients; call ``connect`` first."""

    def connect(self, product: str, address: str, host: str = "127.0.0.1") -> None:
        """Connect to the server of "redis" or "mooncake"; ``host`` is our own address."""
        self._client: RequestClient = (
            _RedisRequests(address) if product == "redis" else _MooncakeRequests(address, host)
        )

    def serve(self, chains: list[list[int]], salt: int, block_bytes: int) -> tuple[float, int]:
        """Run ``serve``."""
        return serve([self._client], chains, salt, block_bytes)

    def close(self) -> None:
        """Do nothing: the end of the process closes the client."""


PEER = RequestsChild
