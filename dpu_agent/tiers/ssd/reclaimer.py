"""Reclaiming: a directory empties the segment with the fewest protected bytes, ahead of need.

    the directory's thread    chooses the segment, and lists its slots
    the tier thread           evicts the unprotected blocks
    the directory's thread    copies the others in steps, and frees the segment

If the writes catch up, the protected cache of the segment is evicted too. Invariants: only the tier
thread changes the index, nothing is copied while an eviction is due, and nothing is evicted before
the first write of a run.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.segment_table import Segment
from dpu_agent.segments.upkeep.compaction import Compactor
from dpu_agent.segments.upkeep.span_reader import STEP_BYTES
from dpu_agent.tiers.ssd.retention import Incoming, Retention, Situation
from dpu_agent.tiers.ssd.slots import VICTIMS_AT_ONCE, SsdSlots
from dpu_agent.tiers.ssd.space_rules import COSTLY_SHARE

_SHORT_COPY_BYTES = 4 << 20
"""A copy of half a usual write is always made: freeing and opening a segment take as long."""
_TOLERATED_SHARE = 0.25
"""A directory stays full while another's best segment has this much less to copy. The writes then
go there, which evens out directories of different age or speed."""


def file_bytes_per_byte(log: SegmentLog, slots: SsdSlots) -> float:
    """Return the mean effect of padding and compression on a block's length."""
    indexed_bytes = int(slots.store.ledger[0]["bytes"])
    live_bytes = log.live_bytes
    return live_bytes / indexed_bytes if indexed_bytes and live_bytes else 1


class Weights(NamedTuple):
    """The sealed segments of a directory. The bytes are estimates if blocks are compressed."""

    incarnations: NDArray[np.int64]
    protected_bytes: NDArray[np.float64]
    unprotected_bytes: NDArray[np.float64]


@dataclass(slots=True)
class _Emptying:
    """The segment that is being emptied."""

    segment: Segment
    slots: SlotArray
    due_slots: SlotArray
    """The slots that the tier thread has yet to look at."""
    is_forced: bool = False


