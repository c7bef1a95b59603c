"""redis-py with hiredis for long blocks, which pipelined SETs and GETs move."""

from __future__ import annotations

import importlib
import time

import numpy as np

_LIFETIME_S = 3600
"""It only orders the evictions of the policy volatile-ttl."""


class RedisClient:
    """A Redis client; call ``connect`` first."""

    def connect(self, address: str) -> None:
        """Connect to the server at a URL."""
        importlib.import_module("hiredis")  # redis-py would go on without it
        self._redis = importlib.import_module("redis").Redis.from_url(address)

    def allocate(self, blocks: int, block_bytes: int) -> None:
        """Fill the buffers with random bytes."""
        self._rows = np.random.default_rng(1).integers(0, 256, (blocks, block_bytes), np.uint8)

    def put(self, keys: list[str]) -> float:
        """Store the buffers; return the seconds taken."""
        start_s = time.perf_counter()
        pipeline = self._redis.pipeline(transaction=False)
        for key, row in zip(keys, self._rows, strict=True):
            pipeline.set(key, row.data, ex=_LIFETIME_S)
        pipeline.execute()
        return time.perf_counter() - start_s

    def get(self, keys: list[str]) -> float:
        """Fetch the blocks, which stay in redis-py's ``bytes``; return the seconds taken."""
        start_s = time.perf_counter()
        pipeline = self._redis.pipeline(transaction=False)
        for key in keys:
            pipeline.get(key)
        self._fetched = pipeline.execute()
        if not all(self._fetched):
            raise RuntimeError("a block is missing")
        return time.perf_counter() - start_s

    def verify(self, keys: list[str]) -> bool:
        """Fetch the blocks; return whether each byte is right."""
        self.get(keys)
        return b"".join(self._fetched) == self._rows.tobytes()

    def close(self) -> None:
        """Do nothing: the end of the process closes the client."""


PEER = RedisClient
