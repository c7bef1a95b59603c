"""The members through which a newcomer has joined, until the whole cluster knows it.

It may have joined a side that is cut off, and have copies of that side's data. The other side names
only its sponsors as away. So it has missed whatever they have missed, unless it has learnt that.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kvlane.cluster.limits import NEVER
from kvlane.cluster.roster import Roster
from kvlane.cluster.v1.gossip_pb2 import Deletion, ForgottenRun, Journal

_MOST_SPONSORS = 32
_KNOWN_AFTER_MS = 60_000
"""In this time without an absent member, a partition is noticed or its deletions are learnt."""


class Sponsors:
    """A part of the journal of deletions."""

    def __init__(self, saved: Journal) -> None:
        self.learnt = dict(saved.sponsors)
        """For each sponsor, the highest stamp among the learnt deletions that name it as away."""
        self._oldest_stamp = NEVER if self.learnt or not saved.custody else 0
        self._is_complete, self._complete_ms = False, 0

    def add(
        self,
        identity: int,
        answer: Journal,
        deletions: Iterable[Deletion],
        forgotten_for: Mapping[int, int],
    ) -> None:
        """Add a member that is older than the sponsors so far, since those may be newcomers too.

        The last two arguments are this journal's, which may have more than that member's.
        """
        if not (answer.is_current and 0 < answer.base_stamp < self._oldest_stamp):
            return
        self._oldest_stamp = answer.base_stamp
        offered = [(identity, answer.learnt_stamp), *sorted(answer.sponsors.items())]
        unknown = [each for each in offered if each[0] not in self.learnt]
        for name, stamp in unknown[: _MOST_SPONSORS - len(self.learnt)]:
            forgotten = forgotten_for.get(name, 0), answer.forgotten_for.get(name, 0)
            self.learnt[name] = max(stamp, *forgotten)
        for deletion in deletions if unknown else ():
            self.note(deletion)

    def note(self, deletion: Deletion) -> None:
        """Take in a deletion that this member has learnt."""
        for name in deletion.away:
            if name in self.learnt:
                self.learnt[name] = max(self.learnt[name], deletion.stamp)

    def are_given_up(self, answer: Journal, known_runs: Mapping[int, ForgottenRun]) -> bool:
        """Return whether a journal has forgotten a farewell that they have missed."""
        for run in answer.forgotten_runs:
            if run.identity in self.learnt and run.clock_ms < answer.horizon_ms:
                own = known_runs.get(run.boot)
                if own is None or own.incarnation < run.incarnation:
                    return True
                if own.incarnation == run.incarnation and own.clock_ms >= answer.horizon_ms:
                    return True  # this member has heard of it too late
        return False

    def follow(self, roster: Roster) -> None:
        """Take in whether all members are present."""
        self._is_complete = bool(self.learnt) and not roster.away()

    def advance(self, passed_ms: int) -> None:
        """Let time pass."""
        self._complete_ms = self._complete_ms + passed_ms if self._is_complete else 0
        if self._complete_ms > _KNOWN_AFTER_MS:
            self.end()

    def end(self) -> None:
        """Go on without sponsors, since the others name this member itself."""
        self.learnt, self._oldest_stamp = {}, 0
