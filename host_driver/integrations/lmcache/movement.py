"""Moves objects between LMCache's memory and the agent, over several connections at once."""

from __future__ import annotations

import ctypes
import itertools
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import add
from typing import Any, Generic, Protocol, TypeVar

import numpy as np
from numpy.lib.stride_tricks import as_strided
from numpy.typing import NDArray

from host_driver.integrations.agent_link import AgentLink, LinkCall
from host_driver.operations.buffers import Blocks
from host_driver.sync import Begun, SyncDpu
from kvlane.errors import KvlaneError

R = TypeVar("R")

MOST_BYTES_AT_ONCE = 32 << 20
"""Limit of one batch, unless a single object is longer. A batch shares its deadline with up to two
others in flight, and larger batches are hardly faster."""
_LEAST_SHARE_BYTES = 1 << 20
"""Copying this many bytes costs about as much as one more call."""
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


class TransferLinks:
    """The connections that objects move over."""

    def __init__(self, links: Sequence[AgentLink]) -> None:
        self.links = links
        self._turns = itertools.count()

    def choose(self, most: int) -> list[AgentLink]:
        """Return up to ``most`` connected links, in rotating order."""
        there = [link for link in self.links if link.is_up] or list(self.links)
        first = next(self._turns) % len(there)
        return [*there[first:], *there[:first]][:most]


class Movement(Generic[R]):
    """A transfer in batches. The next batch starts early, so that the agent always has work."""

    def __init__(
        self, transfers: TransferLinks, blocks: Blocks, begin: Callable[[slice, SyncDpu], Begun[R]]
    ) -> None:
        """``begin`` starts moving a slice of ``blocks`` over a connection."""
        self._transfers, self._begin_call = transfers, begin
        self._pieces = deque(_pieces(lengths_of(blocks)))
        self._under_way = self._begin_next()

    def results(self) -> list[tuple[slice, R]]:
        """Return each answered slice with its result. No transfer outlives this call."""
        answered: list[tuple[slice, R]] = []
        while self._under_way:
            ending, self._under_way = self._under_way, []
            try:
                self._under_way = self._begin_next()
            finally:
                answered += _wait_for(ending)
        return answered

    def _begin_next(self) -> list[tuple[slice, LinkCall[R | None]]]:
        """Start the next batch, if any, split over the connections."""
        if not self._pieces:
            return []
        start, stop, nbytes = self._pieces.popleft()
        links = self._transfers.choose(min(stop - start, nbytes // _LEAST_SHARE_BYTES + 1))
        step = -(-(stop - start) // len(links))
        shares = [slice(at, min(at + step, stop)) for at in range(start, stop, step)]
        begun: list[tuple[slice, LinkCall[R | None]]] = []
        try:
            for link, share in zip(links, shares, strict=False):
                begun.append((share, link.begin(partial(self._begin_call, share))))
        except Exception:
            _wait_for(begun)
            raise
        return begun


def lengths_of(blocks: Blocks) -> NDArray[np.int64]:
    """Bytes of each block."""
    if isinstance(blocks, np.ndarray):
        return np.full(len(blocks), blocks[0].nbytes if len(blocks) else 0, np.int64)
    return np.fromiter(map(len, blocks), np.int64, len(blocks))


def _pieces(lengths: NDArray[np.int64]) -> Iterator[tuple[int, int, int]]:
    """Yield start, stop and bytes of each batch; a batch has at least one block."""
    ends = np.cumsum(lengths)
    start = before = 0
    while start < len(lengths):
        fits = int(np.searchsorted(ends, before + MOST_BYTES_AT_ONCE, side="right"))
        stop = max(fits, start + 1)
        yield start, stop, int(ends[stop - 1]) - before
        start, before = stop, int(ends[stop - 1])


def _wait_for(begun: Sequence[tuple[slice, LinkCall[R | None]]]) -> list[tuple[slice, R]]:
    """Wait for every call, and return the results of the successful ones."""
    answered = []
    for share, call in begun:
        try:
            result = call.result()
        except Exception:
            _logger.exception("kvlane: objects of LMCache were not moved")
            continue
        if result is not None:
            answered.append((share, result))
    return answered
