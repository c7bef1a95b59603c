"""The lock behind ``Device.hold``, which compiled loops keep for long and give up on request."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from kvlane.kernels.native._sleep_kernels import add_to_word
from kvlane.kernels.native.records import Address


class DeviceLock:
    """A reentrant lock that serves a waiting thread before the last holder gets it again.

    The word at ``wanted`` counts the waiters, so a long loop knows when to release the lock. Every
    thread passes the turnstile first, which puts that loop behind the waiter. Both inner locks are
    ``RLock``, because finalisers and signal handlers may re-enter at any step.
    """

    def __init__(self, wanted: Address[int], wake_holder: Callable[[], None]) -> None:
        self._wanted = wanted
        self._wake_holder = wake_holder
        self._turnstile = threading.RLock()
        self._main = threading.RLock()
        self._held = threading.Condition(self._main)

    def __enter__(self) -> None:
        if self._take_at_once():
            return
        if self.is_held_here():
            self._main.acquire()
        else:
            self._wait_for_it()

    def __exit__(self, *_exception: object) -> None:
        self._main.release()

    def call_if_free[T](self, function: Callable[..., T], arguments: tuple[Any, ...]) -> T | None:
        """Call a function under the lock, or return None if another thread has that.

        Unlike ``with``, this releases the lock wherever a signal's handler raises.
        """
        try:
            return function(*arguments) if self._main.acquire(False) else None
        finally:
            try:  # noqa: SIM105  (a handler could raise in ``suppress``, before the release)
                self._main.release()
            except RuntimeError:
                pass

    def take_within(self, patience_s: float) -> bool:
        """Acquire the lock; return False on timeout."""
        if self._take_at_once() or (self.is_held_here() and self._main.acquire()):
            return True
        add_to_word(self._wanted, 1)
        try:
            self._wake_holder()
            if not self._turnstile.acquire(timeout=patience_s):
                return False
            try:
                return self._main.acquire(timeout=patience_s)
            finally:
                self._turnstile.release()
        finally:
            add_to_word(self._wanted, -1)

    def give_back(self) -> None:
        """Release the lock after ``take_within``."""
        self._main.release()

    def is_held_here(self) -> bool:
        """Whether the calling thread holds the lock."""
        try:
            self._held.notify(0)
        except RuntimeError:
            return False
        return True

    def _take_at_once(self) -> bool:
        if not self._turnstile.acquire(False):
            return False
        taken = self._main.acquire(False)
        self._turnstile.release()
        return taken

    def _wait_for_it(self) -> None:
        add_to_word(self._wanted, 1)
        try:
            self._wake_holder()
            with self._turnstile:
                self._main.acquire()
        finally:
            add_to_word(self._wanted, -1)


def waking_lock(record: Any) -> DeviceLock:
    """Return a lock that wakes a sleeping holder through the ``kick_fd`` of a device's record."""

    def wake_holder() -> None:
        if record.sleepers:
            with suppress(OSError):
                os.eventfd_write(int(record.kick_fd), 1)

    return DeviceLock(Address(record.wanted), wake_holder)
