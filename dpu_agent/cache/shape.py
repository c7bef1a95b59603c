"""The shape of a store: how a tier's capacity divides into slots and units."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from kvlane.limits import MAX_DEFAULT_BLOCK_BYTES, MAX_DEFAULT_SLOTS, NOMINAL_BLOCK_BYTES

_PAGE_BYTES = 4096
"""Blocks begin on pages, so that O_DIRECT needs no bounce buffer."""
_FEW_SLOTS, _SMALL_BLOCK_BYTES = 1 << 18, 16 << 10
"""Beyond so many slots, a tier plans for no blocks below the smallest that engines store."""
_BLOCK_PART, _NOMINAL_PART = 8, 16


@dataclass(frozen=True, slots=True)
class StoreShape:
    """The sizes of one tier."""

    slots: int
    capacity_bytes: int
    block_bytes: int
    """The length of the longest block."""
    unit_bytes: int
    """A block's room is a multiple of this."""
    least_bytes: int
    """The least room of a block. It keeps slots from running out before bytes."""
    nominal_bytes: int
    """The room that stands for one block where no block is known: in reserves and batches."""
    stated_bytes: int
    """The setting ``store.block_bytes``; 0 if the limit follows from the capacities."""

    @classmethod
    def of_equal_slots(cls, slots: int, block_bytes: int) -> StoreShape:
        """Return the shape in which every block takes ``block_bytes``."""
        return cls(slots, slots * block_bytes, *[block_bytes] * 5)

    @classmethod
    def of_tier(cls, capacity_bytes: int, block_bytes: int, stated_bytes: int = 0) -> StoreShape:
        """Shape a tier for blocks up to ``block_bytes``."""
        unit = math.gcd(block_bytes, _PAGE_BYTES)
        fitting = min(NOMINAL_BLOCK_BYTES, capacity_bytes // _NOMINAL_PART, block_bytes)
        nominal = stated_bytes or max(fitting - fitting % unit, min(_PAGE_BYTES, block_bytes))
        least = min(capacity_bytes // _FEW_SLOTS, _SMALL_BLOCK_BYTES)
        least = max(least, -(-capacity_bytes // MAX_DEFAULT_SLOTS), _PAGE_BYTES)
        least = min(least - least % _PAGE_BYTES, nominal, NOMINAL_BLOCK_BYTES)
        whole = capacity_bytes - capacity_bytes % unit
        return cls(whole // least, whole, block_bytes, unit, least, nominal, stated_bytes)

    @property
    def units(self) -> int:
        """The capacity in units."""
        return self.capacity_bytes // self.unit_bytes

    @property
    def nominal_blocks(self) -> int:
        """The capacity in nominal blocks."""
        return min(self.capacity_bytes // self.nominal_bytes, self.slots)

    def room_of(self, length: int) -> int:
        """Return the room that a block of this length takes."""
        return max(length + -length % self.unit_bytes, self.least_bytes)

    def rooms_of(self, lengths: ArrayLike) -> NDArray[np.int64]:
        """Return ``room_of`` each length."""
        wide = np.asarray(lengths, np.int64)
        rooms: NDArray[np.int64] = np.maximum(wide + -wide % self.unit_bytes, self.least_bytes)
        return rooms


def longest_block_bytes(capacity_bytes: int) -> int:
    """Return a tier's limit for blocks where none is set: an eighth of it, within the bounds."""
    eighth = min(capacity_bytes // _BLOCK_PART, MAX_DEFAULT_BLOCK_BYTES)
    limit = max(eighth, min(NOMINAL_BLOCK_BYTES, capacity_bytes))
    return limit - limit % _PAGE_BYTES if limit >= _PAGE_BYTES else limit
