"""libcachesim: cache policies in C, simulated over a trace.

The benchmark times ``process_trace``, the fastest path, in which reader, cache and loop are C. The
reader maps a file of 24-byte records from the page cache; creating the cache is not timed. Reading
CSV was 4 times slower, and calling ``get`` from Python 8 times.
"""

from __future__ import annotations

import tempfile

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.bench.peers.child import Child
from kvlane_tools.bench.peers.interface import BenchPeer

LIBCACHESIM = "libcachesim"
_MODULE = "tests.studies.peers.children.libcachesim_child"
_RECORD = np.dtype([("time_s", "<u4"), ("object", "<u8"), ("bytes", "<u4"), ("next_use", "<i8")])
"""The oracleGeneral format. Only Belady, which is not measured, reads ``next_use``."""


class LibCacheSim(BenchPeer):
    """A process that replays one trace through any of its caches."""

    name = LIBCACHESIM

    def __init__(self, blocks: NDArray[np.int64]) -> None:
        """Raises ``PeerUnavailableError`` if the peers' environment lacks it."""
        self._requests = len(blocks)
        with self._starting(), tempfile.NamedTemporaryFile(suffix=".oracleGeneral") as file:
            self._child = self._own(Child(_MODULE, {}))
            file.write(_records(blocks).tobytes())
            file.flush()
            self._child.call("open", path=file.name)

    def million_requests_per_second(self, class_name: str, capacity_blocks: int) -> float:
        """Replay the whole trace through one cache class; return the rate."""
        answer = self._child.call("replay", class_name=class_name, capacity=capacity_blocks)
        return self._requests / float(answer["seconds"]) / 1e6


def _records(blocks: NDArray[np.int64]) -> NDArray[np.void]:
    records = np.zeros(len(blocks), _RECORD)
    records["object"] = blocks + 1  # some of its policies treat 0 as "no object"
    records["bytes"] = 1
    records["next_use"] = -1
    return records
