"""libcachesim in a process of its own: its caches over a trace that its reader maps into memory."""

from __future__ import annotations

import importlib
import time
from typing import Any

_TABLE_BITS = 16
"""Size of the hash table. The default of 24 is ten times slower on a short trace, where most
accesses then touch a new page; 12, 14, 18 and 20 were also slower than 16."""


class TraceReplayer:
    """Replays one trace through libcachesim's caches."""

    def __init__(self) -> None:
        self._libcachesim: Any = importlib.import_module("libcachesim")
        self._reader: Any = None

    def open(self, path: str) -> str:
        """Open an oracleGeneral trace; return libcachesim's version."""
        kind = self._libcachesim.TraceType.ORACLE_GENERAL_TRACE
        self._reader = self._libcachesim.TraceReader(path, kind)
        return str(self._libcachesim.__version__)

    def replay(self, class_name: str, capacity: int) -> dict[str, float]:
        """Replay the trace through a new cache; return the seconds and the miss ratio."""
        cache = getattr(self._libcachesim, class_name)(capacity, hashpower=_TABLE_BITS)
        self._reader.reset()
        start = time.perf_counter()
        miss_ratio, _ = cache.process_trace(self._reader)
        return {"seconds": time.perf_counter() - start, "miss_ratio": float(miss_ratio)}

    def close(self) -> None:
        """Do nothing: there are no resources to release."""


PEER = TraceReplayer
