"""The thread that owns a lane's device, completion queue and sessions.

These need no lock, because no other thread touches them. Other threads pass functions to ``call``,
which run between two turns of the server's loop, or at once while the thread has not started.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Protocol

from kvlane.errors import CapacityError, TransferError

_TURN_NS = 100_000_000
"""The longest turn of the server's loop; a call ends the turn early."""
_RESTING_TURN_NS = 60_000_000_000

_log = logging.getLogger(__name__)


class Server(Protocol):
    """The part of ``CapsuleServer`` that the worker uses."""

    def run(self, spin_ns: int, limit_ns: int, wake_fd: int) -> None:
        """Serve for up to ``limit_ns``, or until interrupted."""

    def interrupt(self, wanted: bool) -> None:
        """Set or clear the flag that makes ``run`` return."""


class WorkerDeadError(TransferError):
    """The data worker has ended; the agent cannot go on and must be started again."""


class DataWorker:
    """Alternates between ``server.run`` and the calls of other threads.

    An exception from the loop is a bug in the agent. The worker logs it, fails all calls, reports
    it to ``on_death`` and ends.
    """

    def __init__(
        self,
        server: Server,
        *,
        spin_ns: int,
        on_death: Callable[[BaseException], None],
    ) -> None:
        """``on_death(error)`` runs in the worker's thread, as the last thing it does."""
        self._server = server
        self.spin_ns = spin_ns
        self._turn_ns = _TURN_NS
        self._on_death = on_death
        self._inbox: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._gate = threading.RLock()
        self._open = True
        self.wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread unless it has started or stopped, or raise ``CapacityError``."""
        with self._gate:
            if self._thread is not None or not self._open:
                return
            # A daemon, so that a main thread that dies is not kept waiting for it.
            thread = threading.Thread(target=self._run, name="kvlane-data", daemon=True)
            try:
                thread.start()
            except RuntimeError as error:
                raise CapacityError(
                    "Linux refuses the agent a thread; raise its limit of tasks or memory"
                ) from error
            self._thread = thread

    @property
    def thread_id(self) -> int | None:
        """Linux's id of the thread, once that has started."""
        return self._thread.native_id if self._thread else None

    def rest(self, is_resting: bool) -> None:
        """Take long turns from the next one on, for a server without sessions; or end that."""
        self._turn_ns = _RESTING_TURN_NS if is_resting else _TURN_NS

    def call[T](self, function: Callable[[], T]) -> Future[T]:
        """Run ``function`` in the worker; the future brings its result or its exception."""
        future: Future[T] = Future()
        with self._gate:
            if not self._open:
                raise WorkerDeadError("the agent's data worker has ended; start the agent again")
            self._inbox.append((future, function))
            if self._thread is None:
                self._run_calls()
            else:
                self._interrupt()
        return future

    def stop(self) -> None:
        """End the thread after the calls made so far, and wait for that."""
        with self._gate:
            self._open = False
            self._interrupt()
        if self._thread is not None:
            self._thread.join()
        os.close(self.wake_fd)

    def _run(self) -> None:
        try:
            self._loop()
        except BaseException as error:
            _log.critical("the data worker has died", exc_info=True)
            self._fail_calls(error)
            self._on_death(error)

    def _interrupt(self) -> None:
        """Make the server's loop return, whether it is busy or asleep."""
        self._server.interrupt(True)
        os.eventfd_write(self.wake_fd, 1)

    def _loop(self) -> None:
        while self._open or self._inbox:
            self._server.run(self.spin_ns, self._turn_ns, self.wake_fd)
            # Clear the flag before running the calls, so that a later call sets it again.
            self._server.interrupt(False)
            with suppress(BlockingIOError):
                os.eventfd_read(self.wake_fd)
            self._run_calls()

    def _run_calls(self) -> None:
        """Run the queued calls; calls that arrive meanwhile wait for the next turn."""
        for _ in range(len(self._inbox)):
            future, function = self._inbox.popleft()
            if not future.set_running_or_notify_cancel():
                continue
            try:
                future.set_result(function())
            except Exception as error:
                future.set_exception(error)

    def _fail_calls(self, cause: BaseException) -> None:
        with self._gate:
            self._open = False
        while self._inbox:
            future, _ = self._inbox.popleft()
            if future.set_running_or_notify_cancel():
                error = WorkerDeadError("the agent's data worker has died; see the agent's log")
                error.__cause__ = cause
                future.set_exception(error)
