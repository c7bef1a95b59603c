"""Await offload work that runs in another thread. A cancelled call waits for the last write."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, TypeVar

from host_driver.command_queue.poller import LEAVE_LIMIT_S
from host_driver.offload.request import OffloadRequest

LEAST_CALLER_BYTES = 1 << 20
"""Smaller calls stay with the poller, whose caches are still warm when they end."""

T = TypeVar("T")


async def await_writer(writer: asyncio.Future[None], request: OffloadRequest) -> None:
    """Await a part of a call. A cancellation stops it, and is raised only after its last write."""
    try:
        await asyncio.shield(writer)
    except asyncio.CancelledError:
        request.is_cancelled = True
        while not writer.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([writer])
        raise


class _BlockingCall:
    """A call for the caller thread. Only its loop touches ``waiter`` and ``has_ended``."""

    __slots__ = ("error", "function", "has_ended", "loop", "result", "waiter")

    def __init__(self, function: Callable[[], Any]) -> None:
        self.function, self.loop = function, asyncio.get_running_loop()
        self.waiter: asyncio.Future[None] = self.loop.create_future()
        self.result: Any = None
        self.error: BaseException | None = None
        self.has_ended = False

    def end(self) -> None:
        self.has_ended = True
        if not self.waiter.done():
            self.waiter.set_result(None)


class CallerThread:
    """A thread that makes one blocking call at a time for event loops.

    The short path costs the host a fraction of the poller's way, but it blocks its caller. An
    executor with its futures would cost as much again as that call.
    """

    def __init__(self) -> None:
        self._calls: SimpleQueue[_BlockingCall | None] = SimpleQueue()
        self._lock = threading.RLock()
        self.is_taken = self._is_closed = False
        self._thread: threading.Thread | None = None

    async def run(self, function: Callable[[], T | None]) -> T | None:
        """Return the function's result; return None without calling if the thread is taken."""
        call = _BlockingCall(function)
        if not self._submit(call):
            return None
        try:
            await call.waiter
        except asyncio.CancelledError:
            while not call.has_ended:
                call.waiter = call.loop.create_future()
                with suppress(asyncio.CancelledError):
                    await call.waiter
            raise
        if call.error is not None:
            raise call.error
        result: T | None = call.result
        return result

    def _submit(self, call: _BlockingCall) -> bool:
        with self._lock:
            if self.is_taken:
                return False
            if self._thread is None:
                thread = threading.Thread(target=self._serve, name="kvlane-caller", daemon=True)
                thread.start()
                self._thread = thread
            self._calls.put(call)
            self.is_taken = True
        return True

    def close(self) -> None:
        """Take no more calls, and wait for the present one, which may still wipe a target."""
        with self._lock:
            self.is_taken = self._is_closed = True
            self._calls.put(None)
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(LEAVE_LIMIT_S)  # in a signal handler, it may wait for this thread

    def _serve(self) -> None:
        while self._make(self._calls.get()):
            pass

    def _make(self, call: _BlockingCall | None) -> bool:
        if call is None:
            return False
        try:
            call.result = call.function()
        except BaseException as error:
            call.error = error
        with self._lock:
            self.is_taken = self._is_closed
        with suppress(RuntimeError):  # the loop has closed
            call.loop.call_soon_threadsafe(call.end)
        return True
