"""Memory regions and windows of a NIC."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from emulator.roce.state import (
    ADDRESS_MASK,
    KEY_INDEX_MASK,
    MR,
    MR_MKEY,
    MR_REGION,
    MR_WINDOW_1,
    MR_WINDOW_2,
)
from kvlane.base.seams import Rng
from kvlane.errors import CapacityError, VerbsError
from kvlane.transport.verbs.enums import AccessFlags, MwType
from kvlane.transport.verbs.records import new_records

_MOST_ENTRIES = 1 << 20
_REMEMBERED_KEYS = 4096
_REMOTE_WRITERS = AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_ATOMIC


class RegionTable:
    """Regions and windows by key. A key's lower 8 bits change with every use of its entry."""

    def __init__(self, capacity: int, rng: Rng) -> None:
        if capacity > _MOST_ENTRIES:
            raise VerbsError(f"max_mrs is at most {_MOST_ENTRIES}, not {capacity}")
        self.table = new_records(MR, capacity)
        self.index_mask = index_mask_of(capacity)
        self.used = self.table[:1]
        """The start of the table, up to the last entry that has ever been used."""
        self._tags = np.zeros(capacity, np.uint8)
        self._owners: dict[int, Any] = {}
        """The object that owns each region's memory, kept alive while it is registered."""
        self._rng = rng
        self._hides_keys = False
        self.origin: Callable[[], int] = int
        self.deregistered: dict[int, int] = {}
        """The latest former keys, with the origins of their ends."""

    def hide_keys(self, rng: Rng) -> None:
        """Draw all 32 bits of later regions' keys from ``rng``, the entry's index included."""
        self._rng, self._hides_keys = rng, True

    def register(
        self, addr: int, length: int, access: int, pd: int, owner: Any, iova: int | None = None
    ) -> int:
        """Register ``length`` bytes at ``addr``; return the key, lkey and rkey in one.

        ``iova`` is the address by which peers and work requests name the first byte.
        """
        _require_valid_access(access)
        key = self._new_key(MR_REGION, pd)
        mr = self.table[self._index(key)]
        mr.host_addr = addr
        mr.addr = _first_address(access, addr if iova is None else iova)
        mr.length = length
        mr.access = int(access)
        mr.origin = self.origin()
        mr.key = key
        self._owners[key] = owner
        return key

    def deregister(self, key: int) -> None:
        """Invalidate a region's key, and close the windows that are bound to the region."""
        self._entry(key).key = 0
        self._close_windows(key)
        self._owners.pop(key, None)
        if origin := self.origin():
            self.deregistered[key] = origin
            if len(self.deregistered) > _REMEMBERED_KEYS:
                del self.deregistered[next(iter(self.deregistered))]

    def change(
        self,
        key: int,
        *,
        access: int | None = None,
        pd: int | None = None,
        memory: tuple[int, int, Any] | None = None,
        iova: int | None = None,
    ) -> None:
        """Change parts of a region in place (``ibv_rereg_mr``); the key stays.

        ``memory`` is (address, length, owner), and ``iova`` names its first byte, as in
        ``register``. Toggling ``ZERO_BASED`` changes the start address.
        """
        mr = self._entry(key)
        if access is not None:
            _require_valid_access(access)
            if (int(mr.access) ^ access) & AccessFlags.ZERO_BASED:
                mr.addr = _first_address(access, int(mr.host_addr) & ADDRESS_MASK)
            mr.access = int(access)
        if pd is not None:
            mr.pd = pd
        if memory is not None:
            addr, length, owner = memory
            mr.host_addr = addr
            mr.addr = _first_address(int(mr.access), addr if iova is None else iova)
            mr.length = length
            mr.unmapped_from = mr.unmapped_to = mr.is_freed = 0
            self._owners[key] = owner
            self._close_windows(key)

    def _close_windows(self, key: int) -> None:
        """Close all windows that are bound to region ``key``."""
        table = self.used
        bound = table.region == key
        for field in ("access", "length", "region"):
            table[field][bound] = 0

    def mark_unmapped(self, key: int, start: int, end: int) -> None:
        """Deny the access to a region between two offsets.

        A region remembers one such part: the latest, joined with the one before if they touch.
        """
        mr = self._entry(key)
        if mr.unmapped_to and start <= mr.unmapped_to and mr.unmapped_from <= end:
            start = min(start, int(mr.unmapped_from))
            end = max(end, int(mr.unmapped_to))
        mr.unmapped_from = start
        mr.unmapped_to = end
        mr.loss_origin = self.origin()

    def mark_freed(self, key: int) -> None:
        """Note that a region lies in a freed block, so that a sanitizer reports its next use."""
        mr = self._entry(key)
        mr.is_freed, mr.loss_origin = 1, self.origin()

    def find(self, key: int) -> Any:
        """Return the ``MR`` of a key, or None."""
        index = self._index(key)
        is_known = 0 < index < len(self.table) and self.table[index].key == key
        return self.table[index] if is_known else None

    def alloc_window(self, pd: int, kind: MwType) -> int:
        """Allocate an unbound window; return its key."""
        key = self._new_key(MR_WINDOW_1 if kind == MwType.TYPE_1 else MR_WINDOW_2, pd)
        self.table[self._index(key)].key = key
        return key

    def alloc_mkey(self, pd: int, record: int) -> int:
        """Allocate an indirect memory key, which ``deregister`` frees; return it."""
        key = self._new_key(MR_MKEY, pd)
        mr = self.table[self._index(key)]
        mr.mkey, mr.origin, mr.key = record, self.origin(), key
        return key

    def dealloc_window(self, key: int) -> None:
        """Free a window; any key that the window has had identifies it."""
        index = key >> 8
        if not 0 < index < len(self.table) or self.table[index].kind == MR_REGION:
            raise VerbsError(f"0x{key:x} is not the key of a memory window")
        self.table[index].key = 0

    def _entry(self, key: int) -> Any:
        if (mr := self.find(key)) is None:
            raise VerbsError(f"0x{key:x} is not the key of a registered region")
        return mr

    def _new_key(self, kind: int, pd: int) -> int:
        hidden = self._hides_keys and kind == MR_REGION
        candidates = self.table if hidden else self.table[: len(self.used) + 1]
        free = np.flatnonzero(candidates.key[1:] == 0)
        if not len(free):
            raise CapacityError(
                f"all {len(self.table) - 1} memory regions are in use; "
                "register few large buffers instead of many small ones"
            )
        index = int(free[self._rng.randrange(0, len(free)) if hidden else 0]) + 1
        self.used = self.table[: max(len(self.used), index + 1)]
        top_shift = 8 + self.index_mask.bit_length()
        top = self._rng.getrandbits(32 - top_shift) if hidden else 0
        # Always change the tag, so that the entry's previous key stays invalid.
        tag = (int(self._tags[index]) + self._rng.randrange(1, 256)) & 0xFF
        self._tags[index] = tag
        self.table[index] = np.zeros((), MR)
        self.table[index].kind = kind
        self.table[index].pd = pd
        if kind in (MR_WINDOW_2, MR_MKEY):
            tag = 0  # its owner may choose the tag later, and programs expect 0 until then
        return (top << top_shift) | (index << 8) | tag

    def _index(self, key: int) -> int:
        return (key >> 8) & self.index_mask


def index_mask_of(capacity: int) -> int:
    """Return the bits of ``key >> 8`` that index a table of that many entries."""
    return KEY_INDEX_MASK | (1 << (capacity - 1).bit_length()) - 1


def _first_address(access: int, addr: int) -> int:
    """Return the address of a region's first byte, as peers and work requests give it."""
    return 0 if access & AccessFlags.ZERO_BASED else addr


def _require_valid_access(access: int) -> None:
    """Refuse persistence, and remote writes without local write (IBTA 1.7 section 11.2.8.2)."""
    if access & AccessFlags.FLUSH_PERSISTENT:
        raise VerbsError("FLUSH_PERSISTENT needs persistent memory; use FLUSH_GLOBAL")
    if access & _REMOTE_WRITERS and not access & AccessFlags.LOCAL_WRITE:
        raise VerbsError("remote write or atomic access needs local write access; add LOCAL_WRITE")
