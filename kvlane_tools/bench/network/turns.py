"""One turn of each product: long blocks, a trace's requests, or iperf3's stream."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import count

from kvlane_tools.bench.network.stores import LabIperf, LabStore
from kvlane_tools.bench.workload import MIB, bench_keys

Readings = dict[str, float]
"""A turn's value of each quantity."""
UNITS = {
    "retrieve": "MB/s",
    "store": "MB/s",
    "requests": "requests/s",
    "hits": "%",
    "retrieve-cpu": "s/GB",
    "store-cpu": "s/GB",
    "requests-cpu": "s/GB",
}
CAPACITY_BYTES = 256 * MIB
_BLOCK_BYTES = 2 * MIB
_CALL_BLOCKS = 8
_CALL_BYTES = _CALL_BLOCKS * _BLOCK_BYTES
_HELD_CALLS = CAPACITY_BYTES // _CALL_BYTES
_TURN_S = 0.25


class BlockTurns:
    """Calls of eight blocks. Each STORE has new keys, and RETRIEVEs read those of the last one."""

    def __init__(self, store: LabStore) -> None:
        self._store = store
        self._numbers = count(0, _CALL_BLOCKS)
        self._held: deque[list[str]] = deque(maxlen=_HELD_CALLS)

    def fill(self) -> Readings:
        """Fill the store, so that no turn pays for fresh memory. Then compare the last blocks."""
        self._store.client.call("allocate", blocks=_CALL_BLOCKS, block_bytes=_BLOCK_BYTES)
        for _ in range(_HELD_CALLS + 1):
            self._put()
        return self.verify()

    def verify(self) -> Readings:
        """Raise ``RuntimeError`` unless the last blocks come back unchanged."""
        if not self._store.client.call("verify", keys=self._held[-1]):
            raise RuntimeError("a block has come back with wrong bytes")
        return {}

    def measure(self) -> Readings:
        """Retrieve for a while, and then store."""
        return self._repeat("retrieve", self._get) | self._repeat("store", self._put)

    def _repeat(self, quantity: str, call: Callable[[], float]) -> Readings:
        before_s = self._store.processor_s()
        spent_s = 0.0
        moved_bytes = 0
        while spent_s < _TURN_S:
            spent_s += call()
            moved_bytes += _CALL_BYTES
        return _rates(quantity, moved_bytes, spent_s, self._store.processor_s() - before_s)

    def _put(self) -> float:
        if len(self._held) == _HELD_CALLS and not self._store.evicts:
            self._store.client.call("clear", keys=self._held[0])
        keys = [key.tobytes().hex() for key in bench_keys(next(self._numbers), _CALL_BLOCKS)]
        self._held.append(keys)
        return float(self._store.client.call("put", keys=keys))

    def _get(self) -> float:
        return float(self._store.client.call("get", keys=self._held[-1]))


def stream_turn(iperf: LabIperf) -> Readings:
    """Measure one direction. It stands for both, since the links are symmetric."""
    before_s = iperf.processor_s()
    sample = (*iperf.send(), iperf.processor_s() - before_s)
    return _rates("retrieve", *sample) | _rates("store", *sample)


def trace_turn(
    store: LabStore, chains: list[list[int]], block_bytes: int, salts: Iterator[int]
) -> Readings:
    """Serve the requests with new keys. Each of their blocks is either retrieved or stored."""
    blocks = sum(map(len, chains))
    before_s = store.processor_s()
    spent_s, hits = store.client.call(
        "serve", chains=chains, salt=next(salts), block_bytes=block_bytes
    )
    return {
        "requests": len(chains) / spent_s,
        "hits": 100 * hits / blocks,
        "requests-cpu": (store.processor_s() - before_s) / (blocks * block_bytes / 1e9),
    }


def _rates(quantity: str, moved_bytes: int, spent_s: float, processor_s: float) -> Readings:
    return {
        quantity: moved_bytes / 1e6 / spent_s,
        f"{quantity}-cpu": processor_s / (moved_bytes / 1e9),
    }
