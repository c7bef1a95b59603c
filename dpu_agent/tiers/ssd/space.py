"""The space of the SSD tier: how much its policy protects, and when its directories reclaim.

The policy protects seven eighths of the sealed segments, or four fifths while reclaiming copies
much. So some segment is always worth emptying, unless persistent and held blocks alone take more;
the tier is then *short*.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.segments.requests import Usage
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.ssd.medium import Space
from dpu_agent.tiers.ssd.reclaimer import Reclaimer, file_bytes_per_byte
from dpu_agent.tiers.ssd.retention import Retention, Situation
from dpu_agent.tiers.ssd.slots import SsdSlots
from dpu_agent.tiers.ssd.space_rules import (
    LEAST_PROTECTED_SHARE,
    PROTECTED_SHARE,
    ahead_bytes_of,
    persistent_bytes_of,
    protected_bytes_of,
)

_LOOKS_PER_SEGMENT = 8
_MOST_UNSEEN_BYTES = 32 << 20
_FADING = 0.9
"""The factor by which each look lessens the longest recent write."""


class LogSpace(Space):
    """The space of a segment log. It belongs to the tier thread."""

    def __init__(
        self, log: SegmentLog, slots: SsdSlots, retention: Retention, *, is_compressed: bool = False
    ) -> None:
        self._log = log
        self._is_compressed = is_compressed
        self._slots = slots
        self._config = config = log.config
        self.reclaimers: list[Reclaimer] = []
        for compactor in log.compactors:
            self.reclaimers.append(Reclaimer(log, compactor, slots, retention, self.reclaimers))
        self._look_after_bytes = min(config.segment_bytes // _LOOKS_PER_SEGMENT, _MOST_UNSEEN_BYTES)
        self._unseen_bytes = self._look_after_bytes
        self._write_bytes = 0
        self._due_bytes = 0
        """The bytes of the index that should be unprotected."""
        self._is_short: bool | None = None
        self._was_squeezed = False
        self._usage = log.usage()
        self._first_capacity_bytes = self._usage.capacity_bytes
        self._first_segments = sum(each.room().segments for each in log.compactors)
        retention.follow(Situation.SQUEEZED, lambda: self._was_squeezed)

    def takes_blocks(self) -> bool:
        """Return whether a device works."""
        return self._log.takes_appends()

    def has_room(self) -> bool:
        """Return whether a directory takes an append now."""
        return self._log.has_room()

    def has_spare(self) -> bool:
        """Return whether the log takes blocks without any eviction."""
        return self._lacking_bytes(self._log.usage()) <= 0

    def follow_capacity(self, usage: Usage) -> None:
        """Note how much the disks have room for by now. Thread-safe."""
        self._usage = usage

    def most_persistent_bytes(self) -> int:
        """Return the limit for persistent and held blocks, before compression. Thread-safe."""
        usage = self._usage
        if len(usage.failed_directories) == len(self.reclaimers):
            usage = self._log.usage()  # a rebuild may have revived them since
        row_bytes = len(self.reclaimers) * self._config.segment_bytes
        most_bytes: float = persistent_bytes_of(usage.capacity_bytes, row_bytes)
        if self._is_compressed:
            most_bytes /= min(file_bytes_per_byte(self._log, self._slots), 1)
        return int(min(most_bytes, LEAST_PROTECTED_SHARE * self._slots.store.shape.capacity_bytes))

    def expect(self, nbytes: int) -> None:
        """Prepare for a write. A look may ask Linux about each disk, so not every write has one."""
        self._write_bytes = max(self._write_bytes, nbytes // len(self.reclaimers))
        self._unseen_bytes += nbytes
        if self._unseen_bytes >= self._look_after_bytes:
            self.look()

    def look(self) -> None:
        """Measure the space, and have the directories reclaim that will soon lack room."""
        size = self._config.segment_bytes
        beyond_bytes = 0
        segments = 0
        for compactor, reclaimer in zip(self._log.compactors, self.reclaimers, strict=True):
            room = compactor.room()
            ahead_bytes = ahead_bytes_of(room.segments, size, self._write_bytes)
            share = LEAST_PROTECTED_SHARE if reclaimer.copies_much else PROTECTED_SHARE
            beyond_bytes += room.sealed_bytes
            beyond_bytes -= protected_bytes_of(room.segments, size, ahead_bytes, share)
            segments += room.segments
            reclaimer.aim_at(ahead_bytes, is_due=room.free_bytes - self._write_bytes < ahead_bytes)
        self._due_bytes = int(beyond_bytes / file_bytes_per_byte(self._log, self._slots))
        self._unseen_bytes = 0
        self._write_bytes = int(self._write_bytes * _FADING)
        self._is_short = None
        self._was_squeezed = segments < self._first_segments and self.is_squeezed(self._log.usage())

    def excess_bytes(self) -> int:
        """Return the bytes of blocks that the policy should give up now."""
        return self._due_bytes - self._slots.protection.unprotected_bytes

    def is_short(self) -> bool:
        """Return whether few segments are free or nearly so, and the others are too full."""
        if self._is_short is None:
            self._is_short = self._find_short()
        return self._is_short

    def _find_short(self) -> bool:
        if (lacking_bytes := self._lacking_bytes(self._log.usage())) <= 0:
            return False
        size = self._config.segment_bytes
        protected = np.concatenate([each.weigh().protected_bytes for each in self.reclaimers])
        gain_bytes = (size - protected[protected < self._config.compact_below * size]).sum()
        is_dense = protected.sum() >= LEAST_PROTECTED_SHARE * size * len(protected)
        return bool(gain_bytes < lacking_bytes and is_dense)

    def can_reclaim(self) -> bool:
        """Return whether a segment is worth emptying."""
        return any(each.has_victim() for each in self.reclaimers)

    def waits_for_copies(self) -> bool:
        """Return whether the next free segment needs more than one step of copying."""
        busy = [each for each in self.reclaimers if each.is_busy]
        return bool(busy) and all(each.is_far_behind for each in busy)

    def is_squeezed(self, usage: Usage) -> bool:
        """Whether the log lacks room because other files have filled the disk. Thread-safe."""
        lost_bytes = self._first_capacity_bytes - usage.capacity_bytes
        rounding_bytes = len(self.reclaimers) * self._config.segment_bytes
        has_shrunk = lost_bytes > rounding_bytes and not usage.failed_directories
        return has_shrunk and self._lacking_bytes(usage) > 0

    def _lacking_bytes(self, usage: Usage) -> int:
        """Return the bytes by which the free room falls short of the spare segments."""
        row_bytes = len(self.reclaimers) * self._config.segment_bytes
        spare = self._config.spare_of(usage.capacity_bytes // row_bytes)
        return spare * row_bytes - usage.free_bytes

    def serve(self, now: int, *, has_moved: bool) -> None:
        """Do the directories' evictions, and wake those that have work."""
        for reclaimer in self.reclaimers:
            reclaimer.serve(now, has_moved=has_moved)

    def has_work(self) -> bool:
        """Return whether ``serve`` is due."""
        return any(each.has_work for each in self.reclaimers)
