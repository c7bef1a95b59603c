"""Tasks: long work in a thread of its own, with progress, a rate limit and a way to stop it."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable

from dpu_agent.base.rate_limiter import RateLimiter
from dpu_agent.segments.requests import Advance
from kvlane.control.v1.durability_pb2 import TaskOutcome, TaskProgress
from kvlane.errors import CapacityError, KvlaneError, StorageError

Work = Callable[[Advance], TaskOutcome]
_BURST_S = 1.0
_log = logging.getLogger(__name__)


class StoppedTaskError(StorageError):
    """The task's caller has left, or the agent is stopping."""


class LongTask:
    """One run of some work. ``ended`` belongs to the agent's loop."""

    def __init__(self, name: str, work: Work, bytes_per_s: int) -> None:
        self.name, self._bytes_per_s = name, bytes_per_s
        self._done_bytes = self._total_bytes = 0
        self._stop = threading.Event()
        self._limiter = RateLimiter(time.monotonic(), _BURST_S)
        loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[TaskOutcome] = loop.create_future()
        self.ended.add_done_callback(self._log_end)

        def run() -> None:
            try:
                loop.call_soon_threadsafe(self.ended.set_result, work(self._advance))
            except BaseException as error:
                failure = error if isinstance(error, Exception) else StoppedTaskError("stopped")
                loop.call_soon_threadsafe(self.ended.set_exception, failure)

        threading.Thread(target=run, name=f"kvlane-{name}", daemon=True).start()

    def _advance(self, done_bytes: int, total_bytes: int) -> None:
        """Note progress, and wait for the rate limit; without a total, only look for a stop."""
        moved_bytes = 0
        if total_bytes:
            moved_bytes = max(done_bytes - self._done_bytes, 0)
            self._done_bytes, self._total_bytes = done_bytes, total_bytes
        now_s = time.monotonic()
        paid_s = self._limiter.charge(moved_bytes, self._bytes_per_s, now_s)
        if self._stop.wait(max(paid_s - now_s, 0)):
            raise StoppedTaskError(f"the task {self.name} was stopped; run it again")

    def stop(self) -> None:
        """End the work at its next step."""
        self._stop.set()

    @property
    def progress(self) -> TaskProgress:
        """The bytes that are done."""
        done, total = self._done_bytes, self._total_bytes
        return TaskProgress(task=self.name, done_bytes=done, total_bytes=total)

    def _log_end(self, ended: asyncio.Future[TaskOutcome]) -> None:
        if (error := ended.exception()) is None:
            outcome = ended.result()
            told = [f"{name} {count}" for name, count in sorted(outcome.figures.items())]
            _log.info("%s %s: %s", self.name, outcome.backup or "has ended", ", ".join(told))
            level = logging.WARNING if outcome.is_flawed else logging.INFO
            for note in outcome.notes:
                _log.log(level, "%s: %s", self.name, note)
        elif isinstance(error, StoppedTaskError):
            _log.warning("%s", error)
        else:
            unforeseen = None if isinstance(error, KvlaneError) else error
            _log.error("%s has failed: %s", self.name, error, exc_info=unforeseen)


class LongTasks:
    """At most one task runs in each group."""

    def __init__(self) -> None:
        self._tasks: dict[str, LongTask] = {}
        self.is_stopping = False

    @property
    def running(self) -> list[LongTask]:
        """The tasks that have not ended."""
        return [task for task in self._tasks.values() if not task.ended.done()]

    def start(self, group: str, name: str, work: Work, bytes_per_s: int) -> LongTask:
        """Begin a task, or raise ``CapacityError`` if its group has one."""
        if self.is_stopping:
            raise StoppedTaskError("the agent is stopping; start it again")
        if (former := self._tasks.get(group)) in self.running:
            raise CapacityError(
                f"the task {former.name} is running; wait until `kvlane storage status` shows "
                f"its end"
            )
        self._tasks[group] = LongTask(name, work, bytes_per_s)
        return self._tasks[group]

    async def stop(self) -> None:
        """End all tasks, and wait for them."""
        self.is_stopping = True
        for task in (running := self.running):
            task.stop()
        if running:
            await asyncio.wait([task.ended for task in running])
