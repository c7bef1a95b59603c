"""The KV cache of an engine in plain memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

BLOCKS = 512


class MemoryCache:
    """Blocks that all differ, moved as ``PagedCache`` moves them."""

    def __init__(self, block_bytes: int, num_layers: int = 1) -> None:
        self.block_bytes, self.layer_bytes = block_bytes, block_bytes // num_layers
        self.layer_starts = list(range(0, block_bytes + 1, self.layer_bytes))
        rng = np.random.default_rng(5)
        self.blocks = rng.integers(1, 256, (BLOCKS, block_bytes), np.uint8)
        self.nonfinite_ids: set[int] = set()
        self.before_gather: Callable[[], None] = lambda: None

    def gather(self, block_ids: Sequence[int], rows: NDArray[np.uint8], nonfinite) -> None:
        """Copy blocks out, one a row."""
        self.before_gather()
        nonfinite[:] = [each in self.nonfinite_ids for each in block_ids]
        rows[:] = self.blocks[list(block_ids)]

    def scatter(
        self, rows: NDArray[np.uint8], block_ids: Sequence[int], first_layer: int = 0
    ) -> None:
        """Copy rows into blocks, from a layer on."""
        start = first_layer * self.layer_bytes
        self.blocks[list(block_ids), start : start + rows.shape[1]] = rows
