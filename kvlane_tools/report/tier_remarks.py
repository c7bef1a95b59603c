"""Warnings for reports about tiers that are too small or that dropped blocks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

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
        f"{tier} holds {blocks:,} blocks, fewer than a long prompt has: one prompt in ten has "
        f"{long_prompt:,} or more."
        for tier, blocks in capacity_blocks.items()
        if blocks < long_prompt
    ]


def lost_blocks(counters: Mapping[str, int]) -> list[str]:
    """Return a warning for each nonzero counter of dropped blocks."""
    return [
        f"{lost:,} blocks were lost on their way to {name.removesuffix(_DROPPED)} ({name}): their "
        f"slots were needed before the copy ended, or the tier was full. Enlarge this tier or "
        f"the one above it, or lower the concurrency."
        for name, lost in counters.items()
        if name.endswith(_DROPPED) and lost
    ]
