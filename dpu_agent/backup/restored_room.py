"""Chooses the blocks of a backup that fit beside those that an agent must keep.

The backup is walked twice: ``count`` adds up each part's room, and ``choose`` follows the plan.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.backup.packs import rooms_of
from dpu_agent.backup.parts import BackupParts
from dpu_agent.core.block_entries import ENTRY, Entries, are_persistent, key_array
from dpu_agent.core.local_blocks import OK
from dpu_agent.tiers.lower_tier import Mask
from kvlane.errors import CapacityError, ConfigError, StorageError

_FILLED = 0.85
"""Blocks that may be evicted fill this part of the room, so that they evict no others."""
_Rooms = NDArray[np.int64]
"""Has a column for each ``_RoomLimit``."""


class _RoomLimit(NamedTuple):
    """One limit of the lowest tier."""

    usable: int
    spare: int = 0
    unit: str = "bytes"


class Wanted(NamedTuple):
    """The blocks of one part that a restore is to bring."""

    entries: Entries
    is_needed: Mask
    """They are persistent or held."""
    is_listed: Mask
    """A conversation has them."""


class RoomPlan:
    """All needed blocks get room. The rest goes to those of conversations, then to the newest."""

    def __init__(self, parts: BackupParts) -> None:
        """Count the agent's own blocks, or raise ``StorageError``."""
        self._blocks, self._files = parts.blocks, parts.files
        self._lowest = lowest = parts.blocks.stores[-1]
        self._limits = [
            _RoomLimit(lowest.shape.capacity_bytes),
            _RoomLimit(lowest.shape.slots, unit="slots"),
        ]
        if (files := parts.files) is not None:
            if not files.log.takes_appends():
                raise StorageError("the SSD tier takes no blocks; see `kvlane storage status`")
            self._limits.append(_RoomLimit(files.usable_bytes(), files.spare_bytes()))
        self._filled = np.array([int(_FILLED * each.usable) for each in self._limits])
        self._present, self._kept, self._needed, self._lacking = np.zeros(
            (4, len(self._limits)), int
        )
        """The room of the agent's blocks and of its kept ones. The others are of needed blocks:
        those that it does not keep yet, and those that it lacks."""
        self._kept_beyond = 0
        """The number of kept blocks that the backup does not need."""
        self._optional: list[_Rooms] = []
        """For each part, a row for its listed blocks and one for the others."""
        self._granted: list[_Rooms] = []
        """In the same rows, the room that the better blocks of all parts leave."""
        for entries in (reader := parts.blocks.reader()).walk():
            is_kept = are_persistent(entries) | self._are_held(entries)
            self._present += (rooms := self._rooms(entries)).sum(axis=0)
            self._kept += rooms[is_kept].sum(axis=0)
            self._kept_beyond += int(is_kept.sum())
        usual = np.zeros(1, ENTRY)
        usual["length"] = usual["stored_length"] = lowest.usual_bytes
        for counted in (self._present, self._kept):  # a block without a name may be persistent
            counted += reader.unlisted * self._rooms(usual)[0]

    def count(self, wanted: Wanted) -> None:
        """Add the next part, or raise ``ConfigError`` for a needed block that is too long."""
        entries, is_needed, _ = wanted
        if (longest := entries["length"][is_needed].max(initial=0)) > self._lowest.block_bytes:
            raise ConfigError(
                f"the backup has a block of {longest} bytes, and the limit is "
                f"{self._lowest.block_bytes}; raise store.block_bytes"
            )
        rooms, is_present = self._rooms(entries), self._are_present(entries)
        is_kept = self._blocks.is_persistent(key_array(entries)) | self._are_held(entries)
        is_kept &= is_present
        self._needed += rooms[is_needed & ~is_kept].sum(axis=0)
        self._lacking += rooms[is_needed & ~is_present].sum(axis=0)
        self._kept_beyond -= int((is_needed & is_kept).sum())
        kinds = self._optional_rows(wanted, is_present)
        self._optional.append(np.array([rooms[rows].sum(axis=0) for rows in kinds]))

    def settle(self) -> None:
        """Divide the free room among the parts, or raise ``CapacityError``."""
        # An earlier release may have filled the spare room of the backup's agent. Without that room
        # the tier takes no cache, so it is left alone if the agent must keep other blocks too.
        uses_spare, taken = self._kept_beyond <= 0, self._kept + self._needed
        # The error names the files, which are smaller than their index.
        for limit, nbytes in reversed(list(zip(self._limits, taken.tolist(), strict=True))):
            most = limit.usable + (limit.spare if uses_spare else 0)
            if self._needed.any() and nbytes > most:
                raise CapacityError(
                    f"the persistent and held blocks of backup and agent need {nbytes} "
                    f"{limit.unit}, and the agent has room for {most}; raise its capacity, or "
                    f"restore single tenants"
                )
        free = self._filled - self._present - self._lacking
        self._granted = [np.zeros_like(each) for each in self._optional]
        for kind in range(2):
            for asked, granted in zip(self._optional[::-1], self._granted[::-1], strict=True):
                granted[kind] = free
                free = free - asked[kind]

    def may_evict(self) -> bool:
        """Return whether the needed blocks may take the room of ordinary ones."""
        return bool(self._lacking.any() and (self._present + self._lacking > self._filled).any())

    def can_spare(self, pages: Iterable[NDArray[np.int64]]) -> bool:
        """Return whether ordinary blocks of these lengths fit beside all that must be kept."""
        taken = self._kept + self._needed
        for lengths in pages:
            entries = np.zeros(len(lengths), ENTRY)
            entries["length"] = lengths
            entries["stored_length"] = lengths
            taken += self._rooms(entries).sum(axis=0)
        return bool((taken <= self._filled).all())

    def choose(self, number: int, wanted: Wanted) -> Mask:
        """Return which blocks of a part get room, or have it."""
        entries, rooms = wanted.entries, self._rooms(wanted.entries)
        is_present = self._are_present(entries)
        is_chosen: Mask = wanted.is_needed | is_present
        kinds = self._optional_rows(wanted, is_present)
        for rows, granted in zip(kinds, self._granted[number], strict=True):
            newest = rows[::-1]
            is_chosen[newest[(rooms[newest].cumsum(axis=0) <= granted).all(axis=1)]] = True
        return is_chosen

    def _optional_rows(self, wanted: Wanted, is_present: Mask) -> list[NDArray[np.intp]]:
        is_short = wanted.entries["length"] <= self._lowest.block_bytes
        is_optional = is_short & ~wanted.is_needed & ~is_present
        return [np.flatnonzero(is_optional & (wanted.is_listed == kind)) for kind in (True, False)]

    def _are_present(self, entries: Entries) -> Mask:
        found: Mask = self._blocks.exist(key_array(entries)) == OK
        return found

    def _are_held(self, entries: Entries) -> Mask:
        """All drafts count as held, because their commits need room in the lowest tier."""
        assert self._lowest.held is not None
        return self._lowest.held.protects(key_array(entries), np.zeros(len(entries), np.int64))

    def _rooms(self, entries: Entries) -> _Rooms:
        columns = [self._lowest.shape.rooms_of(entries["length"]), np.ones(len(entries), np.int64)]
        if self._files is not None:
            columns.append(
                rooms_of(entries["stored_length" if self._files.compresses else "length"])
            )
        return np.column_stack(columns)
