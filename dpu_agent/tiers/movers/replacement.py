"""The replacement of blocks by other bytes under the same keys, in all tiers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers.lower_tier import present
from dpu_agent.tiers.movers.mover import TierMover
from dpu_agent.tiers.movers.stacked_mover import Mover
from dpu_agent.tiers.ssd.cold_tier import ColdTier
from kvlane.capsule import KeyArray
from kvlane.keys import key_names


class Replacement:
    """Runs in the tier thread. Between ``begin`` and ``end``, STOREs bring the successors.

    At the end a persistent block is either replaced in the files, or as it was.
    """

    def __init__(
        self, keys: KeyArray, memories: Sequence[BlockStore], mover: Mover, lowest: TierMover
    ) -> None:
        """``mover`` serves all tiers, and ``lowest`` the last one."""
        self._keys, self._memories, self._mover, self._lowest = keys, memories, mover, lowest
        self._files = lowest.lower if isinstance(lowest.lower, ColdTier) else None
        self._in_files = keys[:0]

    def begin(self, tell: Callable[[], None]) -> None:
        """Remove the blocks from memory, and let no read bring them back. The files keep them."""

        def clear() -> None:
            if self._files is not None:
                self._in_files = self._keys[self._files.has(self._keys)]
                self._files.outdate(self._keys, are_outdated=True)
                self._files.unchanged.update(key_names(self._keys))
            self._remove_from_memory(self._keys)
            tell()

        self._lowest.refuse_reads(self._keys, clear)

    def end(self, tell: Callable[[], None]) -> None:
        """Write the successors of the blocks that the files had."""

        def write() -> None:
            if self._files is not None:
                self._files.unchanged.difference_update(key_names(self._keys))
            self._mover.keep(self._in_files, partial(self._settle, tell), persistent=False)

        self._lowest.refuse_reads(self._keys, write)  # ``begin`` may still be waiting

    def _settle(self, tell: Callable[[], None]) -> None:
        if (files := self._files) is not None:
            left = self._in_files[~files.has(self._in_files)]
            self._remove_from_memory(left[files.may_be_promised(left)])
            has_successor = np.any([present(each, left) for each in self._memories], axis=0)
            files.outdate(left[~has_successor], are_outdated=False)
        self._lowest.allow_reads(self._keys)
        tell()

    def _remove_from_memory(self, keys: KeyArray) -> None:
        for store in self._memories:
            store.delete(keys)
