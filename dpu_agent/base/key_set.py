"""Sets of keys for work on whole tiers, which take eight bytes for a key."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from kvlane.capsule import KeyArray

Words = NDArray[np.uint64]
_HALF = np.uint64(32)


class SortedRuns:
    """Numbers in a few sorted runs, which one array holds and merges in place."""

    def __init__(self) -> None:
        self._words = np.zeros(0, np.uint64)
        self._starts: list[int] = []

    def __len__(self) -> int:
        return len(self._words)

    def add(self, words: Words) -> None:
        """Add numbers. Each run stays over twice as long as the next."""
        if not len(words):
            return
        start = len(self._words)
        self._words.resize(end := start + len(words), refcheck=False)  # no view outlasts a call
        self._words[start:] = words
        while self._starts and start - self._starts[-1] <= 2 * (end - start):
            start = self._starts.pop()
        self._words[start:].sort()
        self._starts.append(start)

    def between(self, lowest: Words, highest: Words) -> tuple[NDArray[np.intp], Words]:
        """Return the numbers in closed ranges, each beside the position of its range."""
        positions, found = [np.zeros(0, np.intp)], [np.zeros(0, np.uint64)]
        for run in self._runs():
            firsts = run.searchsorted(lowest)
            counts = run.searchsorted(highest, "right") - firsts
            positions.append(rows := np.repeat(np.arange(len(lowest)), counts))
            found.append(run[np.arange(len(rows)) + (firsts + counts - counts.cumsum())[rows]])
        return np.concatenate(positions), np.concatenate(found)

    def _runs(self) -> Iterator[Words]:
        for start, end in zip(self._starts, [*self._starts[1:], len(self)], strict=False):
            yield self._words[start:end]


class Fingerprints:
    """Maps keys to 64 bits under secrets of its own, because hosts choose the keys."""

    def __init__(self) -> None:
        self._factors = np.frombuffer(secrets.token_bytes(32), np.uint64) | np.uint64(1)

    def __call__(self, keys: KeyArray) -> Words:
        """Return each key's fingerprint."""
        mixed: Words = np.zeros(len(keys), np.uint64)
        columns = np.ascontiguousarray(keys).view(np.uint64).T
        for column, factor in zip(columns, self._factors, strict=True):
            mixed ^= column
            for _ in range(2):
                mixed = (mixed ^ mixed >> _HALF) * factor
        return mixed


class KeySet:
    """It never misses a key. Among 2^27 keys, it takes another for one of them once in 2^37.

    While a thread adds keys, no other may call.
    """

    def __init__(self) -> None:
        self._fingerprints_of, self._runs = Fingerprints(), SortedRuns()

    def __len__(self) -> int:
        return len(self._runs)

    def has(self, keys: KeyArray) -> NDArray[np.bool_]:
        """Return which keys were added."""
        return self._has(self._fingerprints_of(keys))

    def add(self, keys: KeyArray) -> NDArray[np.bool_]:
        """Add keys, and return which of them were absent before this call."""
        is_new = ~self._has(words := self._fingerprints_of(keys))
        self._runs.add(np.unique(words[is_new]))
        return is_new

    def _has(self, words: Words) -> NDArray[np.bool_]:
        found = np.zeros(len(words), np.bool_)
        found[self._runs.between(words, words)[0]] = True
        return found
