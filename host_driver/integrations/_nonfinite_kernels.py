"""Finds NaN and infinity in host memory, eight bytes at a time, in a value of any width."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import bytes_at, words_at
from kvlane.kernels.native.records import Address

Words = NDArray[np.int64]

MASK, PATTERN, LOW_BITS, START, RUN_BYTES, RUNS, RUN_STRIDE, PAGES, PAGE_STRIDE = range(9)
"""The columns of a table of spans. The first three repeat their bits for each value of a word."""
_WORD_BYTES = 8
_ALL_BITS = np.uint64((1 << 64) - 1)


@kernel
def count_finite(addresses: Words, spans: Words) -> int:
    """Count the blocks before the first one with a value that is not finite."""
    for block in range(len(addresses)):
        for number in range(len(spans)):
            span = spans[number]
            for page in range(span[PAGES]):
                first = addresses[block] + span[START] + page * span[PAGE_STRIDE]
                for run in range(span[RUNS]):
                    if not _is_finite(first + run * span[RUN_STRIDE], span):
                        return block
    return len(addresses)


@kernel
def _is_finite(address: Address[Any], span: Words) -> bool:
    mask, pattern, low = np.uint64(span[MASK]), np.uint64(span[PATTERN]), np.uint64(span[LOW_BITS])
    words = words_at(address, span[RUN_BYTES] // _WORD_BYTES)
    rest = bytes_at(address + len(words) * _WORD_BYTES, span[RUN_BYTES] % _WORD_BYTES)
    last = np.uint64(0)
    for at in range(len(rest)):
        last |= np.uint64(rest[at]) << np.uint64(8 * at)
    signs = _signs_of_nonzero((last ^ pattern) & mask, low)
    for at in range(len(words)):
        signs &= _signs_of_nonzero((np.uint64(words[at]) ^ pattern) & mask, low)
    return bool((signs | low) == _ALL_BITS)


@kernel
def _signs_of_nonzero(word: np.uint64, low: np.uint64) -> np.uint64:
    """Set the highest bit of each value that is not zero. ``low`` has all their other bits."""
    signs: np.uint64 = ((word & low) + low) | word
    return signs
