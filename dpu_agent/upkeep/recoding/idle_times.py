"""The time since which each block is unused. It lies beside the slots, in eight bytes for each."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dpu_agent.cache.cursor import Piece, copies_of
from dpu_agent.cache.store import BlockStore
from kvlane.capsule import KeyArray

DUE, DONE = -math.inf, math.inf
"""The times of a block that is cold however it is used, and of one that needs no recoding."""
_ROW = np.dtype([("generation", "u4"), ("since_s", "f4")])
"""A row counts only for the generation of its slot that it names."""


class IdleTimes:
    """Threads may call at once, for different blocks."""

    def __init__(self, stores: Sequence[BlockStore]) -> None:
        self._stores = stores
        self._rows = [np.zeros(store.capacity_blocks, _ROW) for store in stores]

    def of(self, piece: Piece, now_s: float) -> NDArray[np.float32]:
        """Return the blocks' times. A new copy takes that of another one, or else ``now_s``."""
        since_s = self._known(piece)
        if (is_new := np.isnan(since_s)).any():
            new, found_s = piece.only(is_new), since_s[is_new]
            for copies, rows in copies_of(self._stores, new.keys):
                found_s[rows] = np.fmax(found_s[rows], self._known(copies))
            since_s[is_new] = np.where(np.isnan(found_s), now_s, found_s)
            self._write(new, since_s[is_new])
        return since_s

    def note_uses(self, keys: KeyArray, used_s: NDArray[np.float64]) -> None:
        """Give blocks the times of their last uses, unless they are ``DUE``."""
        for copies, rows in copies_of(self._stores, keys):
            self._write(copies, np.where(self._known(copies) == DUE, DUE, used_s[rows]))

    def mark(self, keys: KeyArray, mark: float) -> None:
        """Make blocks ``DUE`` or ``DONE``. One that is done stays so until its next use."""
        for copies, _ in copies_of(self._stores, keys):
            self._write(copies, np.where(self._known(copies) == DONE, DONE, mark))

    def _known(self, piece: Piece) -> NDArray[np.float32]:
        rows = self._rows[piece.tier][piece.slots]
        return np.where(rows["generation"] == piece.generations, rows["since_s"], np.float32("nan"))

    def _write(self, piece: Piece, since_s: ArrayLike) -> None:
        rows = np.empty(len(piece.slots), _ROW)
        rows["generation"], rows["since_s"] = piece.generations, since_s
        self._rows[piece.tier][piece.slots] = rows
