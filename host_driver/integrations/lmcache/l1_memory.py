"""LMCache's memory, as the blocks that the agent reads and writes."""

from __future__ import annotations

import ctypes
import logging
import threading
from collections.abc import Callable, Sequence
from operator import add
from typing import Any, Protocol

import numpy as np
from numpy.lib.stride_tricks import as_strided
from numpy.typing import NDArray

from host_driver.operations.buffers import Blocks
from kvlane.errors import KvlaneError

GROWTH_BYTES = 1 << 30
"""The least that is registered at once when LMCache's memory has grown."""
_MOST_PARTS = 512
"""Keeps the parts of a very large arena within a session's regions."""

_logger = logging.getLogger(__name__)


class MemoryObject(Protocol):
    """The part of LMCache's memory objects that kvlane uses."""

    @property
    def data_ptr(self) -> int:
        """Address of the first byte."""

    @property
    def byte_array(self) -> Any:
        """The same bytes as a buffer."""

    def get_size(self) -> int:
        """Bytes in use; the allocator may have given more."""


class L1Memory:
    """The arena from which LMCache allocates its objects."""

    def __init__(self, description: Any, register: Callable[[NDArray[np.uint8]], None]) -> None:
        """``description`` is an ``L1MemoryDesc``, or None.

        LMCache may pin only the arena's beginning at first. ``register`` gets that part now, and
        each later part when an object lies in it.
        """
        address, nbytes = (description.ptr, description.size) if description else (0, 0)
        self._first, self._end = address, address + nbytes
        self._octets = _octets_at(address, nbytes) if nbytes else np.empty(0, np.uint8)
        pinned = self._octets[: getattr(description, "stable_registration_size", None)]
        if len(pinned):
            register(pinned)
        self._register, self._registered_bytes = register, len(pinned)
        self._lock = threading.Lock()

    def blocks_of(self, objects: Sequence[MemoryObject]) -> Blocks:
        """Return the objects' memory; evenly spaced objects become one array, which is faster."""
        lengths = [each.get_size() for each in objects]
        addresses = [each.data_ptr for each in objects]
        end = max(map(add, addresses, lengths))
        if min(addresses) < self._first or end > self._end:
            return [each.byte_array for each in objects]
        if end - self._first > self._registered_bytes:
            self._register_up_to(end - self._first)
        count, start, length = len(objects), addresses[0], lengths[0]
        step = addresses[1] - start if count > 1 else length
        are_equal = step >= length > 0 and lengths.count(length) == count
        if are_equal and addresses == list(range(start, start + count * step, step)):
            return as_strided(self._octets[start - self._first :], (count, length), (step, 1))
        starts = [address - self._first for address in addresses]
        return [self._octets[start : start + n] for start, n in zip(starts, lengths, strict=True)]

    def _register_up_to(self, needed_bytes: int) -> None:
        step = max(GROWTH_BYTES, len(self._octets) // _MOST_PARTS)
        with self._lock:
            start = self._registered_bytes
            if needed_bytes <= start:
                return
            # An object that lies in two parts is copied, so few parts are better than many.
            part = self._octets[start : max(needed_bytes, start + step)]
            try:
                self._register(part)
            except KvlaneError as error:
                _logger.warning("kvlane: objects beyond %d bytes will be copied: %s", start, error)
                self._registered_bytes = len(self._octets)
            else:
                self._registered_bytes += len(part)


def _octets_at(address: int, nbytes: int) -> NDArray[np.uint8]:
    """View LMCache's memory as an array, without owning it."""
    return np.ctypeslib.as_array((ctypes.c_uint8 * nbytes).from_address(address))
