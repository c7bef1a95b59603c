"""The write budget of the nvme tier, which skips the demotion of cache to spare the SSDs."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.key_set import Fingerprints
from dpu_agent.cache.store import BlockStore
from dpu_agent.tiers.lower_tier import Mask, key_rows
from dpu_agent.tiers.ssd import _budget_kernels as kernels
from kvlane.capsule import KeyArray


class WriteBudget:
    """Belongs to the tier thread."""

    def __init__(
        self, bytes_per_day: float, files: BlockStore, written_bytes: Callable[[], int], now: int
    ) -> None:
        """``written_bytes()`` counts all that the devices have taken, for any reason."""
        self._written_bytes = written_bytes
        keys = max(files.capacity_blocks, kernels.LEAST_KEYS)
        self._state = kernels.BudgetState(bytes_per_day / kernels.DAY_S, keys, now)
        self._fingerprints = Fingerprints()
        self._charged_bytes = written_bytes()
        self.tell_skipped: Callable[[KeyArray], None] = lambda _keys: None
        # Load the kernels now, so that no demotion waits for that.
        self.notice(none := key_rows([]))
        self.skips(none, now)

    def watch_skips(self, watcher: Callable[[KeyArray], None]) -> None:
        """Have the tier thread tell a function of the blocks that were skipped."""
        self.tell_skipped = watcher

    def notice(self, chain: KeyArray) -> None:
        """Learn from a MATCH's chain."""
        kernels.note_chain(self._state.address, self._words_of(chain))

    def skips(self, keys: KeyArray, now: int) -> Mask:
        """Return which of the blocks that leave memory are not to be written."""
        ranks = kernels.ranks_of(self._state.address, self._words_of(keys))
        is_skipped: Mask = ranks >= self._written_share(now)
        return is_skipped

    def has_surplus(self, now: int) -> bool:
        """Return whether the credit suffices for all blocks."""
        return self._written_share(now) > 1

    def _written_share(self, now: int) -> float:
        charged_bytes, self._charged_bytes = self._charged_bytes, self._written_bytes()
        kernels.charge(self._state.address, self._charged_bytes - charged_bytes)
        return kernels.written_share(self._state.address, now)

    def _words_of(self, keys: KeyArray) -> NDArray[np.int64]:
        words: NDArray[np.int64] = (self._fingerprints(keys) >> np.uint64(2)).astype(np.int64)
        return words
