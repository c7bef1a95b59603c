"""The usable capacity of an SSD tier, by the agent's own rules.

The tier has one directory and default segments, and all blocks have ``store.block_bytes``.
"""

from __future__ import annotations

from typing import NamedTuple

from dpu_agent.segments.config import MIN_SEGMENTS, fitting_segment_bytes, reserved_of
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, padded
from dpu_agent.tiers.ssd.space_rules import (
    COSTLY_SHARE,
    LEAST_PROTECTED_SHARE,
    ahead_bytes_of,
    protected_bytes_of,
)

_BATCH_BLOCKS = 8
"""The assumed blocks of one write, which share a page of headers."""


class LogShape(NamedTuple):
    """The sizes of a segment log."""

    segments: int
    """Without the reserved ones."""
    segment_blocks: int
    ahead_blocks: int
    """The free room below which a segment is reclaimed."""
    protected_blocks: int
    least_protected_blocks: int
    """The limit after a segment from which more than ``costly_blocks`` were copied."""
    costly_blocks: int

    @property
    def usable_blocks(self) -> int:
        """The mean number of readable blocks in a full log. Two segments are half empty."""
        return (self.segments - 1) * self.segment_blocks - self.ahead_blocks


def log_shape(capacity_bytes: int, block_bytes: int) -> LogShape | None:
    """Return the shape of a tier, or None if it is too small for an agent."""
    segment_bytes = fitting_segment_bytes(capacity_bytes, block_bytes, block_bytes, 0)
    segments = capacity_bytes // segment_bytes
    if segments < MIN_SEGMENTS:
        return None
    segments -= reserved_of(segments)
    record_bytes = padded(block_bytes)
    with_header_bytes = record_bytes + PAGE_BYTES // _BATCH_BLOCKS
    segment_blocks = (segment_bytes - FIRST_BATCH) // with_header_bytes
    unused_bytes = (segment_bytes - FIRST_BATCH) % with_header_bytes
    # The agent counts a segment's unused end as taken, but not its headers.
    taken_bytes = record_bytes + unused_bytes // segment_blocks
    ahead_bytes = ahead_bytes_of(segments, segment_bytes, _BATCH_BLOCKS * block_bytes)
    least_bytes = protected_bytes_of(segments, segment_bytes, ahead_bytes, LEAST_PROTECTED_SHARE)
    return LogShape(
        segments,
        segment_blocks,
        ahead_blocks=max(1, ahead_bytes * segment_blocks // segment_bytes),
        protected_blocks=protected_bytes_of(segments, segment_bytes, ahead_bytes) // taken_bytes,
        least_protected_blocks=least_bytes // taken_bytes,
        costly_blocks=int(COSTLY_SHARE * segment_bytes / taken_bytes),
    )
