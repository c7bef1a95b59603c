"""Wake a sleeping thread from a kernel, through an eventfd."""

from __future__ import annotations

import numpy as np
from numba import types

from kvlane.kernels.jit import external, kernel
from kvlane.kernels.native.atomics import store_release
from kvlane.kernels.native.records import Address

EVENT_BYTES = 8
"""Size of an eventfd's counter."""

_read = external("read", types.int64(types.int32, types.int64, types.int64))
_write = external("write", types.int64(types.int32, types.int64, types.int64))


@kernel
def ring(event_fd: int, scratch: Address[int]) -> None:
    """Make an eventfd readable; ``scratch`` is the address of a word."""
    store_release(scratch, 1)
    _write(np.int32(event_fd), scratch, EVENT_BYTES)


@kernel
def silence(event_fd: int, scratch: Address[int]) -> None:
    """Read an eventfd, which resets it."""
    _read(np.int32(event_fd), scratch, EVENT_BYTES)
