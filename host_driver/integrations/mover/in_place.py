"""A job whose blocks lie in host memory, where the agent reads and writes them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.mover.jobs import MOST_BATCH_KEYS, Batch, Job
from host_driver.integrations.nonfinite import FloatTest
from host_driver.operations.buffers import Blocks
from kvlane.capsule import KeyArray, KeyStatus

BATCH_BYTES = 16 << 20
"""The limit of a batch, unless one block is longer. Two fill half of the driver's staging."""
_LEAST_SHARE_BYTES = 4 << 20
"""Copying this many bytes costs about as much as one more call."""


class InPlaceJob(Job):
    """Moves each block that it can. A load counts only if it fills its buffer exactly."""

    def __init__(
        self,
        keys: KeyArray,
        blocks: Blocks,
        report: Callable[[InPlaceJob], object],
        *,
        is_load: bool,
        links: int = 1,
        test: FloatTest | None = None,
    ) -> None:
        """A short job is still divided among so many ``links``.

        With a ``test``, a save ends before the first NaN or infinity.
        """
        if len(keys) != len(blocks):
            raise ValueError(f"{len(keys)} keys have {len(blocks)} blocks; pass one for each")
        self._keys = keys
        self._blocks = blocks
        self._report = report
        self._lengths = _lengths_of(blocks)
        self.statuses = np.full(len(keys), KeyStatus.ABORTED, np.uint8)
        """Each block's ``KeyStatus``; ABORTED without an answer."""
        self._test = test
        self.is_load = is_load
        self.nbytes = int(self._lengths.sum())
        share_bytes = max(-(-self.nbytes // links), _LEAST_SHARE_BYTES)
        self._spans = list(_spans_of(self._lengths, min(share_bytes, BATCH_BYTES)))
        self.batches = len(self._spans)

    @property
    def ok(self) -> NDArray[np.bool_]:
        """True for the blocks that were loaded, or that the agent now has."""
        return self.statuses <= KeyStatus.EXISTS.value

    @property
    def nonfinite_blocks(self) -> int:
        """The number of blocks that the test has kept from being stored."""
        return self._test.dropped_blocks if self._test else 0

    def open(self, batch: int, slot: int) -> Batch | None:  # noqa: ARG002
        """Return some of the blocks."""
        span = self._spans[batch]
        if self._test:
            stop = self._test.count_storable(self._blocks, span.stop)
            span = self._spans[batch] = slice(span.start, stop)
        return Batch(self._keys[span], self._blocks[span]) if span.start < span.stop else None

    def settle(self, batch: int, slot: int, result: Any) -> bool:  # noqa: ARG002
        """Note the blocks' statuses."""
        span = self._spans[batch]
        statuses = self.statuses[span]
        statuses[:] = result.statuses
        if self.is_load:
            statuses[result.ok & (result.lengths != self._lengths[span])] = KeyStatus.BAD_LENGTH
        return True

    def end(self) -> None:
        """Release the blocks, and report."""
        self._blocks = ()
        self._report(self)


def _lengths_of(blocks: Blocks) -> NDArray[np.int64]:
    if isinstance(blocks, np.ndarray):
        return np.full(len(blocks), blocks[0].nbytes if len(blocks) else 0, np.int64)
    return np.fromiter(map(len, blocks), np.int64, len(blocks))


def _spans_of(lengths: NDArray[np.int64], most_bytes: int) -> Iterator[slice]:
    """Yield the blocks of each batch, which has at least one."""
    ends = np.cumsum(lengths)
    start = 0
    while start < len(lengths):
        fits = int(ends.searchsorted(ends[start] - lengths[start] + most_bytes, side="right"))
        stop = min(max(fits, start + 1), start + MOST_BATCH_KEYS)
        yield slice(start, stop)
        start = stop
