"""The compiler's progress: shown to people, and respected by time limits."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable

from kvlane.base.seams import Clock
from kvlane.kernels.jit import folder

LOG_EVERY_NS = 15_000_000_000
_ERASE_LINE = "\r\x1b[K"

Say = Callable[[str], None]


def to_stderr(line: str) -> None:
    """Print a line for a program that has not set up logging."""
    _write(f"kvlane: {line}\n")


def _write(text: str) -> None:
    with contextlib.suppress(AttributeError, OSError, ValueError):  # a daemon may have no stderr
        sys.stderr.write(text)
        sys.stderr.flush()


def _is_terminal() -> bool:
    try:
        return sys.stderr.isatty()
    except (AttributeError, ValueError):
        return False


class Progress:
    """A count of compiled kernels: one changing line in a terminal, else a line every 15 s."""

    def __init__(self, total: int, say: Say, clock: Clock = time.monotonic_ns) -> None:
        self.done = 0
        self._total = total
        self._say = say
        self._clock = clock
        self._started_ns = self._said_ns = clock()

    def show(self) -> None:
        """Show the count, if that is due."""
        now_ns = self._clock()
        seconds = (now_ns - self._started_ns) // 1_000_000_000
        line = f"compiling kernels: {self.done} of {self._total} done, {seconds} s"
        if _is_terminal():
            _write(f"{_ERASE_LINE}kvlane: {line}")
        elif now_ns - self._said_ns >= LOG_EVERY_NS:
            self._said_ns = now_ns
            self._say(line)

    def erase(self) -> None:
        """Free the terminal's line for other text."""
        if _is_terminal():
            _write(_ERASE_LINE)


class Patience:
    """A time limit that starts again whenever a process with our cache folder compiles."""

    def __init__(self, limit_ns: int, clock: Clock = time.monotonic_ns) -> None:
        self._limit_ns = limit_ns
        self._clock = clock
        self._movement = folder.movement()
        self._deadline_ns = clock() + limit_ns

    def is_over(self) -> bool:
        """True when nothing was compiled for the whole limit."""
        now_ns = self._clock()
        if (movement := folder.movement()) != self._movement:
            self._movement, self._deadline_ns = movement, now_ns + self._limit_ns
        return now_ns >= self._deadline_ns
