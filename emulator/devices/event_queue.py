"""``EventQueue`` carries the events of a context or a channel to the thread that waits."""

from __future__ import annotations

import errno
import os
import select
import threading
from collections import deque
from collections.abc import Callable


class EventQueue[T]:
    """A queue of events with a descriptor that is readable while the queue is not empty."""

    def __init__(self) -> None:
        self.fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_SEMAPHORE)
        self._items: deque[T] = deque()
        self._lock = threading.Lock()
        """Guards ``fd``, because Linux may reuse its number after ``close``."""

    def put(self, item: T) -> None:
        """Append an event and wake a waiting thread."""
        with self._lock:
            if self.fd >= 0:
                self._items.append(item)
                os.eventfd_write(self.fd, 1)

    def get(self) -> T:
        """Wait for the oldest event; raise EAGAIN instead of waiting if ``fd`` is non-blocking."""
        while True:
            if (item := self.take()) is not None:
                return item
            if not os.get_blocking(self.fd):
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            self._await()

    def take(self) -> T | None:
        """Return the oldest event, or None if there is none."""
        with self._lock:
            self._take_count()
            return self._items.popleft() if self._items else None

    def _await(self) -> None:
        """Sleep until ``fd`` is readable; the event may be gone again on return."""
        poller = select.poll()
        poller.register(self.fd, select.POLLIN)
        poller.poll()

    def _take_count(self) -> None:
        """Decrement the descriptor's count without waiting; the caller holds the lock."""
        poller = select.poll()
        poller.register(self.fd, select.POLLIN)
        if poller.poll(0):
            os.eventfd_read(self.fd)

    def discard(self, is_stale: Callable[[T], bool]) -> None:
        """Remove the events for which ``is_stale`` is true."""
        with self._lock:
            for item in [item for item in self._items if is_stale(item)]:
                self._items.remove(item)
                self._take_count()

    def close(self) -> None:
        """Close the descriptor; later events are discarded."""
        with self._lock:
            fd, self.fd = self.fd, -1
            if fd >= 0:
                os.close(fd)
