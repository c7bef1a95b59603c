"""A mover's counters."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class TierFigures:
    """Counts since the agent started; ``counters.py`` has their meanings."""

    promoted: int = 0
    promoted_bytes: int = 0
    demoted: int = 0
    demoted_bytes: int = 0
    prefetched: int = 0
    prefetched_bytes: int = 0
    prefetch_skipped: int = 0
    dropped: int = 0
    skipped: int = 0
    no_room: int = 0
    damaged: int = 0
    unread: int = 0
