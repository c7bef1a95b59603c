"""The clocks for compiled loops."""

from __future__ import annotations

import time

from numba import types

from kvlane.kernels.jit import external, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import Address

_clock_gettime = external("clock_gettime", types.int32(types.int32, types.int64))
_MONOTONIC, _REALTIME = int(time.CLOCK_MONOTONIC), int(time.CLOCK_REALTIME)
SCRATCH_WORDS = 2
"""Size of a ``struct timespec`` in words."""


@kernel
def monotonic_ns(scratch: Address[int]) -> int:
    """Return ``time.monotonic_ns()``. ``scratch`` is the address of ``SCRATCH_WORDS`` words."""
    _clock_gettime(_MONOTONIC, scratch)
    spec = words_at(scratch, SCRATCH_WORDS)
    return int(spec[0]) * 1_000_000_000 + int(spec[1])


@kernel
def wall_s(scratch: Address[int]) -> int:
    """Return ``int(time.time())``, with the same ``scratch``."""
    _clock_gettime(_REALTIME, scratch)
    return int(words_at(scratch, SCRATCH_WORDS)[0])
