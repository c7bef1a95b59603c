"""The marks by which a host says how a lookup counts in the hit rate.

A mark is the ``part_offset`` of a MATCH or a check. Older agents ignore it.
"""

from __future__ import annotations

from enum import IntEnum


class Mark(IntEnum):
    """The value 1 is ``kvlane.capsule.CHAIN_HINT``."""

    NONE = 0
    """The host lacks the keys of this MATCH."""
    TENTATIVE = 2
    """MATCH: it does not count, because a ``LACK`` follows if the request runs."""
    REFRESH = 3
    """MATCH: it does not count, because the host has these blocks."""
    LACK = 4
    """Check: the host lacks these blocks. They count as the keys of a MATCH."""
    SHARED_LACK = 5
    """Check: like ``LACK``, but another rank gives the same keys to the curve and recordings."""
    REST = 6
    """Check: these keys follow a MATCH that has missed, and count as its misses."""
