"""The sealed segments of one directory by their fill, so that no step has to scan them all."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

_LEVELS = 256


class FillLevels:
    """Knows each segment by its incarnation."""

    def __init__(self, segment_bytes: int) -> None:
        self._segment_bytes = segment_bytes
        self._levels: list[dict[int, None]] = [{} for _ in range(_LEVELS + 1)]
        """The first level has the empty segments. Dictionaries keep the order of arrival."""
        self._taken: dict[int, int] = {}
        self.taken_bytes = 0

    def __len__(self) -> int:
        return len(self._taken)

    def __contains__(self, incarnation: int) -> bool:
        return incarnation in self._taken

    def put(self, incarnation: int, taken_bytes: int) -> None:
        """Add a segment, or change its bytes."""
        former_bytes = self._taken.get(incarnation)
        if former_bytes is not None and self._level_of(former_bytes) is not self._level_of(
            taken_bytes
        ):
            del self._level_of(former_bytes)[incarnation]
        self._level_of(taken_bytes)[incarnation] = None
        self._taken[incarnation] = taken_bytes
        self.taken_bytes += taken_bytes - (former_bytes or 0)

    def discard(self, incarnation: int) -> None:
        """Remove a segment, if it is here."""
        if (taken_bytes := self._taken.pop(incarnation, None)) is not None:
            del self._level_of(taken_bytes)[incarnation]
            self.taken_bytes -= taken_bytes

    def up_to(self, share: float) -> Iterator[int]:
        """Yield the segments that take at most about this share, roughly the emptiest first."""
        for level in self._levels[: self._number_of(int(share * self._segment_bytes)) + 1]:
            yield from level

    def arrays(self) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return all incarnations in the order of their arrival, and the bytes of each."""
        return np.fromiter(self._taken, np.int64), np.fromiter(self._taken.values(), np.int64)

    def _number_of(self, taken_bytes: int) -> int:
        return min(-(-taken_bytes * _LEVELS // self._segment_bytes), _LEVELS)

    def _level_of(self, taken_bytes: int) -> dict[int, None]:
        return self._levels[self._number_of(taken_bytes)]
