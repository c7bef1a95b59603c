"""Tracks the keys of several stores by the slots that have changed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from dpu_agent.cache import _presence_kernels as kernels
from dpu_agent.cache._presence_kernels import SLOTS_AT_ONCE, Presence, SlotSnapshot
from dpu_agent.cache._presence_kernels import Changes as Changes
from dpu_agent.cache._slot_kernels import SlotState, states
from dpu_agent.cache.cursor import ChangedSlots
from dpu_agent.cache.index import new_index
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.store import BlockStore

_COMPARED_AT_ONCE = 1 << 16


class PresentBlocks:
    """The keys in an agent's tiers. Not thread-safe. List ``stores`` from the top tier down: a
    demoted block reaches the lower tier before it leaves the upper, so a scan cannot miss it."""

    def __init__(self, stores: Sequence[BlockStore], seed: int) -> None:
        """``seed`` keys the index's hash, as in ``BlockStore``."""
        self._stores = stores
        self._changed = [ChangedSlots(store) for store in stores]
        self._needs_all = True
        """Whether the next scan compares all slots, as the first does and one after a failure."""
        self._seen = [
            SlotSnapshot(
                np.zeros(store.capacity_blocks, np.uint32), np.zeros(store.capacity_blocks, "i4")
            )
            for store in stores
        ]
        self._presence = _new_presence(
            sum(store.capacity_blocks for store in stores) + SLOTS_AT_ONCE, seed
        )
        self._rows, self._heads = np.asarray(self._presence.rows), np.asarray(self._presence.heads)

    @property
    def has_changed(self) -> bool:
        """Whether a scan may find a change. This reads only a few counters."""
        return self._needs_all or any(each.has_any for each in self._changed)

    def changes(self) -> Iterator[Changes]:
        """Scan the stores, and yield the stored and removed keys in one or more parts. A block that
        was stored and removed between two scans is not reported."""
        needs_all, self._needs_all = self._needs_all, True
        for store, seen, changed in zip(self._stores, self._seen, self._changed, strict=True):
            if not (needs_all or changed.has_any):
                continue
            slots = changed.take()
            for some in _differing(store, seen) if needs_all or slots is None else [slots]:
                for first in range(0, len(some), SLOTS_AT_ONCE):
                    few = some[first : first + SLOTS_AT_ONCE]
                    kernels.look(store.arrays, seen, self._presence, few)
                    if self._heads[0]["free_rows"] < SLOTS_AT_ONCE:
                        yield kernels.settle(self._presence)
        self._needs_all = False
        if self._heads[0]["touched_rows"]:
            yield kernels.settle(self._presence)

    def everything(self) -> Changes:
        """Return, as newly stored, all keys that ``changes`` has reported and not removed."""
        told = np.flatnonzero(self._rows["is_told"])
        return Changes(
            self._presence.by_key.keys[told],
            self._rows["source"][told].astype(np.int64),
            self._presence.by_key.keys[:0],
        )

    def __len__(self) -> int:
        return len(self._rows) - int(self._heads[0]["free_rows"])


def _differing(store: BlockStore, seen: SlotSnapshot) -> Iterator[SlotArray]:
    """Compare all slots with a snapshot, without the lock."""
    for first in range(0, len(table := store.used_table), _COMPARED_AT_ONCE):
        rows = table[first : first + _COMPARED_AT_ONCE].copy()
        generations = rows["generation"] * (states(rows) == SlotState.PUBLISHED)
        yield first + np.flatnonzero(generations != seen.generations[first:][: len(rows)])


def _new_presence(rows: int, seed: int) -> Presence:
    table = np.zeros(rows, kernels.ROW)
    table["next"][:-1] = np.arange(1, rows)
    table["next"][-1] = kernels.NO_ROW
    heads = np.zeros(1, kernels.HEADS)
    heads["free_rows"], heads["touched"] = rows, kernels.NO_ROW
    return Presence(new_index(rows, seed), table, heads)
