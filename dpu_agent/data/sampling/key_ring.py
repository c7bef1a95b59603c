"""A ring of ``rings`` with its memory, as the reader sees it."""

from __future__ import annotations

import numpy as np

from dpu_agent.cache.index import key_words
from dpu_agent.data.counting import Words
from dpu_agent.data.sampling import _ring_kernels as kernels
from dpu_agent.data.sampling.rings import RANKS, RING, Ring
from kvlane.capsule import KeyArray
from kvlane.kernels.native.records import Address


def fingerprints_of(keys: KeyArray) -> Words:
    """Return the fingerprints under which lanes pass these keys on."""
    found: Words = kernels.fingerprints_of(key_words(keys))
    return found


class KeyRing:
    """One lane writes it, and one other thread reads."""

    def __init__(self, nbytes: int) -> None:
        """``nbytes`` is a power of two."""
        self._words = np.zeros(nbytes // 8, np.int64)
        self._record = np.zeros(1, RING)
        self._record["words"] = self._words.ctypes.data
        self._record["mask"] = len(self._words) - 1
        self._record["threshold"] = RANKS
        self.address: Address[Ring] = Address(self._record.ctypes.data)

    @property
    def fill(self) -> float:
        """The part of the ring that is unread."""
        record = self._record[0]
        return int(record["tail"] - record["head"]) / len(self._words)

    def count(self, name: str) -> int:
        """Return a counter of the record."""
        return int(self._record[name][0])

    def take(self) -> Words:
        """Remove and return the unread words."""
        words: Words = kernels.take_words(self.address)
        return words

    def sample_below(self, threshold: int) -> None:
        """Have the lane pass on only the keys below this rank."""
        self._record["threshold"] = threshold
