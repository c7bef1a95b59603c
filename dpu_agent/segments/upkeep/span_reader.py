"""Reads the records of one compaction step in a few long spans, with short gaps between them."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.direct_file import SegmentFile, aligned_buffer, failure_of
from dpu_agent.segments.layout import PAGE_BYTES, page_bytes_of
from dpu_agent.segments.upkeep._check_kernels import checksums_of

STEP_BYTES = 16 << 20
"""The most that one step reads, unless a single record is longer."""
_GAP_BYTES = 512 << 10
"""A gap up to this length costs less to read than a further call."""


class SpanReader:
    """Has one buffer, which each ``read`` overwrites."""

    def __init__(self) -> None:
        self._buffer = aligned_buffer(0)

    def read(self, file: SegmentFile, entries: Any) -> tuple[NDArray[np.int64], NDArray[np.bool_]]:
        """Read the first records, as many as fit. Return their addresses, and which are sound."""
        lengths = entries["length"].astype(np.int64)
        starts = entries["page"].astype(np.int64) * PAGE_BYTES
        ends = starts + page_bytes_of(lengths)
        skipped = starts.copy()
        skipped[1:] -= ends[:-1]
        skipped[1:] *= skipped[1:] > _GAP_BYTES
        shifts = skipped.cumsum()
        places = starts - shifts
        place_ends = ends - shifts
        count = max(1, int(place_ends.searchsorted(STEP_BYTES, "right")))
        if len(self._buffer) != (nbytes := max(STEP_BYTES, place_ends.item(count - 1))):
            self._buffer = aligned_buffer(nbytes)
        is_sound = np.ones(count, np.bool_)
        firsts = skipped[:count].nonzero()[0].tolist()
        for first, end in zip(firsts, [*firsts[1:], count], strict=True):
            span = self._buffer[places.item(first) : place_ends.item(end - 1)]
            if failure_of(file.read, [span], starts.item(first)):
                is_sound[first:end] = False
        addresses = places[:count] + np.frombuffer(self._buffer, np.uint8).ctypes.data
        is_sound &= checksums_of(addresses, lengths[:count]) == entries["checksum"][:count]
        return addresses, is_sound
