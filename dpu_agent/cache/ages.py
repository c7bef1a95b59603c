"""The ages of an agent's blocks, and the clock by which they count.

A block of a tenant with ``max_age_s`` has the second of its first STORE. Each copy inherits it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dpu_agent.cache._age_kernels import expire, look_up_stored_s
from dpu_agent.cache._slot_kernels import SlotState, states
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.stamps import NO_BLOCK, UNDATED
from dpu_agent.cache.store import BlockStore
from kvlane.capsule import KeyArray

Seconds = NDArray[np.int64]
_SECOND_NS = 1_000_000_000


def stored_s_in(stores: Sequence[BlockStore], keys: KeyArray) -> Seconds:
    """Return the ``AgeClock``'s second of each key's highest copy, ``UNDATED`` or ``NO_BLOCK``."""
    found, words = np.full(len(keys), NO_BLOCK), key_words(keys)
    for store in stores:
        look_up_stored_s(store.arrays, store.stamps.address, words, found)
    return found


def dates_in(store: BlockStore, first: int, count: int) -> tuple[SlotArray, Seconds]:
    """Return the slots of a range that have a block, and their seconds. This takes no lock."""
    slots = first + np.flatnonzero(states(store.used_table[first:][:count]) == SlotState.PUBLISHED)
    return slots, store.stamps.stored_s(slots)


def expire_in_only_tier(store: BlockStore, keys: KeyArray, last_s: int) -> None:
    """Delete those of some blocks that were stored in ``last_s`` or earlier."""
    expire(store.arrays, store.stamps.address, key_words(keys), last_s)


class AgeClock:
    """Unix time that never goes back, so that no block becomes younger. The top tier keeps it.

    After the wall clock has gone back, this one leads it. The tiers and the files have this
    clock's seconds; other members and backups get those of the wall clock.
    """

    def __init__(self, top: BlockStore) -> None:
        self._record = top.stamps.record

    def read_s(self, now_ns: int) -> int:
        """Return the second at a monotonic time."""
        return (now_ns + self.offset_ns) // _SECOND_NS

    @property
    def offset_ns(self) -> int:
        """The difference to the monotonic clock."""
        return int(self._record["clock_offset_ns"][0])

    @property
    def lead_s(self) -> int:
        """The seconds by which this clock is ahead of the wall clock."""
        return int(self._record["clock_lead_s"][0])

    def follow(self, wall_ms: int, now_ns: int, least_s: int = 0) -> None:
        """Move on to the wall clock, or to ``least_s`` if that is later. One thread may call."""
        wall_offset_ns = wall_ms * 1_000_000 - now_ns
        offset_ns = max(self.offset_ns, wall_offset_ns, least_s * _SECOND_NS - now_ns)
        self._record["clock_offset_ns"] = offset_ns
        self._record["clock_lead_s"] = round((offset_ns - wall_offset_ns) / _SECOND_NS)

    def to_wall(self, stored_s: ArrayLike) -> Seconds:
        """Return the wall clock's seconds for this clock's; ``UNDATED`` for a key without any."""
        ours = np.asarray(stored_s, np.int64)
        return np.where(ours > UNDATED, np.maximum(ours - self.lead_s, 1), UNDATED)

    def from_wall(self, stored_s: ArrayLike, now_ns: int) -> Seconds:
        """Do the reverse. A block from the future counts as new, if this clock runs."""
        theirs = np.asarray(stored_s, np.int64)
        if not self.offset_ns:
            return theirs
        ours = np.minimum(theirs + self.lead_s, self.read_s(now_ns))
        return np.where(theirs == UNDATED, UNDATED, ours)
