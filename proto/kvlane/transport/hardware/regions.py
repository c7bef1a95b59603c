"""Registered memory: once for each port, in pieces that its device takes, and across resets."""

from __future__ import annotations

import errno
import mmap
import threading
from contextlib import ExitStack
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import VerbsError
from kvlane.limits import MAX_PORT_REGIONS
from kvlane.transport.hardware.binding import Binding
from kvlane.transport.hardware.core import DeviceCore
from kvlane.transport.hardware.destroying import destroy
from kvlane.transport.hardware.failures import REGISTERING, errno_of, failing
from kvlane.transport.hardware.records import REGION
from kvlane.transport.verbs import protocols
from kvlane.transport.verbs.enums import AccessFlags

_OVERLAP_SHARE = 16
"""Pieces overlap by a 16th, so that any shorter request lies within one."""
_GENERATIONS = 1 << 30
_REMOTE_CHANGES = AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_ATOMIC
_REMOTE = _REMOTE_CHANGES | AccessFlags.REMOTE_READ
_RELAXED = int(AccessFlags.RELAXED_ORDERING)


def require_registrable(buffer: NDArray[np.uint8], access: AccessFlags) -> None:
    """Raise ``VerbsError`` if hardware cannot register the memory with this access."""
    protocols.require_registrable(buffer, access)
    if access & _REMOTE_CHANGES and not access & AccessFlags.LOCAL_WRITE:
        raise VerbsError("remote write or atomic access needs local write access besides")
    if access & AccessFlags.ON_DEMAND:
        # Its page faults stall a queue pair for milliseconds, and not every device has it.
        raise VerbsError("memory is registered pinned, never on demand; leave ON_DEMAND out")


class HardwareRegion:
    """One memory region of the device, which keeps its array alive until it is closed."""

    def __init__(
        self, core: DeviceCore, pd: Any, buffer: NDArray[np.uint8], access: AccessFlags
    ) -> None:
        require_registrable(buffer, access)
        self._core = core
        self._buffer: NDArray[np.uint8] | None = buffer
        self.addr = int(buffer.ctypes.data)
        self.length = int(buffer.nbytes)
        binding = core.binding
        with failing(binding, f"registering {self.length} bytes", REGISTERING):
            self._mr = self._registered(pd, int(access))
        self.lkey = int(self._mr.lkey)
        self.rkey = int(self._mr.rkey)

    def _registered(self, pd: Any, access: int) -> Any:
        """Register the memory, and do without relaxed ordering if the device refuses that."""
        binding = self._core.binding
        try:
            return binding.mr.MR(pd, self.length, access, address=self.addr)
        except binding.error as error:
            if not access & _RELAXED or errno_of(error) not in (errno.EINVAL, errno.EOPNOTSUPP):
                raise
        return self._registered(pd, access & ~_RELAXED)

    def close(self) -> None:
        """Deregister."""
        with self._core.lock:
            if not self._core.has(self):
                return
            destroy(self._core.binding, "deregistering memory", self._mr)
            self._buffer = None
            self._core.forget(self)


