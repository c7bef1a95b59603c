"""An agent's load over the last seconds: busy lanes, and the turnover of its lowest tier."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from dpu_agent.cache.eviction_ages import EvictionAges
from dpu_agent.cache.store import BlockStore
from dpu_agent.core.lane import Lane
from dpu_agent.tiers.ssd.nvme import NvmeTier

_LOOK_EVERY_S, _READINGS = 1.0, 6


class RecentLoad(NamedTuple):
    """The fields of the message ``Load``, without ``kept``."""

    sessions: int
    lanes: int
    busy: float
    evicted_age_s: float
    turnover_s: float


class _Totals(NamedTuple):
    at_s: float
    busy_s: float
    stored: int
    evicted: int
    ages_s: float


class LoadMeter:
    """Lives on the agent's loop; ``evicted_ages`` is for any thread."""

    def __init__(
        self,
        lanes: Sequence[Lane],
        stores: Sequence[BlockStore],
        files: NvmeTier | None,
        count_sessions: Callable[[], int],
    ) -> None:
        self._lanes, self._lowest, self._files = lanes, stores[-1], files
        self.count_sessions = count_sessions
        self._ages = [EvictionAges(store, time.monotonic()) for store in stores]
        self._readings = deque([self._read()], _READINGS)
        self._age_s = 0.0

    async def watch(self) -> None:
        """Take a reading each second."""
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            for ages in self._ages:
                ages.look(time.monotonic())
            self._readings.append(self._read())

    def _read(self) -> _Totals:
        busy_s = sum(lane.server.busy_ns for lane in self._lanes) / 1e9
        stored = int(self._lowest.ledger[0]["stored"])
        return _Totals(time.monotonic(), busy_s, stored, *self._ages[-1].totals)

    def evicted_ages(self) -> list[tuple[int, float]]:
        """Return ``EvictionAges.totals`` of each tier, from the top."""
        return [ages.totals for ages in self._ages]

    @property
    def room_bytes(self) -> int:
        """The bytes that the lowest tier holds before it evicts."""
        return max(
            self._files.usable_bytes() if self._files else self._lowest.shape.capacity_bytes, 1
        )

    def recent(self) -> RecentLoad:
        """Return the load between the oldest reading and the newest."""
        pairs = zip(self._readings[-1], self._readings[0], strict=True)
        seconds, busy_s, stored, evicted, ages_s = (new - old for new, old in pairs)
        stored_bytes = stored * self._lowest.usual_bytes
        if evicted:  # files evict in bursts, between which the last age holds
            self._age_s = ages_s / evicted
        # Each transport has lanes of its own, and they share the same processors.
        lanes = max(Counter(lane.transport for lane in self._lanes).values())
        return RecentLoad(
            self.count_sessions(),
            lanes,
            min(busy_s / (seconds or 1) / lanes, 1),
            self._age_s if evicted or stored else 0,
            stored_bytes and seconds * self.room_bytes / stored_bytes,
        )
