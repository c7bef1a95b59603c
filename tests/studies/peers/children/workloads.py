"""The workloads that every store's client runs in its child: a trace's requests, and equal calls.

The peers' environment imports this module too, so it needs numpy only.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from hashlib import blake2b
from itertools import cycle, islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.bench.peers.interface import BlockClient, Keys, RequestClient, retrieve_all

_KEY_BYTES = 32
MOST_CALL_BYTES = 64 << 20
"""Also the bytes that retrieves cycle through, which exceed the processor's cache."""
MOST_CALL_BLOCKS = 1024
_MOST_KEPT_CALLS = 64
_FILL_CALL_BYTES = 8 << 20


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


class Workloads:
    """A child's calls. A subclass connects, and sets the clients that its workloads need."""

    _block_client: BlockClient
    _request_clients: Sequence[RequestClient]
    _key_bytes = _KEY_BYTES

    def serve(self, chains: list[list[int]], salt: int, block_bytes: int) -> tuple[float, int]:
        """Run ``serve``."""
        return serve(self._request_clients, chains, salt, block_bytes)

    def allocate(self, blocks: int, block_bytes: int) -> None:
        """Make the ordinary arrays of a call: one with random blocks, and one to retrieve into."""
        self._written = np.random.default_rng(1).integers(0, 256, (blocks, block_bytes), np.uint8)
        self._read = np.ones_like(self._written)
        self._source, self._target = self._buffers(self._written), self._buffers(self._read)
        kept_calls = min(MOST_CALL_BYTES // self._written.nbytes, _MOST_KEPT_CALLS)
        self._kept: deque[Keys] = deque(maxlen=max(kept_calls, 1))

    def put(self, keys: list[str]) -> float:
        """Store the blocks under these hex keys; return the seconds taken."""
        return _seconds(self._store, [*map(bytes.fromhex, keys)])

    def get(self, keys: list[str]) -> float:
        """Retrieve the blocks of these hex keys; return the seconds taken."""
        return _seconds(self._retrieve, [*map(bytes.fromhex, keys)])

    def verify(self, keys: list[str]) -> bool:
        """Retrieve into cleared buffers; return whether each byte is right."""
        self._read[:] = 0
        self.get(keys)
        return np.array_equal(self._read, self._written)

    def fill(self, blocks: int, block_bytes: int, nbytes: int) -> None:
        """Store so many bytes, so that no turn pays for fresh memory; then allocate a call."""
        fill_blocks = min(max(_FILL_CALL_BYTES // block_bytes, 1), MOST_CALL_BLOCKS)
        self.allocate(fill_blocks, block_bytes)
        for _ in range(nbytes // self._written.nbytes):
            self._store(self._new_keys())
        self.allocate(blocks, block_bytes)

    def repeat(self, way: str, least_s: float) -> tuple[list[float], float]:
        """Repeat "store" with new keys, or "retrieve" with the newest, and compare what came.

        Return the seconds of each call, and this process's processor seconds for all of them.
        """
        stores = way == "store"
        call = self._store if stores else self._retrieve
        all_keys = iter(self._new_keys, None) if stores else cycle(self._kept)
        if not stores:
            self._read[:] = 0
        calls_s: list[float] = []
        spent_s = processor_s = 0.0
        while spent_s < least_s:
            # Keys are made between batches, because a spinning server would sleep meanwhile.
            calls = min(len(calls_s) // 2, len(self._kept)) or 1
            batch = [*islice(all_keys, calls)]
            before_s = time.process_time()
            batch_s = [_seconds(call, keys) for keys in batch]
            processor_s += time.process_time() - before_s
            spent_s += sum(batch_s)
            calls_s += batch_s
        if not stores and not np.array_equal(self._read, self._written):
            raise RuntimeError("a block has come back with wrong bytes")
        return calls_s, processor_s

    def close(self) -> None:
        """Do nothing: the end of the process closes the client."""

    def _buffers(self, rows: NDArray[np.uint8]) -> Any:
        """Return the rows in the form that the client takes fastest."""
        return [row.data for row in rows]

    def _new_keys(self) -> Keys:
        width = self._key_bytes
        joined = os.urandom(width * len(self._written))
        self._kept.append([joined[at : at + width] for at in range(0, len(joined), width)])
        return self._kept[-1]

    def _store(self, keys: Keys) -> None:
        self._block_client.store(keys, self._source)

    def _retrieve(self, keys: Keys) -> None:
        retrieve_all(self._block_client, keys, self._target)


def _seconds(call: Callable[[Keys], None], keys: Keys) -> float:
    start_s = time.perf_counter()
    call(keys)
    return time.perf_counter() - start_s
