"""The write budget of the nvme tier, which skips the demotion of cache to spare the SSDs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.key_set import Fingerprints
from dpu_agent.cache._demotion_kernels import evict_unspared, spare_blocks
from dpu_agent.cache.index import key_words
from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers.lower_tier import Mask, key_rows
from dpu_agent.tiers.ssd import _budget_kernels as kernels
from kvlane.capsule import KeyArray
from kvlane.key_names import key_names


class WriteBudget:
    """Belongs to the tier thread, except for ``sparing``."""

    def __init__(
        self, bytes_per_day: float, files: BlockStore, written_bytes: Callable[[], int], now: int
    ) -> None:
        """``written_bytes()`` counts all that the devices have taken, for any reason."""
        self._files, self._written_bytes = files, written_bytes
        keys = max(files.capacity_blocks, kernels.LEAST_KEYS)
        self._state = kernels.BudgetState(bytes_per_day / kernels.DAY_S, keys, now)
        self._fingerprints = Fingerprints()
        self._charged_bytes = written_bytes()
        self._spared: Counter[bytes] = Counter()
        # Load the kernels now, so that no demotion waits for that.
        self.notice(none := key_rows([]))
        self.skips(none, now)
        spare_blocks(files.arrays, key_words(none))
        evict_unspared(files.arrays, np.zeros(0, np.int64))

    def notice(self, chain: KeyArray) -> None:
        """Learn from a MATCH's chain."""
        kernels.note_chain(self._state.address, self._words_of(chain))

    def skips(self, keys: KeyArray, now: int) -> Mask:
        """Return which of the blocks that leave memory are not to be written."""
        ranks = kernels.ranks_of(self._state.address, self._words_of(keys))
        is_skipped: Mask = ranks >= self._written_share(now)
        if is_skipped.any() and self._files.held is not None:  # and the blocks of drafts
            is_skipped &= ~self._files.held.protects(keys, np.zeros(len(keys), np.int64))
        if self._spared:
            is_skipped &= np.array([name not in self._spared for name in key_names(keys)], np.bool_)
        return is_skipped

    def has_surplus(self, now: int) -> bool:
        """Return whether the credit suffices for all blocks."""
        return self._written_share(now) > 1

    @contextmanager
    def sparing(self, keys: KeyArray) -> Iterator[None]:
        """Skip none of these blocks meanwhile. One other thread may call."""
        self._spared.update(names := key_names(keys))
        try:
            yield
        finally:
            for name in names:
                self._spared[name] -= 1
                if not self._spared[name]:
                    del self._spared[name]

    def _written_share(self, now: int) -> float:
        charged_bytes, self._charged_bytes = self._charged_bytes, self._written_bytes()
        kernels.charge(self._state.address, self._charged_bytes - charged_bytes)
        return kernels.written_share(self._state.address, now)

    def _words_of(self, keys: KeyArray) -> NDArray[np.int64]:
        words: NDArray[np.int64] = (self._fingerprints(keys) >> np.uint64(2)).astype(np.int64)
        return words
