"""Finds the held keys that one layout gives to other homes than another does, a few in a step.

Invariants:
- The keys that are read but not swept follow those that are swept.
- They lie before the place at which reading goes on, which is not beyond the sweep's end.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from dpu_agent.cluster.protocol.directory.table import END, EntryTable
from dpu_agent.cluster.protocol.limits import PARTITION_SHIFT
from dpu_agent.cluster.protocol.placement.homes import PartitionPlacement, Words

HELD = 1
"""The number of a holder's own keys in its table."""
_KEYS_PER_STEP, _SHARDS_PER_STEP = 4096, 16
_FEW_PARTITIONS = 256
"""In a shard with more, it is cheaper to place the keys than to ask which are concerned."""
_DRAWS_PER_STEP = 1 << 19
"""A partition costs one draw for each member, so a large cluster places fewer in a step."""


@dataclass(frozen=True, slots=True)
class Layout:
    """A placement, with the run that leads to each of its members."""

    placement: PartitionPlacement
    runs: Words

    def runs_of(self, fingerprints: Words) -> Words:
        """Return a row of runs for each fingerprint."""
        return self.runs[self.placement.homes(fingerprints)]

    def runs_beyond(self, other: Layout, fingerprints: Words) -> Words:
        """Do as ``runs_of``, with 0 for the runs that the other layout has for that key too."""
        ours, theirs = self.runs_of(fingerprints), other.runs_of(fingerprints)
        return np.where((ours[:, :, None] == theirs[:, None, :]).any(axis=2), 0, ours)

    def gaining_runs(self, other: Layout) -> list[int]:
        """Return the runs of another layout that may get keys there which they do not get here."""
        kept = set(self.runs.tolist()) if self.placement.covers(other.placement) else set()
        return [run for run in other.runs.tolist() if run not in kept]


NO_HOMES = Layout(PartitionPlacement([], 0), np.zeros(0, np.int64))


class Sweep:
    """Walks the held keys in the order of their shards. It may miss a key that comes meanwhile."""

    def __init__(
        self, held: EntryTable, layout: Layout, other: Layout, start: int = 0, end: int = END
    ) -> None:
        self._held, self._layout, self._other = held, layout, other
        self._start, self._end = start, end
        self._unswept = np.zeros(0, np.int64)
        members = max(len(layout.runs), len(other.runs), 1)
        self._placed_at_once = max(1, _DRAWS_PER_STEP // members)

    def _assert_invariants(self, swept: Words) -> None:
        if len(self._unswept):
            assert swept[-1] <= self._unswept[0]
            assert self._unswept[-1] < self._start
            assert self._start <= self._end

    @property
    def is_done(self) -> bool:
        """True when all keys are swept."""
        return self._start >= self._end and not len(self._unswept)

    def step(self) -> tuple[Words, Words]:
        """Return some held fingerprints, each with the runs that only ``layout`` gives it."""
        if not len(self._unswept):
            self._read_shards()
        keys = self._unswept[:_KEYS_PER_STEP]
        # Sorted keys of one partition are neighbours, and take one draw together.
        units = np.flatnonzero(np.diff(keys >> PARTITION_SHIFT))
        if len(units) >= self._placed_at_once:
            keys = keys[: units[self._placed_at_once - 1] + 1]
        self._unswept = self._unswept[len(keys) :]
        self._assert_invariants(keys)
        keys = keys[self._held.find(keys, np.zeros(HELD + 1, np.int64), 1)[:, 0] != 0]
        return keys, self._layout.runs_beyond(self._other, keys)

    def _read_shards(self) -> None:
        """Take the keys of the next shard that has a partition concerned."""
        draws_left = self._placed_at_once
        for _ in range(_SHARDS_PER_STEP):
            if (start := self._start) >= self._end or draws_left <= 0:
                return
            self._start = end = min(self._held.shard_end(start), self._end)
            first, last = start >> PARTITION_SHIFT, (end - 1) >> PARTITION_SHIFT
            concerned = None
            if last - first < min(self._placed_at_once, _FEW_PARTITIONS):
                draws_left -= last + 1 - first
                partitions = np.arange(first, last + 1) << PARTITION_SHIFT
                concerned = (
                    np.count_nonzero(self._layout.runs_beyond(self._other, partitions), axis=1) > 0
                )
                if not concerned.any():
                    continue
            keys = self._held.in_shard(start)
            keys = keys[keys < end]
            if concerned is not None:
                keys = keys[concerned[(keys >> PARTITION_SHIFT) - first]]
            self._unswept = np.sort(keys)
            return
