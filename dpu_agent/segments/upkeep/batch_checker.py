"""Checks a batch in one pass and one reused buffer, which is all that a scrub needs for most."""

from __future__ import annotations

import numpy as np

from dpu_agent.segments.direct_file import SegmentFile, failure_of
from dpu_agent.segments.layout import Batch
from dpu_agent.segments.parity.striped_file import StripedFile
from dpu_agent.segments.upkeep._check_kernels import checksums_of
from kvlane.base.system.anonymous_pages import anonymous_memory

_STEP_BYTES = 4 << 20
"""The length of a read, unless a single record is longer."""


class BatchChecker:
    """Changes no file. One thread may call."""

    def __init__(self, stripe_bytes: int) -> None:
        self._stripe_bytes, self._buffer = stripe_bytes, anonymous_memory(0)

    def is_sound(self, file: SegmentFile, batch: Batch) -> bool:
        """Return whether all pages are readable, and have the right checksums and parity."""
        stripe_bytes, count = self._stripe_bytes, len(batch.entries)
        lengths, checksums = batch.entries["length"].astype(np.int64), batch.entries["checksum"]
        starts = batch.payload_offsets - batch.offset
        ends = starts + lengths + -(starts + lengths) % stripe_bytes
        if not count or ends[-1] != batch.nbytes:
            return False  # it spans a failed write
        first = start = 0
        while first < count:
            last = max(first + 1, int(ends.searchsorted(start + _STEP_BYTES, "right")))
            if not self._has_read(file, batch.offset + start, ends.item(last - 1) - start):
                return False
            some = slice(first, last)
            found = checksums_of(starts[some] - start + self._buffer.ctypes.data, lengths[some])
            if (found != checksums[some])[lengths[some] > 0].any():
                return False
            end = starts.item(last - 1) + lengths.item(last - 1)
            first, start = last, end - end % stripe_bytes
        return True

    def _has_read(self, file: SegmentFile, offset: int, nbytes: int) -> bool:
        if len(self._buffer) < nbytes:
            self._buffer = anonymous_memory(max(nbytes, _STEP_BYTES))
        pages = self._buffer[:nbytes].data
        if isinstance(file, StripedFile):
            return file.read_with_parity(pages, offset)
        return failure_of(file.read, [pages], offset) is None
