"""The stamps of a store's blocks, which give their writes a place in the order of a cluster.

They lie beside the slots, and a lane only copies them when it promotes. A block that a host has
just stored has the stamp 0, and an agent that works alone gives no memory to any.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy.base import SlotArray
from kvlane.kernels.native.records import Address, dtype_of, field

Stamps = NDArray[np.int64]


class StampRow:
    """A row counts only for the generation of its slot that it names."""

    stamp: int
    generation: int = field("u4")
    is_unsynced: int = field("u4")


STAMP_ROW = dtype_of(StampRow)


class StampsRecord:
    """The stamps of one store."""

    highest: int
    rows: Address[StampRow]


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
        self._record = np.array([(0, self._rows.ctypes.data)], STAMPS)
        self.address: Address[StampsRecord] = Address(self._record.ctypes.data)

    @property
    def highest(self) -> int:
        """The highest stamp that any block has had."""
        return int(self._record["highest"][0])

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
            self._record["highest"] = highest