class Registration:
    """An array with its pieces, of which it has none while the port is not open."""

    def __init__(
        self, binding: Binding, buffer: NDArray[np.uint8], access: AccessFlags, record: Any
    ) -> None:
        self.addr = int(buffer.ctypes.data)
        self.length = int(buffer.nbytes)
        self.access = access
        self.lkey = int(record["lkey"])
        self.rkey = 0
        self.users: set[DeviceCore] = set()
        self._buffer: NDArray[np.uint8] | None = buffer.reshape(-1).view(np.uint8)
        self._pieces = DeviceCore(binding)
        self._record = record
        self._keys = np.zeros(1, np.int64)
        record["addr"], record["last_piece"], record["keys"] = self.addr, 0, self._keys.ctypes.data

    def pin(self, pd: Any, most_bytes: int) -> None:
        """Register the array, unless it is released. No request uses it meanwhile."""
        with self._pieces.lock, ExitStack() as undo:
            if self._buffer is None:
                return
            undo.callback(self._pieces.close_all)
            step = self._piece_bytes(most_bytes)
            starts = range(0, max(self.length - most_bytes, 0) + step, step)
            for start in starts:
                memory = self._buffer[start : start + most_bytes]
                self._pieces.remember(HardwareRegion(self._pieces, pd, memory, self.access))
            pieces = self._pieces.of_kind(HardwareRegion)
            self._keys = np.array([piece.lkey for piece in pieces], np.int64)
            record = self._record
            record["keys"], record["piece_bytes"] = self._keys.ctypes.data, step
            record["last_piece"] = len(pieces) - 1
            self.rkey = pieces[0].rkey
            undo.pop_all()

    def _piece_bytes(self, most_bytes: int) -> int:
        if self.length <= most_bytes:
            return max(self.length, 1)
        if self.access & _REMOTE:  # a peer gets one key
            raise VerbsError(
                f"bytes of a memory region: the device has at most {most_bytes} (max_mr_size), not "
                f"{self.length}"
            )
        step = most_bytes - most_bytes // _OVERLAP_SHARE
        return step - step % mmap.PAGESIZE or step

    def unpin(self) -> None:
        """Deregister the array."""
        with self._pieces.lock:
            self._pieces.close_all()

    def release(self) -> None:
        """Deregister the array for good."""
        with self._pieces.lock:
            self.unpin()
            self._buffer = None


class RegionTable:
    """A port's registrations. Its lock is never held during a call of the device."""

    def __init__(self, binding: Binding) -> None:
        self._binding = binding
        self._lock = threading.RLock()
        self.records = np.zeros(MAX_PORT_REGIONS, REGION)
        self._by_row: dict[int, Registration] = {}
        self._free_rows: list[int] = []
        self._generation = 0

    def each(self) -> list[Registration]:
        """Return all registrations."""
        with self._lock:
            return list(self._by_row.values())

    def join(
        self, user: DeviceCore, buffer: NDArray[np.uint8], access: AccessFlags
    ) -> Registration | None:
        """Share another device's registration of the same memory, if only local access is asked."""
        if access & _REMOTE:
            return None
        place = buffer.ctypes.data, buffer.nbytes
        with self._lock:
            for each in self._by_row.values():
                suits = (each.addr, each.length) == place and not access & ~each.access
                if suits and each.users and user not in each.users:
                    each.users.add(user)
                    return each
        return None

    def add(self, user: DeviceCore, buffer: NDArray[np.uint8], access: AccessFlags) -> Registration:
        """Enter memory, which the caller pins."""
        with self._lock:
            if len(self._by_row) == MAX_PORT_REGIONS:
                raise VerbsError(f"a port has at most {MAX_PORT_REGIONS} regions; close some")
            row = self._free_rows.pop() if self._free_rows else len(self._by_row)
            self._generation = self._generation % _GENERATIONS + 1
            self.records["lkey"][row] = self._generation << 32 | row
            added = Registration(self._binding, buffer, access, self.records[row])
            added.users.add(user)
            self._by_row[row] = added
            return added

    def leave(self, user: DeviceCore, registration: Registration) -> None:
        """Give up a device's share. The last one deregisters the memory."""
        with self._lock:
            registration.users.discard(user)
            if registration.users:
                return
        registration.release()
        with self._lock:
            row = registration.lkey % MAX_PORT_REGIONS
            self.records["lkey"][row] = 0
            del self._by_row[row]
            self._free_rows.append(row)


class SharedRegion:
    """Implements ``MemoryRegion``: one device's share of a registration."""

    def __init__(self, core: DeviceCore, table: RegionTable, registration: Registration) -> None:
        self._core = core
        self._table = table
        self._registration = registration
        self.addr = registration.addr
        self.length = registration.length
        self.lkey = registration.lkey

    @property
    def rkey(self) -> int:
        """The device's key, which changes when the port is opened again."""
        return self._registration.rkey

    def close(self) -> None:
        """Deregister, unless another device uses the memory."""
        with self._core.lock:
            if self._core.has(self):
                self._table.leave(self._core, self._registration)
                self._core.forget(self)
