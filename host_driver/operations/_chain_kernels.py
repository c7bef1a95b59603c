"""Kernels that follow many chains at once. ``going`` lists the chains that may match further."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import kernel
from kvlane.limits import MAX_KEYS_PER_CAPSULE

Words = NDArray[np.int64]


@kernel
def list_chains(ends: Words, going: Words) -> int:
    """List the chains that have keys in ``going``, and return their number."""
    count = 0
    start = 0
    for chain in range(len(ends)):
        if ends[chain] > start:
            going[count] = chain
            count += 1
        start = ends[chain]
    return count


@kernel
def write_spans(ends: Words, matched: Words, going: Words, spans: Words) -> None:
    """Write the key range of each listed chain's next capsule into ``spans``."""
    for i in range(len(spans)):
        chain = going[i]
        start = matched[chain]
        if chain > 0:
            start += ends[chain - 1]
        spans[i, 0] = start
        spans[i, 1] = min(start + MAX_KEYS_PER_CAPSULE, ends[chain])


@kernel
def follow_chains(ends: Words, matched: Words, going: Words, spans: Words, results: Words) -> int:
    """Add each span's result (negative: unanswered), and return how many chains stay listed."""
    count = 0
    for i in range(len(spans)):
        chain = going[i]
        came = max(results[i], 0)
        matched[chain] += came
        if came == spans[i, 1] - spans[i, 0] and spans[i, 1] < ends[chain]:
            going[count] = chain
            count += 1
    return count
