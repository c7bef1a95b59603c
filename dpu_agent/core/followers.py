"""The engines that a clear must tell: those with a session, and those that have just lost one.

An agent without files forgets its clears at a restart. So a clear ends only when each engine has
returned, or has been away for ``CLEAR_WAIT_S``. Such an engine takes a restart for a clear.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from dpu_agent.base.interface import Applicant
from kvlane.limits import CLEAR_WAIT_S

_MOST_REMEMBERED = 1 << 16


@dataclass(slots=True, eq=False)
class _Follower:
    who: Applicant
    awaited_until_s: float = math.inf


class Followers:
    """The agent's loop calls."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._present: set[_Follower] = set()
        self._away: dict[_Follower, tuple[str, str]] = {}
        """Each one's client name and namespace, in the order of leaving."""

    @contextmanager
    def watching(self, client_name: str, who: Applicant | None) -> Iterator[None]:
        """Count a session whose host has got its generation. It replaces one that has ended."""
        if who is None or not who.follows_clears:
            yield
            return
        name, follower = (client_name, who.namespace), _Follower(who)
        if former := next((each for each, its in self._away.items() if its == name), None):
            former.awaited_until_s = -math.inf
            del self._away[former]
        self._present.add(follower)
        try:
            yield
        finally:
            self._present.remove(follower)
            follower.awaited_until_s = self._now_s() + CLEAR_WAIT_S
            self._away[follower] = name
            self._forget_oldest()

    def _forget_oldest(self) -> None:
        while self._away:
            oldest = next(iter(self._away))
            if oldest.awaited_until_s > self._now_s() and len(self._away) <= _MOST_REMEMBERED:
                return
            del self._away[oldest]

    def awaited(self, only: Callable[[Applicant], bool]) -> Callable[[], bool]:
        """Return a test of whether any of some engines has yet to open a new session."""
        chosen = [each for each in (*self._present, *self._away) if only(each.who)]
        return lambda: any(each.awaited_until_s > self._now_s() for each in chosen)
