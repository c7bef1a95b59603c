"""Kernels that sleep on file descriptors without the GIL, and words that threads share."""

from __future__ import annotations

import numpy as np
from numba import types
from numpy.typing import NDArray

from kvlane.kernels.jit import external, kernel
from kvlane.kernels.native.atomics import fetch_add, full_fence, load_acquire, store_release
from kvlane.kernels.native.rawmem import stack_words
from kvlane.kernels.native.records import Address

_POLLIN = 1
_FAILURES = 0x38
"""POLLERR, POLLHUP and POLLNVAL."""
_MASK_BITS = 63
_REVENTS_SHIFT, _REVENTS_MASK = 48, 0xFFFF
_NS_PER_S = 1_000_000_000

_ppoll = external("ppoll", types.int32(types.int64, types.uint64, types.int64, types.int64))


@kernel
def watch(descriptors: NDArray[np.int64], index: int, fd: int) -> None:
    """Fill entry ``index`` as a ``struct pollfd``. Linux ignores a negative descriptor."""
    descriptors[index] = (fd & 0xFFFFFFFF) | (_POLLIN << 32)


@kernel
def poll_descriptors(descriptors: NDArray[np.int64], limit_ns: int) -> int:
    """Wait up to ``limit_ns`` for input; return a bit mask of the readable entries."""
    limit = stack_words(2)
    limit[0] = limit_ns // _NS_PER_S
    limit[1] = limit_ns % _NS_PER_S
    _ppoll(descriptors.ctypes.data, np.uint64(len(descriptors)), limit.ctypes.data, 0)
    readable = 0
    for index in range(min(len(descriptors), _MASK_BITS)):
        if (descriptors[index] >> _REVENTS_SHIFT) & _REVENTS_MASK:
            readable |= 1 << index
    return readable


@kernel
def has_failed(descriptors: NDArray[np.int64], index: int) -> bool:
    """Return whether the last poll found an error or a hang-up on an entry's descriptor."""
    return bool((descriptors[index] >> _REVENTS_SHIFT) & _FAILURES)


@kernel
def load_word(address: Address[int]) -> int:
    """Read a word that other threads or processes write."""
    return int(load_acquire(address))


@kernel
def store_word(address: Address[int], value: int) -> None:
    """Write a word, followed by a full memory fence."""
    store_release(address, value)
    full_fence()


@kernel
def add_to_word(address: Address[int], value: int) -> None:
    """Add to a word atomically, followed by a full memory fence."""
    fetch_add(address, value)
    full_fence()
