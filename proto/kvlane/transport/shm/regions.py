"""An shm device's shared allocations, and the board on which it publishes its keys."""

from __future__ import annotations

import bisect
import ctypes
import os
import secrets
import weakref
from collections import deque
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import CapacityError
from kvlane.kernels.native._sleep_kernels import store_word
from kvlane.kernels.native.records import Address
from kvlane.transport.shared_memory import SharedFile, shared_memory
from kvlane.transport.shared_pages import SharedPages, shared_pages_at
from kvlane.transport.shm import layout
from kvlane.transport.verbs.enums import AccessFlags

REMOTE = AccessFlags.REMOTE_READ | AccessFlags.REMOTE_WRITE
_INDEX_BITS = layout.REGION_INDEX_MASK.bit_length()
_TAG_BITS = 15


@dataclass(slots=True)
class Allocation:
    """Shared memory of this device. Peers are told of it once it has a remote key."""

    shared: SharedFile
    map_id: int
    announced: bool = False
    is_borrowed: bool = False
    """True for memory of another device in this process; only the descriptor is this device's."""
    pages: SharedPages | None = None
    """The state of borrowed memory that must keep its pages."""
    is_withdrawn: bool = False
    """True once peers must not use their mappings of it; transfers are then bounced."""


class Allocations:
    """A device's live allocations."""

    def __init__(self, *, revocable: bool = False) -> None:
        self.revocable = revocable
        self._by_start: dict[int, Allocation] = {}
        self._starts: list[int] = []
        self._free_ids = deque(range(layout.MAP_CAPACITY))
        self._collected: deque[int] = deque()
        self._borrowed: dict[int, Allocation] = {}
        self._returned: list[int] = []
        self._closed = False
        _allocations.add(self)

    def allocate(self, nbytes: int, *, is_sparse: bool = False) -> NDArray[np.uint8]:
        """Zeroed pages; they are freed after the last array over them is gone."""
        if not self._free_ids:
            raise CapacityError(
                f"{layout.MAP_CAPACITY} allocations are in use; allocate fewer and larger ones"
            )
        # The pool of huge pages may have no room for the copy that ``detach`` makes.
        shared = shared_memory(nbytes, may_use_pool=not self.revocable, is_sparse=is_sparse)
        start = shared.mapping.address
        bisect.insort(self._starts, start)
        self._by_start[start] = Allocation(shared, self._free_ids.popleft())
        carrier: Any = (ctypes.c_uint8 * max(nbytes, 1)).from_address(start)
        weakref.finalize(carrier, self._note_collected, start).atexit = False
        return np.frombuffer(carrier, np.uint8)[:nbytes]

    def _note_collected(self, start: int) -> None:
        """Queue an allocation for ``sweep``, since finalisers run anywhere; unmap it if closed."""
        if self._closed:
            self._by_start.pop(start).shared.mapping.close()
        else:
            self._collected.append(start)

    def find(self, addr: int, length: int) -> tuple[Allocation, int] | None:
        """Return the allocation that contains a range, and the range's offset."""
        index = bisect.bisect_right(self._starts, addr) - 1
        if index < 0:
            return None
        allocation = self._by_start[self._starts[index]]
        offset = addr - self._starts[index]
        return (allocation, offset) if offset + length <= allocation.shared.mapping.nbytes else None

    def borrow(self, addr: int, length: int) -> tuple[Allocation, int] | None:
        """Find a range in shared pages or another device's allocations, so that peers can map it.

        The caller keeps the memory alive until ``give_back``. A revocable device neither borrows
        nor lends allocations, because ``detach`` would cut off the other device's peers.
        """
        pages = shared_pages_at(addr)
        if pages and length <= pages.file.mapping.nbytes and (ours := self._loan_of(pages.file)):
            ours.pages = pages
            return ours, 0
        for other in list(_allocations):
            if self.revocable or other.revocable:
                continue
            for start, theirs in list(other._by_start.items()):
                is_inside = 0 <= addr - start <= theirs.shared.mapping.nbytes - length
                if is_inside and (ours := self._loan_of(theirs.shared)):
                    return ours, addr - start
        return None

    def _loan_of(self, file: SharedFile) -> Allocation | None:
        if not (self._free_ids and (shared := file.duplicate())):
            return None
        loan = Allocation(shared, self._free_ids.popleft(), is_borrowed=True)
        self._borrowed[loan.map_id] = loan
        return loan

    def give_back(self, map_id: int) -> None:
        """End a loan; the next ``sweep`` has peers unmap the memory."""
        if (allocation := self._borrowed.pop(map_id, None)) is not None:
            allocation.shared.close_file()
            self._returned.append(map_id)

    def announced(self) -> list[Allocation]:
        """Return the allocations that peers have been told to map, except detached ones."""
        every = (*self._by_start.values(), *self._borrowed.values())
        return [each for each in every if each.announced and each.shared.fd >= 0]

    def detach(self, allocation: Allocation) -> None:
        """Move an allocation to private pages at the same address, or else mark it as spoiled."""
        shared = allocation.shared
        if allocation.pages:
            allocation.pages.is_spoiled = True
            shared.close_file()
        elif shared.fd >= 0:
            shared.mapping.make_private(shared.fd)
            shared.mapping.copy_all_pages()
            shared.close_file()

    def sweep(self) -> list[int]:
        """Free the garbage-collected allocations; return the IDs that peers must unmap."""
        for map_id in list(self._borrowed) if self._closed else ():
            self.give_back(map_id)
        told, self._returned = self._returned, []
        self._free_ids += told
        while self._collected:
            start = self._collected.popleft()
            allocation = self._by_start.pop(start)
            self._starts.remove(start)
            allocation.shared.close()
            self._free_ids.append(allocation.map_id)
            if allocation.announced:
                told.append(allocation.map_id)
        return told

    def close(self) -> None:
        """Close the descriptors: no peer will map any of it. Arrays stay while they are in use."""
        self._closed = True
        self.sweep()
        for allocation in list(self._by_start.values()):
            allocation.shared.close_file()

    def abandon(self) -> None:
        """In a forked child: arrays stay, and the parent does not see what the child writes."""
        self._closed = True
        self.sweep()
        for allocation in self._by_start.values():
            allocation.shared.mapping.keep_to_itself(allocation.shared.fd)
            allocation.shared.close_file()


