"""The blocks that a start finds in the files, in arrays, and the choice among too many of them."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from enum import IntEnum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy.tenant_shares import OwnerFigures
from dpu_agent.cache.shape import StoreShape
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.reads.cursor import LiveRecords
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.ssd.encoded_block import RAW, plain_facts, stored_s_of
from kvlane.errors import StorageError

Rows = NDArray[np.intp]
_BLOCK = np.dtype(
    [
        ("key", "V32"),
        ("location", "<i8"),
        ("stamp", "<i8"),
        ("length", "<u4"),
        ("checksum", "<u4"),
        ("stored_s", "<u4"),
        ("tenant", "<u4"),  # the place in ``FoundBlocks.tenants``
        ("flags", "u1"),
    ]
)
"""Length and checksum are those before compression."""
_AT_ONCE = 1 << 14


class Worth(IntEnum):
    """The order in which blocks get room."""

    HELD, PERSISTENT, CACHE = range(3)


class FoundBlocks:
    """Takes 73 bytes for a block, and no Python object."""

    def __init__(self, parts: Iterable[LiveRecords], most: int) -> None:
        """``most`` bounds the number of records. Raise ``StorageFormatError`` for newer ones."""
        blocks, sequences = np.zeros(most, _BLOCK), np.zeros(most, np.uint64)
        places: dict[int, int] = {}
        count, self.has_compressed = 0, False
        for locations, entries in parts:
            part = slice(count, count := count + len(entries))
            rows, sequences[part] = blocks[part], entries["sequence"]
            for name in ("key", "stamp", "flags"):
                rows[name] = entries[name]
            rows["location"], rows["stored_s"] = locations, stored_s_of(entries)
            rows["length"], rows["checksum"] = plain_facts(entries)
            tenants = sorted(set(entries["tenant"].tolist()))
            numbers = np.array([places.setdefault(each, len(places)) for each in tenants])
            rows["tenant"] = numbers[np.array(tenants, np.uint64).searchsorted(entries["tenant"])]
            self.has_compressed |= bool((entries["encoding"] != RAW).any())
        self.blocks: Any = blocks[:count]
        self.tenants = list(places)
        self.oldest_first: Rows = sequences[:count].argsort(kind="stable")
        """The rows of ``blocks`` in the order of their writes, which compaction does not change."""

    @property
    def longest_bytes(self) -> int:
        """The length of the longest block."""
        return int(self.blocks["length"].max(initial=0))

    def room_bytes(self, shape: StoreShape) -> int:
        """Return the room that all blocks take in a store."""
        lengths = self.blocks["length"]
        parts = (lengths[first : first + _AT_ONCE] for first in range(0, len(lengths), _AT_ONCE))
        return sum(int(shape.rooms_of(part).sum()) for part in parts)

    def fit(self, shape: StoreShape) -> bool:
        """Return whether an empty store takes all blocks."""
        has_slots = len(self.blocks) <= shape.slots
        has_room = self.room_bytes(shape) <= shape.capacity_bytes
        return has_slots and has_room and self.longest_bytes <= shape.block_bytes

    def worths(self, held: Container[bytes]) -> NDArray[np.uint8]:
        """Return each block's ``Worth``."""
        worths = np.full(len(self.blocks), Worth.CACHE, np.uint8)
        worths[self.blocks["flags"] & EntryFlags.PERSISTENT.value != 0] = Worth.PERSISTENT
        for first in range(0, len(worths) if held else 0, _AT_ONCE):
            keys = self.blocks["key"][first : first + _AT_ONCE].tolist()
            worths[first : first + _AT_ONCE][[key in held for key in keys]] = Worth.HELD
        return worths

    def owners(self, owner_of: Callable[[int], int]) -> NDArray[np.int64]:
        """Return the owner for each of ``tenants``."""
        return np.array([*map(owner_of, self.tenants)], np.int64)

    def chosen_for(
        self,
        shape: StoreShape,
        worths: NDArray[np.uint8],
        figures: Sequence[OwnerFigures] = (),
        shares: NDArray[np.uint8] | None = None,
    ) -> NDArray[np.bool_]:
        """Return which blocks get room: by worth, then by shares in proportion, then the newest.

        ``shares`` has each block's row in ``figures``.
        """
        newest_first = self.oldest_first[::-1]
        rows = newest_first[worths[newest_first].argsort(kind="stable")]
        rows = rows[self.blocks["length"][rows] <= shape.block_bytes]
        rooms = shape.rooms_of(self.blocks["length"][rows])
        if figures and shares is not None:
            shares, claims = shares[rows], np.zeros(len(rows))
            for share, each in enumerate(figures):
                claims[shares == share] = rooms[shares == share].cumsum() / max(1, each.entitled)
            order = np.lexsort((claims, worths[rows]))
            rows, rooms = rows[order], rooms[order]
        is_chosen = np.zeros(len(self.blocks), np.bool_)
        is_chosen[rows[_fitting(rooms, shape.capacity_bytes)[: shape.slots]]] = True
        return is_chosen


def found_in(log: SegmentLog) -> FoundBlocks:
    """List a log that has just been opened, or raise ``StorageError``."""

    def refuse(_records: int) -> None:
        # No DELETE would reach a record that the tier does not know.
        raise StorageError("a segment that was just read cannot be read again; check the devices")

    return FoundBlocks(log.listed(refuse), log.usage().records)


def _fitting(rooms: NDArray[np.int64], free_bytes: int) -> Rows:
    """Take each block in turn if it still fits, and return the positions of the taken ones."""
    left, taken = np.arange(len(rooms)), [np.zeros(0, np.intp)]
    while len(left := left[rooms[left] <= free_bytes]):
        count = int(rooms[left].cumsum().searchsorted(free_bytes, "right"))
        taken.append(left[:count])
        free_bytes -= int(rooms[left[:count]].sum())
        left = left[count:]
    return np.concatenate(taken)
