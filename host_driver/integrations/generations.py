"""Judges by each new session whether an engine's own blocks were cleared.

| the agent's record of clears | the engine's blocks |
| --- | --- |
| has a clear that the engine has not followed | are cleared: it must drop them |
| began after the engine last heard from an agent | are doubtful: it may use them, but saves none |
| else | stay as they are |

Both of the first raise the generation, and a link sends no save of a former one. There is no doubt
before the first agent, or after one whose blocks have ended with it: a later clear can then have
taken no block that the engine has loaded or saved.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from random import SystemRandom
from typing import NamedTuple

from kvlane.control.v1.control_pb2 import ClearTimes
from kvlane.limits import MAX_DOUBT_S

_REMEMBERED = 64
"""The records and the generations that an engine recognises."""

_logger = logging.getLogger(__name__)


class Generation(NamedTuple):
    """The state of one link, or the highest of several."""

    number: int = 0
    """Saves have this number once the engine keeps its older blocks out of them."""
    cleared: int = 0
    """The number that the last clear has brought."""

    def joined(self, *others: Generation) -> Generation:
        """Return the state of an engine that has all these links."""
        return Generation(*(max(each) for each in zip(self, *others, strict=True)))


class Generations:
    """Follows the sessions of one link. Times are those of a monotonic clock."""

    def __init__(self, now_s: float) -> None:
        self.present = Generation()
        self.was_cleared = False
        """Whether an agent has told of a clear, however long ago that was."""
        self.withheld_saves = 0
        self._saved = 0
        self._empty_s = now_s
        """The engine has no block from before this time that a clear could still concern."""
        self._starts = deque[int](maxlen=_REMEMBERED)
        self._told = deque[int](maxlen=_REMEMBERED)

    def hear(self, told: int, times: ClearTimes, now_s: float, heard_s: float | None) -> bool:
        """Judge a session whose generation is ``told``, and return whether it causes doubt.

        An agent last answered at ``heard_s``, so no clear before then is missed. It is None while
        the engine can have no blocks.
        """
        is_met, is_news = times.start_ms in self._starts, told != 0 and told not in self._told
        if not is_met:
            self._starts.append(times.start_ms)
        if is_news:
            self._told.append(told)
        self.was_cleared |= is_news
        if heard_s is None:
            return False
        # Only differences of the agent's times count, because its clock may differ from this one.
        cleared_s = now_s - (times.now_ms - times.cleared_ms) / 1000
        start_s = now_s - (times.now_ms - times.start_ms) / 1000
        if is_news and (is_met or cleared_s >= self._empty_s):
            number, self._empty_s = self._after(told), now_s
            self.present = Generation(number, number)
        elif not is_met and times.start_ms and start_s > heard_s:
            self.present = Generation(self._after(times.start_ms), self.present.cleared)
            _logger.warning(
                "kvlane: the agent's record of clears is new, so this engine keeps its blocks, but "
                "saves none of them; give the agent a state.directory that outlasts its restarts"
            )
            return True
        return False

    def admits(self, number: int | None) -> bool:
        """Return whether a save of a generation may be sent. One without any always may."""
        if number is not None and number < self.present.number:
            self.withheld_saves += 1
            return False
        self._saved = max(self._saved, number or 0)
        return True

    def _after(self, number: int) -> int:
        """An engine's links may have agents whose clocks differ, and its saves have the highest of
        their numbers. Saves with this very number show that it has followed this event."""
        return max(number, self.present.number + 1, self._saved + (self._saved != number))


def highest_of(links: Iterable[Generations]) -> Generation:
    """Return the state of an engine that has several links."""
    return Generation().joined(*(link.present for link in links))


class WholeCache:
    """Times the drops of an engine that cannot tell its doubtful blocks from its new ones.

    Such an engine saves nothing while in doubt. It drops its cache within ``MAX_DOUBT_S`` of the
    first save that this costs. Replicas draw different times, so the first refills the agent.
    """

    def __init__(
        self, links: Sequence[Generations], clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._links, self._clock_s = links, clock_s
        self._number = self._withheld_saves = 0
        self._drop_s: float | None = None

    def generation(self) -> int:
        """Return the generation from before which the engine must drop its blocks."""
        told = highest_of(self._links)
        withheld = sum(link.withheld_saves for link in self._links)
        if told.number > self._number:
            if self._drop_s is None and withheld > self._withheld_saves:
                self._drop_s = self._clock_s() + SystemRandom().uniform(0.5, 1) * MAX_DOUBT_S
            is_late = self._drop_s is not None and self._clock_s() >= self._drop_s
            if told.cleared > self._number or is_late:
                self._number, self._drop_s = max(self._number, told.number), None
        self._withheld_saves = withheld
        return self._number
