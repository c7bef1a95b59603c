"""The supervisor of the agent's background loops, which logs, reports and restarts a failed one."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import NamedTuple

Loop = Callable[[], Awaitable[object]]
"""Runs until it is cancelled, or has nothing to do. It must bear a new start after any failure."""

FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 30.0
STEADY_S = 30.0
"""A loop that has run so long since its restart counts as sound. A scrape sees it before then."""
_CAUSE_CHARS = 200

_log = logging.getLogger(__name__)


class _Failure(NamedTuple):
    cause: str
    ends_s: float


class Supervisor:
    """Lives on the agent's event loop. Any thread may ask for ``causes``."""

    def __init__(
        self,
        clock_s: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
    ) -> None:
        self._clock_s, self._sleep = clock_s, sleep
        self._tasks: list[asyncio.Task[None]] = []
        self._failures: dict[str, _Failure] = {}

    def start(self, name: str, loop: Loop) -> None:
        """Keep a loop running until ``cancel``."""
        self._tasks.append(asyncio.create_task(self.keep(name, loop)))

    def cancel(self) -> None:
        """End the loops that ``start`` has begun."""
        for task in self._tasks:
            task.cancel()

    async def keep(self, name: str, loop: Loop) -> None:
        """Keep a loop running in the caller's task. The pause doubles while it fails again."""
        pause_s = FIRST_PAUSE_S
        while True:
            began_s = self._clock_s()
            try:
                await loop()
            except Exception as error:
                if self._clock_s() - began_s >= STEADY_S:
                    pause_s = FIRST_PAUSE_S
                _log.exception("the loop %r has failed, and restarts in %.0f s", name, pause_s)
                cause = f"the loop {name!r} has failed with {repr(error)[:_CAUSE_CHARS]}"
                self._failures[name] = _Failure(cause, self._clock_s() + pause_s + STEADY_S)
            else:
                return
            await self._sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    def causes(self) -> dict[str, str]:
        """Return the condition while a loop has lately failed."""
        now_s = self._clock_s()
        failed = {name: each for name, each in self._failures.copy().items() if now_s < each.ends_s}
        if not failed:
            return {}
        first, *others = failed
        also = f", and so have {', '.join(map(repr, others))}" if others else ""
        return {"loop_failed": failed[first].cause + also}


class LoopThread:
    """A loop that blocks, in a thread of its own. It starts at once, and ``watch`` supervises it.

    ``work`` returns when its owner tells it to. It must bear a new start after any failure.
    """

    def __init__(self, name: str, work: Callable[[], None]) -> None:
        self.name, self._work = name, work
        self._lock = threading.Lock()
        self._is_joined = self._is_failure_told = False
        self._start()

    async def watch(self) -> None:
        """The ``Loop`` of this thread: raise its failure, and at the next call start it anew."""
        with self._lock:
            if self._is_failure_told and not self._is_joined:
                self._start()
        if failure := await asyncio.wrap_future(self._ended):
            self._is_failure_told = True
            raise failure

    def join(self, timeout_s: float | None = None) -> bool:
        """Wait for work that was told to return; False after the timeout.

        Work that has failed starts once more, so that it can finish.
        """
        with self._lock:
            self._is_joined = True
        if self._await_end(timeout_s) and self._ended.result():
            self._start()
            self._await_end(timeout_s)
        return self._ended.done()

    def _await_end(self, timeout_s: float | None) -> bool:
        self._thread.join(timeout_s)
        if self._ended.done() and (failure := self._ended.result()) and not self._is_failure_told:
            _log.error("the loop %r has failed", self.name, exc_info=failure)
        return self._ended.done()

    def _start(self) -> None:
        ended: Future[Exception | None] = Future()
        ended.set_running_or_notify_cancel()

        def run() -> None:
            failure = None
            try:
                self._work()
            except Exception as error:
                failure = error
            ended.set_result(failure)

        thread = threading.Thread(target=run, name=f"kvlane-{self.name}", daemon=True)
        thread.start()
        self._thread, self._ended, self._is_failure_told = thread, ended, False