class Reclaimer:
    """The directory's thread calls ``step`` and ``tidy``, and the tier thread all else."""

    def __init__(
        self,
        log: SegmentLog,
        compactor: Compactor,
        slots: SsdSlots,
        retention: Retention,
        peers: Sequence[Reclaimer],
    ) -> None:
        """``peers`` are the reclaimers of all directories."""
        self._peers = peers
        self._log = log
        self._compactor = compactor
        self._slots = slots
        self._retention = retention
        self._ahead_bytes = 0
        self._is_due = False
        self._emptying: _Emptying | None = None
        self._failed: set[int] = set()
        """The segments that could not be emptied. Each ``tidy`` gives them another try."""
        self.copies_much = False
        """Whether the best segment was mostly protected when one was last needed."""
        self.wakeup = threading.Event()
        """Is set when ``step`` has work."""

    def aim_at(self, ahead_bytes: int, *, is_due: bool) -> None:
        """Set the room to keep free. If ``is_due``, the next ``serve`` wakes the thread."""
        self._ahead_bytes = ahead_bytes
        self._is_due |= is_due

    @property
    def has_work(self) -> bool:
        """Whether ``serve`` is due."""
        emptying = self._emptying
        return self._is_due or (emptying is not None and len(emptying.due_slots) > 0)

    @property
    def is_busy(self) -> bool:
        """Whether a segment is being emptied."""
        return self._emptying is not None

    @property
    def is_far_behind(self) -> bool:
        """Whether more than one step's bytes must still be copied, though writes have caught up."""
        emptying = self._emptying
        if emptying is None or not emptying.is_forced or len(emptying.due_slots):
            return False
        return emptying.segment.live_bytes > STEP_BYTES

    def serve(self, now: int, *, has_moved: bool) -> None:
        """Evict some of the due blocks, and wake the directory's thread if it can go on."""
        wakes = self._is_due or has_moved
        self._is_due = False
        if (emptying := self._emptying) is not None and len(due := emptying.due_slots):
            locations = self._slots.evict_from(
                emptying.segment.incarnation,
                due[:VICTIMS_AT_ONCE],
                self._retention.rule_for(Incoming.CACHE),
                now,
                is_forced=emptying.is_forced,
            )
            self._compactor.drop(emptying.segment, locations)
            emptying.due_slots = due[VICTIMS_AT_ONCE:]
            wakes = len(due) <= VICTIMS_AT_ONCE
        if wakes:
            self.wakeup.set()

    def step(self) -> bool:
        """Do the next piece of work, which blocks; return whether the tier thread has news."""
        is_near = False
        try:
            has_news = self._advance(emptying) if (emptying := self._emptying) else False
            if self._emptying is None and self._compactor.room().free_bytes < self._ahead_bytes:
                has_news |= self._begin()
            is_near = self.is_busy and not (self.is_far_behind or self._failed)
        finally:
            self._compactor.expect_room(is_expected=is_near)
        return has_news

    def _advance(self, emptying: _Emptying) -> bool:
        segment = emptying.segment
        if len(emptying.due_slots) or (segment.unfollowed and not segment.records):
            return False
        is_full = self._compactor.room().free_bytes == 0
        if is_full and not emptying.is_forced and self._may_force(segment.live_bytes):
            emptying.is_forced = True
            emptying.due_slots = emptying.slots
            if len(emptying.slots):
                return True
        done = self._compactor.reclaim(segment)
        if not done.moved_bytes:
            self._emptying = None
            if not done.freed_segments:
                self._failed.add(segment.incarnation)
        elif segment.records or not segment.unfollowed:
            self.wakeup.set()
        return bool(done.moved_bytes) or is_full

    def _may_force(self, copied_bytes: float) -> bool:
        return copied_bytes > _SHORT_COPY_BYTES and not self._retention.holds(Situation.RESTORING)

    def _begin(self) -> bool:
        segment, share = self._victim()
        self.copies_much = share > COSTLY_SHARE
        if segment is None or self._has_cheaper_peer(share - _TOLERATED_SHARE):
            return False
        is_full = self._compactor.room().free_bytes == 0
        copied_bytes = share * self._log.config.segment_bytes
        slots = self._slots.slots_in(segment.incarnation, len(segment.entries))
        self._emptying = _Emptying(segment, slots, slots, is_full and self._may_force(copied_bytes))
        if not len(slots):
            self.wakeup.set()
        return len(slots) > 0

    def _has_cheaper_peer(self, share: float) -> bool:
        others = (each for each in self._peers if each is not self)
        return share > 0 and any(each._victim()[1] < share for each in others)

    def tidy(self, budget_bytes: int) -> int:
        """Compact segments that are mostly deleted or damaged, and return the moved bytes."""
        self._failed.clear()
        if self.is_busy:
            return 0
        return self._compactor.run(budget_bytes, is_costly=False).moved_bytes

    def has_victim(self) -> bool:
        """Return whether a segment is being emptied, or can be."""
        return self.is_busy or self._victim()[0] is not None

    def _victim(self) -> tuple[Segment | None, float]:
        """Return the best segment to empty, and its protected share."""
        weights = self.weigh()
        shares = weights.protected_bytes / self._log.config.segment_bytes
        for row in shares.argsort(kind="stable"):
            if shares[row] >= self._log.config.compact_at_most:
                break
            if (incarnation := int(weights.incarnations[row])) in self._failed:
                continue
            if found := self._compactor.candidate(incarnation, int(weights.unprotected_bytes[row])):
                return found, shares[row]
        return None, math.inf

    def weigh(self) -> Weights:
        """Return the bytes of the segments that may be freed."""
        incarnations, taken = self._compactor.sealed()
        unprotected = self._slots.protection.unprotected_in(incarnations)
        unprotected = np.minimum(unprotected * file_bytes_per_byte(self._log, self._slots), taken)
        return Weights(incarnations, taken - unprotected, unprotected)
