"""The thread of one directory: it reclaims when it is woken, and does the slow upkeep."""

from __future__ import annotations

import time
from collections.abc import Callable

from dpu_agent.base.rate_limiter import RateLimiter
from dpu_agent.base.supervisor import LoopThread
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.ssd.reclaimer import Reclaimer

_TIDY_EVERY_S = 0.5
_REVIVE_EVERY_S = 5.0


class ReclaimThread:
    """Starts on construction."""

    def __init__(
        self,
        log: SegmentLog,
        number: int,
        reclaimer: Reclaimer,
        *,
        press: Callable[[], None],
        tidy_bytes_per_s: int,
    ) -> None:
        """``number`` is the directory's. ``press()`` wakes the tier thread."""
        self._log = log
        self._number = number
        self._reclaimer = reclaimer
        self._press = press
        self._tidy_bytes = max(1, int(tidy_bytes_per_s * _TIDY_EVERY_S))
        self._limiter = RateLimiter.full(tidy_bytes_per_s)
        self._revived_at_s = time.monotonic()
        self._is_stopping = False
        self.thread = LoopThread(f"compaction-{number}" if number else "compaction", self._run)

    def stop(self) -> None:
        """Stop the thread after its current step."""
        self._is_stopping = True
        self._reclaimer.wakeup.set()
        self.thread.join()

    def _run(self) -> None:
        tidied_at_s = time.monotonic()
        while not self._is_stopping:
            self._reclaimer.wakeup.wait(_TIDY_EVERY_S)
            self._reclaimer.wakeup.clear()
            if self._is_stopping:
                return
            if self._reclaimer.step():
                self._press()
            if time.monotonic() >= tidied_at_s + _TIDY_EVERY_S:
                self._tidy()
                tidied_at_s = time.monotonic()

    def _tidy(self) -> None:
        if not self._log.troubles():
            self._revived_at_s = time.monotonic()
        elif time.monotonic() >= self._revived_at_s + _REVIVE_EVERY_S:
            self._log.compactors[self._number].revive()
            self._revived_at_s = time.monotonic()
            self._press()
        budget_bytes = self._tidy_bytes if self._limiter.is_open(time.monotonic_ns()) else 0
        if moved_bytes := self._reclaimer.tidy(budget_bytes):
            self._limiter.take(moved_bytes)
            self._press()
