"""The age of evicted blocks, from a sample of slots, so that no slot needs a time of its own."""

from __future__ import annotations

import numpy as np

from dpu_agent.cache._slot_kernels import SlotState, states
from dpu_agent.cache.store import BlockStore

_SAMPLED_SLOTS = 512


class EvictionAges:
    """``look`` is to be called about once a second, which is the resolution of single ages."""

    def __init__(self, store: BlockStore, now_s: float) -> None:
        self._store, last = store, max(store.capacity_blocks - 1, 1)
        # A tier of large blocks uses only its first slots.
        spread = np.linspace(0, last, _SAMPLED_SLOTS), np.geomspace(1, last, _SAMPLED_SLOTS)
        slots = np.unique(np.concatenate(spread).astype(np.int64))
        self._slots = slots[slots < store.capacity_blocks]
        self._rows, self._looked_at_s = store.table[self._slots], now_s
        self._stored_at_s = np.full(len(self._slots), now_s, np.float64)
        self._removed = self._removals()
        self.totals = 0, 0.0
        """The number of sampled evictions, and the sum of their ages in seconds."""

    def _removals(self) -> tuple[int, int]:
        book = self._store.ledger[0]
        return int(book["displaced"] + book["demoted"]), int(book["deleted"])

    def look(self, now_s: float) -> None:
        """Count the blocks that have left the sampled slots, unless most were deleted."""
        rows, removed = self._store.table[self._slots], self._removals()
        arrivals = (rows["generation"] - self._rows["generation"]).astype(np.int64)
        had, has = (states(each) != SlotState.FREE for each in (self._rows, rows))
        departures = had + arrivals - has
        # The blocks of one slot follow each other, so their ages add up to the time in between.
        passed_s = now_s - self._looked_at_s
        began_s = np.where(had, self._stored_at_s, now_s - passed_s * arrivals / (arrivals + 1))
        self._stored_at_s[arrivals > 0] = now_s - (passed_s / (arrivals + 1))[arrivals > 0]
        ended_s = now_s - passed_s / (np.maximum(arrivals, 1) + 1)
        evicted, deleted = np.subtract(removed, self._removed)
        if evicted > deleted:
            count, ages_s = int(departures.sum()), float((ended_s - began_s)[departures > 0].sum())
            self.totals = self.totals[0] + count, self.totals[1] + ages_s
        self._rows, self._removed, self._looked_at_s = rows, removed, now_s
