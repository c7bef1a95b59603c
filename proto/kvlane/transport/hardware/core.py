"""State that a device shares with its queues and regions."""

from __future__ import annotations

import os
import threading
from contextlib import ExitStack, suppress
from typing import Protocol

import numpy as np

from kvlane.transport.hardware.binding import Binding


class Closable(Protocol):
    """A region, completion queue or queue pair."""

    def close(self) -> None:
        """Release it."""


class DeviceCore:
    """A device's binding and open objects, and the lock of their list and of short calls.

    A thread that also needs the lock of the data path takes that one first.
    """

    def __init__(self, binding: Binding) -> None:
        self.binding = binding
        self.lock = threading.RLock()
        self._open: dict[Closable, None] = {}
        """Open objects in creation order. Strong references keep unreferenced regions alive."""

    def remember(self, child: Closable) -> None:
        """Register an object to be closed with the device."""
        self._open[child] = None

    def forget(self, child: Closable) -> None:
        """Unregister a closed object."""
        self._open.pop(child, None)

    def has(self, child: Closable) -> bool:
        """Return whether an object is open, and this process's to close."""
        return child in self._open

    def of_kind[C: Closable](self, kind: type[C]) -> list[C]:
        """Return the open objects of a class."""
        with self.lock:
            return [child for child in self._open if isinstance(child, kind)]

    def leave_to_parent(self) -> None:
        """In a forked child: keep all objects alive, and count them as closed."""
        self.lock = threading.RLock()
        self._inherited, self._open = self._open, {}

    def close_all(self) -> None:
        """Close all objects, newest first, so a queue pair closes before its completion queue."""
        with ExitStack() as closing:  # one error does not keep the others open
            for child in self._open:
                closing.callback(child.close)


class Sleepers:
    """An eventfd that wakes all threads in ``Device.wait``.

    A completion event reaches only one thread, which must then wake the others.
    """

    def __init__(self) -> None:
        self.fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._lock = threading.RLock()
        self._count = np.zeros(1, np.int64)
        self.count_address = int(self._count.ctypes.data)
        """Kernels read the number of sleeping threads here."""
        self._is_closed = False

    def enter(self) -> None:
        """Register a thread that is about to sleep."""
        with self._lock:
            self._count[0] += 1

    def leave(self) -> None:
        """Unregister a thread. The last one resets the eventfd, or closes it after ``close``."""
        with self._lock:
            self._count[0] -= 1
            if self._count[0]:
                return
            if self._is_closed:
                os.close(self.fd)
                return
            with suppress(BlockingIOError):
                os.eventfd_read(self.fd)

    def kick(self) -> None:
        """Wake all sleeping threads."""
        with self._lock:
            if self._count[0]:
                os.eventfd_write(self.fd, 1)

    def leave_to_parent(self) -> None:
        """In a forked child: forget the threads, which are the parent's."""
        self._lock = threading.RLock()
        self._count[0] = 0

    def close(self) -> None:
        """Wake all threads, and close the eventfd once none sleeps."""
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
            self.kick()
            if not self._count[0]:
                os.close(self.fd)
