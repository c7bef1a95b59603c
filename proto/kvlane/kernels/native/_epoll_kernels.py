"""Linux's epoll for kernels. Each descriptor reports once, and is then armed again."""

from __future__ import annotations

import platform
import select

import numpy as np
from numba import types

from kvlane.kernels.jit import external, kernel
from kvlane.kernels.native.rawmem import array_accessor, keep, stack_words
from kvlane.kernels.native.records import Address

EVENT_WORDS, TAG_AT = (3, 1) if platform.machine() == "x86_64" else (4, 2)
"""The layout of ``struct epoll_event`` in 32-bit words. Linux packs it on x86-64 alone."""
_ADD, _MODIFY = 1, 3
_ONCE = select.EPOLLONESHOT

_dwords_at = array_accessor(np.dtype(np.int32))
_epoll_ctl = external("epoll_ctl", types.int32(types.int32, types.int32, types.int32, types.int64))
_epoll_wait = external(
    "epoll_wait", types.int32(types.int32, types.int64, types.int32, types.int32)
)


@kernel
def arm(epoll_fd: int, fd: int, events: int, tag: int) -> bool:
    """Have the next of these events reported with a tag of 31 bits; False if Linux refuses."""
    memory = stack_words(2)
    memory[0] = memory[1] = 0
    event = _dwords_at(memory.ctypes.data, EVENT_WORDS)
    event[0], event[TAG_AT] = events | _ONCE, tag
    result = _epoll_ctl(np.int32(epoll_fd), np.int32(_MODIFY), np.int32(fd), memory.ctypes.data)
    if result != 0:
        result = _epoll_ctl(np.int32(epoll_fd), np.int32(_ADD), np.int32(fd), memory.ctypes.data)
    keep(memory)
    return bool(result == 0)


@kernel
def take_events(epoll_fd: int, out: Address[int], capacity: int) -> int:
    """Move pending events to ``out``, which has two words for each; return their count."""
    return max(int(_epoll_wait(np.int32(epoll_fd), out, np.int32(capacity), np.int32(0))), 0)


@kernel
def event_at(events: Address[int], index: int) -> tuple[int, int]:
    """Return an event's tag, and what has happened."""
    event = _dwords_at(events + 4 * EVENT_WORDS * index, EVENT_WORDS)
    return int(event[TAG_AT]), int(event[0])
