"""The members through which a newcomer has joined, until the whole cluster knows it.

It may have joined a side that is cut off, and have copies of that side's data. The other side names
only its sponsors as away. So it has missed whatever they have missed, unless it has learnt that.
Nor does the other side's drop wait for it, unless that side knows a member beside it.

Invariants:
- A member that all know has no sponsors, and keeps no list of who knows whom.
- The answers of at most 32 peers are kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from dpu_agent.cluster.protocol.limits import NEVER
from dpu_agent.cluster.protocol.membership.roster import Roster, Rumor
from kvlane.cluster.v1.gossip_pb2 import Deletion, ForgottenRun, Journal

_MOST_SPONSORS = 32
_KNOWN_AFTER_MS = 60_000
"""In this time without an absent member, a partition is noticed or its deletions are learnt."""
_LONGEST_STEP_MS = 5000
"""A member that is paused notices no partition, so a longer step does not count."""


class Sponsors:
    """A part of the journal of deletions."""

    def __init__(self, saved: Journal, identity: int) -> None:
        self.learnt = dict(saved.sponsors)
        """For each sponsor, the highest stamp among the learnt deletions that name it as away."""
        self._oldest_stamp = NEVER if self.learnt or not saved.custody else 0
        self._is_complete, self._complete_ms = False, 0
        self.known_by = {identity, *saved.known_by} if self._oldest_stamp else set()
        """The members that surely know this one; empty once all do."""
        self._peers_known_by: dict[int, set[int]] = {}
        """The same for the peers that have answered last."""
        self._staying: set[int] = set()
        self._stayed_ms = _KNOWN_AFTER_MS

    def _assert_invariants(self) -> None:
        if not self._oldest_stamp:
            assert not self.learnt
            assert not self.known_by
            assert not self._peers_known_by
        assert len(self._peers_known_by) <= _MOST_SPONSORS

    def meet(self, identity: int, answer: Journal | None = None) -> None:
        """Take in that a member has asked for this journal, or has answered with its own."""
        if not self.known_by:
            return
        self.known_by.add(identity)
        if answer is not None:
            self._peers_known_by.pop(identity, None)
            self._peers_known_by[identity] = set(answer.known_by)
            if len(self._peers_known_by) > _MOST_SPONSORS:
                del self._peers_known_by[next(iter(self._peers_known_by))]
        self._assert_invariants()

    def is_known(self, peer: Rumor, members: Sequence[Rumor]) -> bool:
        """Return whether a peer has said that all these members know it."""
        if (known_by := self._peers_known_by.get(peer.identity)) is None:
            return False
        return not known_by or all(each.identity in known_by for each in members)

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
        self._assert_invariants()

    def note(self, deletion: Deletion) -> None:
        """Take in a deletion that this member has learnt."""
        for name in deletion.away:
            if name in self.learnt:
                self.learnt[name] = max(self.learnt[name], deletion.stamp)

    def drop(self, identity: int) -> None:
        """Go on without one sponsor."""
        self.learnt.pop(identity, None)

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
        """Take in which members are present."""
        self._is_complete = bool(self.learnt) and not roster.away()
        if not self.learnt:
            return
        present = {each.identity for each in roster.by_boot.values()}
        self._staying &= present
        if self._stayed_ms >= _KNOWN_AFTER_MS:
            if self._staying:  # at the start, the roster may still lack members
                listed = {each.identity for each in roster.members.values()}
                self.known_by = (self.known_by | self._staying) & listed
            self._staying, self._stayed_ms = present, 0

    def advance(self, passed_ms: int) -> None:
        """Let time pass."""
        passed_ms = min(passed_ms, _LONGEST_STEP_MS)
        self._stayed_ms += passed_ms
        self._complete_ms = self._complete_ms + passed_ms if self._is_complete else 0
        if self._complete_ms > _KNOWN_AFTER_MS:
            self.end()
        self._assert_invariants()

    def end(self) -> None:
        """Go on without sponsors, since the others name this member itself."""
        self.learnt, self._oldest_stamp = {}, 0
        self.known_by, self._peers_known_by = set(), {}
