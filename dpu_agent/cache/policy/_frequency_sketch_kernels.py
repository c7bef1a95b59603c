"""A count-min sketch with 4-bit counters, which estimates how often a key was seen lately.

Four rows of counters (Cormode and Muthukrishnan 2005), two in a byte. A key has one counter in each
row; an addition raises only the least of the four (minimal increment, Cohen and Matias 2003), and
the least is the estimate, never too low. After ``sample`` additions all counters are halved, so
that what was frequent long ago is forgotten (Einziger, Friedman and Manes 2017).
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache.records import KernelState, record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import bytes_at, record_accessor

_SKETCH = record_type(i8="counters row_width sample additions")
_sketch_at = record_accessor(_SKETCH)
ROWS = 4
MAX_COUNT = 15
_COUNTERS_PER_BLOCK = 4
"""Minimum for each row. With a sample of ten times the blocks, few keys share all four counters."""
_SAMPLE_PER_BLOCK = 10
_MIN_WIDTH = 256
_STEP_SHIFT = 31
_HALF_MASK = 0x77
"""Masks a byte after a right shift by one, so that both of its counters are halved."""


class FrequencySketch(KernelState):
    """The memory of a sketch for a cache of ``capacity_blocks``."""

    def __init__(self, capacity_blocks: int) -> None:
        wanted = max(_COUNTERS_PER_BLOCK * capacity_blocks, _MIN_WIDTH)
        width = 1 << (wanted - 1).bit_length()
        counters = np.zeros(ROWS * width // 2, np.uint8)
        sample = _SAMPLE_PER_BLOCK * capacity_blocks
        super().__init__(_SKETCH, counters=counters, row_width=width, sample=sample)


@kernel
def set_sample(sketch: int, blocks: int) -> None:
    """Let the counts age at the pace of a cache of so many blocks."""
    _sketch_at(sketch, 0).sample = _SAMPLE_PER_BLOCK * blocks


@kernel
def _place_of(key: int, row: int, width: int) -> int:
    """Return the position of a key's counter in a row, by double hashing."""
    step = (key >> _STEP_SHIFT) | 1
    return row * width + ((key + row * step) & (width - 1))


@kernel
def estimate(sketch: int, key: int) -> int:
    """Return a key's recent count, capped at ``MAX_COUNT``. Collisions can only raise it."""
    state = _sketch_at(sketch, 0)
    width = as_int(state.row_width)
    counters = bytes_at(state.counters, ROWS * width >> 1)
    least = MAX_COUNT
    for row in range(ROWS):
        place = _place_of(key, row, width)
        count = (as_int(counters[place >> 1]) >> 4 * (place & 1)) & MAX_COUNT
        least = min(least, int(count))
    return least


@kernel
def _halve(sketch: int) -> None:
    state = _sketch_at(sketch, 0)
    counters = bytes_at(state.counters, ROWS * as_int(state.row_width) >> 1)
    for i in range(len(counters)):
        counters[i] = (as_int(counters[i]) >> 1) & _HALF_MASK
    state.additions >>= 1


@kernel
def add(sketch: int, key: int) -> None:
    """Count a key once more."""
    state = _sketch_at(sketch, 0)
    least = estimate(sketch, key)
    if least < MAX_COUNT:
        width = as_int(state.row_width)
        counters = bytes_at(state.counters, ROWS * width >> 1)
        for row in range(ROWS):
            place = _place_of(key, row, width)
            shift = 4 * (place & 1)
            both = as_int(counters[place >> 1])
            if (both >> shift) & MAX_COUNT == least:
                counters[place >> 1] = both + (1 << shift)
    state.additions += 1
    if state.additions >= state.sample:
        _halve(sketch)
