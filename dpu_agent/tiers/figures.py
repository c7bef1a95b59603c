"""A mover's counters."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class TierFigures:
    """Counts of blocks and bytes since the agent started."""

    promoted: int = 0
    promoted_bytes: int = 0
    demoted: int = 0
    demoted_bytes: int = 0
    prefetched: int = 0
    """Promoted blocks that no host had requested yet."""
    prefetched_bytes: int = 0
    prefetch_skipped: int = 0
    """Prefetches that were abandoned because they waited too long or the queue was full."""
    dropped: int = 0
    """Blocks evicted without a copy, because the lower tier was full, stalled or failing."""
    skipped: int = 0
    """Blocks evicted without a copy, because of the write budget."""
    no_room: int = 0
    """Blocks of RETRIEVEs that have waited in vain for a slot of the upper tier."""
    damaged: int = 0
    """Blocks that failed verification when read, and were removed."""
    unread: int = 0
    """Reads that failed with an I/O error; the blocks are kept for another try."""
