"""Write-down: copying blocks to the files while the device is idle, before their slots are needed.

A block with a copy can be evicted at once, so reading after a pause waits for no write. It also
survives a crash.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from dpu_agent.base.rate_limiter import RateLimiter
from dpu_agent.cache._slot_kernels import SlotState, states
from dpu_agent.tiers.lower_tier import fitting_count
from dpu_agent.tiers.movers.demotion import Demotions
from dpu_agent.tiers.movers.eviction import TierPair, reserve_bytes

IDLE_NS = 250_000_000
"""The device is idle after this long without other work. New blocks are looked for as often."""
_BATCH = 16
_CANDIDATES = 1024
"""Blocks that one step examines; most may have a copy already."""


class WriteDown:
    """Looks at each block once, and again after forced evictions. One write is pending at most."""

    def __init__(
        self,
        pair: TierPair,
        demotions: Demotions,
        limit: RateLimiter,
        has_spare: Callable[[], bool],
    ) -> None:
        """``has_spare()`` says whether the files should take blocks that are still in memory."""
        self._upper, self._lower = pair.upper, pair.lower
        self._demotions, self._limit, self._has_spare = demotions, limit, has_spare
        self._seen = np.zeros(pair.upper.capacity_blocks, np.uint32)
        """The generation of each slot when its block was examined."""
        self._due = np.empty(0, np.intp)
        self._stored = self._look_at = 0
        self._forced_evictions = 0
        self._is_writing = False

    def next_step_in_ns(self, now: int) -> int | None:
        """Return the delay until the next look; the end of a write wakes the thread by itself."""
        return None if self._is_writing else max(self._look_at - now, 0)

    def step(self, now: int, *, is_reading: bool) -> None:
        """Write the next batch, unless the device has had other work lately."""
        if is_reading or self._demotions.writes > self._is_writing:
            self._look_at = now + IDLE_NS
        if self._is_writing or now < self._look_at:
            return
        self._find_new()
        may_write = len(self._due) and self._limit.is_open(now) and self._has_spare()
        if may_write:
            self._write()
        else:
            self._look_at = now + IDLE_NS

    def _find_new(self) -> None:
        stored = int(self._upper.ledger[0]["stored"])
        if not len(self._due) and stored != self._stored:
            with self._upper.quiet():  # a batch that is being published ends first
                self._stored = stored
            table = self._upper.used_table
            if (forced := self._lower.forced_evictions()) != self._forced_evictions:
                self._forced_evictions = forced
                self._seen[: len(table)] = 0  # even a hot block may have lost its copy
            is_new = table["generation"] != self._seen[: len(table)]
            is_new &= states(table) == SlotState.PUBLISHED
            self._due = np.flatnonzero(is_new)

    def _write(self) -> None:
        """Examine the next blocks and write some."""
        arrays, slots = self._upper.arrays, self._due[:_CANDIDATES]
        with self._upper.quiet():
            rows, keys = self._upper.table[slots], arrays.by_key.keys[slots].view(np.uint8)
        is_there = states(rows) == SlotState.PUBLISHED
        # A quota counts each copy, so a needless one would take room from its tenant.
        is_wanted = is_there & ~self._lower.has(keys) & ~self._upper.are_tallied(slots)
        is_wanted &= ~self._upper.are_fleeting(slots)
        rooms = self._lower.store.shape.rooms_of(rows["length"]) * is_wanted
        most = min(_BATCH, max(1, fitting_count(rooms[is_wanted], reserve_bytes(self._upper))))
        count = fitting_count(is_wanted.astype(np.int64), most)
        self._seen[slots[:count]] = np.where(is_there, rows["generation"], 0)[:count]
        self._due = self._due[count:]
        if len(chosen := np.flatnonzero(is_wanted[:count])):
            self._limit.take(int(rows["length"][chosen].sum()))
            self._is_writing = True
            self._demotions.keep(keys[chosen], self._end_write, persistent=False)

    def _end_write(self) -> None:
        self._is_writing = False
