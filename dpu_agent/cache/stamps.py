"""The times of a store's blocks: stamps, which give their writes a place in the order of a
cluster, and the seconds from which their ``ages`` count.

They lie beside the slots, and a lane only copies them when it promotes. A block that a host has
just stored has the stamp 0, and an agent that works alone gives no memory to any.
Nor does an agent without ``max_age_s`` give memory to seconds.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dpu_agent.cache.policy.base import SlotArray
from kvlane.kernels.native.records import Address, dtype_of, field

Stamps = NDArray[np.int64]
UNDATED = 0
"""The second of a block whose age does not count."""
NO_BLOCK = -1
"""The second of a key without a block."""


class StampRow:
    """A row counts only for the generation of its slot that it names."""

    stamp: int
    generation: int = field("u4")
    is_unsynced: int = field("u4")


STAMP_ROW = dtype_of(StampRow)


class StampsRecord:
    """The times of one store."""

    highest: int
    rows: Address[StampRow]
    stored_s: Address[np.uint32]  # one for each slot
    latest_stored_s: int  # UNDATED until a block has a second; then every writer dates its slots
    clock_offset_ns: int  # these three only in the top tier; see AgeClock
    clock_lead_s: int
    expired_blocks: int


STAMPS = dtype_of(StampsRecord)


class Order:
    """The part of a member's journal with which lanes compare the stamps of NVMe values."""

    floors: Address[int]  # FLOOR_COUNT stamps by a key's first word; none is below its key's floor
    complete_at: int  # the time from which a value that the directory lacks does not exist
    leased_until: int  # the time until which the journal lacks no acknowledged Store
    base_stamp: int  # as the journal's
    forgotten_stamp: int


ORDER = dtype_of(Order)
FLOOR_COUNT = 1 << 20


class SlotStamps:
    """A thread may change the stamps of slots that it has pinned or reserved."""

    def __init__(self, table: NDArray[np.void]) -> None:
        self._generations = table["generation"]
        self._rows = np.zeros(len(table), STAMP_ROW)
        self._stored_s = np.zeros(len(table), np.uint32)
        self.record = np.zeros(1, STAMPS)
        self.record["rows"] = self._rows.ctypes.data
        self.record["stored_s"] = self._stored_s.ctypes.data
        self.address: Address[StampsRecord] = Address(self.record.ctypes.data)

    @property
    def highest(self) -> int:
        """The highest stamp that any block has had."""
        return int(self.record["highest"][0])

    @property
    def latest_stored_s(self) -> int:
        """About the highest second that any block has had."""
        return int(self.record["latest_stored_s"][0])

    def stored_s(self, slots: SlotArray) -> NDArray[np.int64]:
        """Return the second at which each slot's block was first stored, or ``UNDATED``."""
        if not self.latest_stored_s:
            return np.zeros(len(slots), np.int64)
        return self._stored_s[slots].astype(np.int64)

    def date(self, slots: SlotArray, stored_s: ArrayLike) -> None:
        """Give reserved slots the seconds of their blocks."""
        if (latest_s := int(np.asarray(stored_s).max(initial=UNDATED))) > self.latest_stored_s:
            self.record["latest_stored_s"] = latest_s
        if self.latest_stored_s:
            self._stored_s[slots] = stored_s

    def inherit(self, slots: SlotArray, tier: SlotStamps, originals: SlotArray) -> None:
        """Give reserved slots the stamps and the seconds of another tier's pinned blocks."""
        self.assign(slots, tier.of(originals))
        if tier.latest_stored_s or self.latest_stored_s:
            self.date(slots, tier.stored_s(originals))

    def of(self, slots: SlotArray) -> Stamps:
        """Return each slot's stamp."""
        if not self.highest:
            return np.zeros(len(slots), np.int64)
        rows = self._rows[slots]
        stamps: Stamps = rows["stamp"] * (rows["generation"] == self._generations[slots])
        return stamps

    def assign(self, slots: SlotArray, stamps: Stamps) -> None:
        """Give slots the stamps that their blocks are written with, or were read with."""
        if self.highest or stamps.any():
            self._write(slots, stamps, is_unsynced=False)

    def lift(self, slots: SlotArray, stamps: Stamps) -> None:
        """Raise stamps. In a durable tier they are unsynced until ``note_synced``."""
        is_higher = stamps > self.of(slots)
        if is_higher.any():
            self._write(slots[is_higher], stamps[is_higher], is_unsynced=True)

    def are_unsynced(self, slots: SlotArray) -> NDArray[np.bool_]:
        """Return which slots have a higher stamp than their records."""
        found: NDArray[np.bool_] = (self._rows["is_unsynced"][slots] != 0) & (self.of(slots) > 0)
        return found

    def note_synced(self, slots: SlotArray, stamps: Stamps) -> None:
        """Note that the records have these stamps. A slot may have a higher one by now."""
        self._rows["is_unsynced"][slots[self.of(slots) == stamps]] = False

    def _write(self, slots: SlotArray, stamps: Stamps, *, is_unsynced: bool) -> None:
        rows = np.empty(len(slots), STAMP_ROW)
        rows["stamp"], rows["generation"] = stamps, self._generations[slots]
        rows["is_unsynced"] = is_unsynced
        self._rows[slots] = rows
        if (highest := int(stamps.max(initial=0))) > self.highest:
            self.record["highest"] = highest
