"""Jobs that run side by side, and end with the block that has started them.

Invariants:
- At most ``most`` jobs run, also with several callers of ``start``.
- No job starts once the error of another is noted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class Jobs:
    """An ``async with`` block waits for its jobs. An error or a cancellation cancels them all."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._running: dict[asyncio.Task[object], None] = {}
        """A set would cancel them in an order that no simulation can repeat."""
        self._one_ended = asyncio.Event()
        self._error: BaseException | None = None

    def _assert_invariants(self) -> None:
        assert len(self._running) <= self._most
        assert self._error is None

    async def __aenter__(self) -> Jobs:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                await self.finish()
        finally:
            if tasks := [task for task in self._running if task.cancel()]:
                await asyncio.wait(tasks)

    async def start[**P](
        self, job: Callable[P, Coroutine[Any, Any, object]], *arguments: P.args, **named: P.kwargs
    ) -> None:
        """Start a job as soon as fewer than ``most`` run, or raise the error of an earlier one."""
        await self._await_fewer(self._most)
        self._running[task := asyncio.ensure_future(job(*arguments, **named))] = None
        task.add_done_callback(self._note_end)
        self._assert_invariants()

    async def finish(self) -> None:
        """Wait for the running jobs, or raise the error of one."""
        await self._await_fewer(1)

    async def _await_fewer(self, count: int) -> None:
        while len(self._running) >= count and self._error is None:
            self._one_ended.clear()
            await self._one_ended.wait()
        if self._error is not None:
            raise self._error

    def _note_end(self, task: asyncio.Task[object]) -> None:
        del self._running[task]
        # A job that was cancelled from elsewhere has not done its work, so the block must fail.
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        self._error = self._error or error
        self._one_ended.set()
