"""The tier rules, which the agent's movers and ``kvlane replay --virtual`` both run.

The movers call these functions as plain Python, and ``kvlane_tools.planning`` compiles the same
functions. So a rule must be valid numba code and must not call another rule.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

EVICT, DEMOTE, STAY, DROP = range(4)
_MOST_READING = 16


def victims_needed(wanted: int, free: int, leaving: int) -> int:
    """Return how much more room must leave to have ``wanted`` free, in bytes or in blocks."""
    return max(0, wanted - free - leaving)


def victim_fate(has_copy: bool, fits_below: bool, may_stay: bool) -> int:
    """Decide what happens to a policy's victim. It ``may_stay`` while a command can wait for it.

    DEMOTE requires ``fits_below``. A failed write drops blocks without this rule.
    """
    if has_copy:
        return EVICT
    if fits_below:
        return DEMOTE
    return STAY if may_stay else DROP


def should_promote(in_upper: bool, in_lower: bool) -> bool:
    """Decide whether to promote a requested or guessed block."""
    return in_lower and not in_upper


def prefetch_positions(
    in_upper: NDArray[np.bool_], in_lower: NDArray[np.bool_]
) -> NDArray[np.intp]:
    """Choose the blocks of a chain to prefetch. Blocks after a gap are useless to an engine."""
    gaps = np.flatnonzero(~(in_upper | in_lower))
    end = gaps[0] if len(gaps) else len(in_upper)
    return np.flatnonzero(~in_upper[:end])


def most_open(capacity_blocks: int) -> int:
    """Return the limit on prefetched blocks that no host has requested yet."""
    return max(1, capacity_blocks // 8)


def may_prefetch(unused: int, limit: int, reading: int, spare_room: int, host_waits: bool) -> bool:
    """Decide whether to start a prefetch, with ``unused`` finished and ``reading`` pending ones."""
    is_idle = spare_room > 0 and not host_waits
    return is_idle and reading < _MOST_READING and unused + reading < limit
