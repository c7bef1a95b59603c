"""Tells a thread that has gone on without a poll from one that only waits for a processor."""

from __future__ import annotations

import time
from pathlib import Path
from typing import NamedTuple

ASLEEP_NS = 2_000_000
"""One sleep of this length is a pause. The C library's own waits are much shorter."""
BUSY_NS = 5_000_000
"""So much processor time is a pause too."""


class _Look(NamedTuple):
    time_ns: int
    is_asleep: bool
    processor_ns: int
    runs: int


def _look_at(thread: Path) -> _Look:
    time_ns = time.monotonic_ns()
    state = (thread / "stat").read_bytes().rpartition(b")")[2].split()[0]
    processor_ns, _, runs = map(int, (thread / "schedstat").read_bytes().split())
    return _Look(time_ns, state != b"R", processor_ns, runs)


class PauseClock:
    """Follows the thread whose sends are held, from its newest post on."""

    def __init__(self, pid: int, thread_id: int) -> None:
        self._thread = Path(f"/proc/{pid}/task/{thread_id}")
        self._first: _Look | None = None
        self._same_run: _Look | None = None
        """The first look since the thread was last given a processor."""

    def has_paused(self) -> bool:
        """Look at the thread. Without Linux's statistics of it, it never pauses."""
        try:
            look = _look_at(self._thread)
        except OSError:
            return False
        self._first = self._first or look
        if not (self._same_run and self._same_run.is_asleep and self._same_run.runs == look.runs):
            self._same_run = look
        has_slept = look.is_asleep and look.time_ns - self._same_run.time_ns >= ASLEEP_NS
        return has_slept or look.processor_ns - self._first.processor_ns >= BUSY_NS
