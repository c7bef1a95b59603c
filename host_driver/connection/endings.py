"""Wake an event loop once for many operations that end in another thread."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from typing import Any


class Endings:
    """Resolves the futures of one loop in batches, because each wake-up costs a system call."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._ended: deque[asyncio.Future[None]] = deque()
        self._told = False
        """True while a call of ``_resolve`` is scheduled."""

    def tell(self, future: asyncio.Future[None]) -> None:
        """Resolve a future in its loop. Any thread may call."""
        self._ended.append(future)
        if self._told:
            return
        self._told = True
        # The loop may be closed by now, when its task was cancelled before.
        with contextlib.suppress(RuntimeError):
            self.loop.call_soon_threadsafe(self._resolve)

    def _resolve(self) -> None:
        self._told = False  # first, so that a later ending schedules a new call
        try:
            while self._ended:
                if not (future := self._ended[0]).done():
                    future.set_result(None)
                self._ended.popleft()
        except BaseException:  # a signal's handler has raised, and the loop may run again
            self.loop.call_soon(self._resolve)
            raise


async def outlast(work: asyncio.Future[Any], error: BaseException) -> None:
    """Wait for work on a caller's buffers before ``error`` ends the call, however often it is
    cancelled. A coroutine that is being closed cannot wait."""
    while not (work.done() or isinstance(error, GeneratorExit)):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.wait([work])
