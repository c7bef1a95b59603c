"""Warnings for reports about tiers that are too small or that dropped blocks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.report.words import counted, tier_text

_LONG_PROMPT_SHARE = 0.9
_DROPPED = "_dropped"


def small_tiers(
    capacity_blocks: Mapping[str, int], prompt_blocks: NDArray[np.int64] | Sequence[int]
) -> list[str]:
    """Return a warning for each tier that is smaller than the 90th percentile of prompts."""
    if not len(prompt_blocks):
        return []
    long_prompt = int(np.quantile(np.asarray(prompt_blocks), _LONG_PROMPT_SHARE))
    return [
        f"The {tier_text(tier)} tier holds {counted(blocks, 'block')}, fewer than a long prompt "
        f"has: one prompt in ten has {long_prompt:,} or more."
        for tier, blocks in capacity_blocks.items()
        if blocks < long_prompt
    ]


def lost_blocks(counters: Mapping[str, int]) -> list[str]:
    """Return a warning for each nonzero counter of dropped blocks."""
    return [
        f"The agent lost {counted(lost, 'block')}, counting all hosts, on the way to the "
        f"{tier_text(name.removesuffix(_DROPPED))} tier ({name}): the slot was needed before the "
        f"copy ended, or the tier was full. Enlarge this tier or the one above it, or lower the "
        f"concurrency."
        for name, lost in counters.items()
        if name.endswith(_DROPPED) and lost
    ]