_allocations: weakref.WeakSet[Allocations] = weakref.WeakSet()
"""Allocations of this process, also of closed devices whose arrays are in use."""


def _after_fork_in_child() -> None:
    for allocations in list(_allocations):
        allocations.abandon()


os.register_at_fork(after_in_child=_after_fork_in_child)


class Board:
    """The keys of a device, in memory that peers read and only this process can write."""

    def __init__(self) -> None:
        self._shared = SharedFile("kvlane-board", layout.BOARD_BYTES, peers_only_read=True)
        self.address = self._shared.mapping.address
        words = self._shared.mapping.words()
        words[0] = layout.BOARD_MAGIC
        self._regions = words[layout.BOARD_REGIONS // 8 :].view(layout.REGION)
        self._unused = iter(range(1, layout.REGION_CAPACITY))  # as a list, 2.5 MiB in each lane
        self._free: deque[int] = deque()

    @property
    def fd(self) -> int:
        """The file, to hand to peers."""
        return self._shared.fd

    def add(self, addr: int, length: int, access: AccessFlags, place: tuple[int, int]) -> int:
        """Publish a region and return its key. ``place`` is (allocation ID, offset)."""
        index = next(self._unused, 0)
        if not (index or self._free):
            raise CapacityError(f"{layout.REGION_CAPACITY - 1} regions are registered; close some")
        index = index or self._free.popleft()
        key = (1 + secrets.randbelow((1 << _TAG_BITS) - 1)) << _INDEX_BITS | index
        region = self._regions[index]
        region["addr"] = addr
        region["length"] = length
        region["access"] = int(access)
        region["map_id"], region["map_offset"] = place
        store_word(self._key_address(index), key)
        return key

    def revoke(self, key: int) -> None:
        """Invalidate a key. Copies that have already started may still be running."""
        store_word(self._key_address(key & layout.REGION_INDEX_MASK), 0)

    def unshare(self, key: int) -> None:
        """Make peers bounce a region. Copies that have already started may still be running."""
        entry = self._key_address(key & layout.REGION_INDEX_MASK)
        store_word(entry + layout.REGION_MAP_ID, layout.NO_MAP)

    def forget(self, key: int) -> None:
        """Free a revoked key's entry, once no peer copies with the key."""
        self._free.append(key & layout.REGION_INDEX_MASK)

    def _key_address(self, index: int) -> Address[int]:
        return self.address + layout.BOARD_REGIONS + index * layout.REGION.itemsize

    def close(self) -> None:
        """Unmap."""
        self._shared.close()


NOWHERE = (layout.NO_MAP, 0)
"""The place of a region in memory that is not shared."""
