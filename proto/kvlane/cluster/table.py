"""A set of (fingerprint, number) pairs in one array, which grows as it is needed."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from kvlane.cluster import _table_kernels as kernels
from kvlane.cluster._table_kernels import NUMBER_MASK, SECRET_BITS, Words
from kvlane.cluster.limits import HOLDER_BITS
from kvlane.seams import Rng

_LEAST_WORDS = 16
_FULLEST = 0.75


class EntryTable:
    """Numbers are 1 to 65,535. An entry takes 11 to 16 bytes."""

    def __init__(self, rng: Rng) -> None:
        self.secret = rng.getrandbits(SECRET_BITS)
        self.words = np.zeros(_LEAST_WORDS, np.int64)
        """The entries, for kernels. A rebuild replaces the array."""
        self.on_rebuild: Callable[[], None] = lambda: None
        self._count = 0

    def __len__(self) -> int:
        return self._count

    @property
    def nbytes(self) -> int:
        """The table's memory."""
        return self.words.nbytes

    def apply(self, records: Words, number: int) -> NDArray[np.bool_]:
        """Add fingerprints, or remove those with the bit ``REMOVAL``; True for each change."""
        if self._count + len(records) > _FULLEST * len(self.words):
            self._rebuild(self.words[self.words != 0], len(records))
        changed = np.empty(len(records), np.bool_)
        self._count += int(kernels.apply_records(self.words, self.secret, records, number, changed))
        return changed

    def find(self, fingerprints: Words, costs: Words, most: int) -> Words:
        """Each fingerprint's cheapest numbers, filled up with 0; ``costs`` covers all numbers."""
        found = np.zeros((len(fingerprints), most), np.int64)
        kernels.find(self.words, self.secret, fingerprints, costs, found)
        return found

    def fingerprints(self, number: int) -> Words:
        """All fingerprints of one number."""
        found: Words = self.words[self.words & NUMBER_MASK == number] >> HOLDER_BITS
        return found

    def drop(self, numbers: Sequence[int]) -> None:
        """Remove all entries of some numbers."""
        stays = np.ones(NUMBER_MASK + 1, np.bool_)
        stays[[0, *numbers]] = False
        self._rebuild(self.words[stays[self.words & NUMBER_MASK]], 0)

    def _rebuild(self, entries: Words, room: int) -> None:
        self.words = np.zeros(max(2 * (len(entries) + room), _LEAST_WORDS), np.int64)
        self._count = len(entries)
        kernels.refill(self.words, self.secret, entries)
        self.on_rebuild()
