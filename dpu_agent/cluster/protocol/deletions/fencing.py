"""Decides whether a member may serve. One that may have missed a deletion is **fenced**.

``TRANSITIONS`` is the state table, and ``REASONS`` has the causes that an operator is told.

Invariants:
- The standing changes only by a row of the table.
- A current member has a base stamp, is not given up, and has finished its restore and its upgrade.
- An outdated member stays beyond the journals' reach until it is admitted.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum, auto

from dpu_agent.cluster.protocol.deletions.custody import Custody
from dpu_agent.cluster.protocol.deletions.deletion_log import DeletionLog
from dpu_agent.cluster.protocol.deletions.farewells import Farewells
from dpu_agent.cluster.protocol.deletions.sponsors import Sponsors
from dpu_agent.cluster.protocol.membership.roster import Roster, Rumor
from dpu_agent.cluster.protocol.stamps import StampClock
from kvlane.cluster.v1.gossip_pb2 import Deletion, ForgottenRun, Journal, Member

GIVEN_UP_MS = -1
"""The ``current_until_ms`` of files that no journal can bring up to date."""


class Standing(Enum):
    """Whether a member may serve its blocks."""

    CURRENT = auto()
    WAITING = auto()
    """It has not heard yet all journals that may have deletions for it."""
    OUTDATED = auto()
    """Its deletions are forgotten, or it was given up; only an operator can decide."""
    LEFT = auto()
    """It had handed everything over, so it drops its blocks."""


class Event(Enum):
    """The inputs of the state table."""

    HEARD_ENOUGH = auto()
    """It has learnt all deletions that it has missed, and no other member has its files."""
    BEYOND_REACH = auto()
    """The journals have forgotten the time since it was last current."""
    GIVEN_UP = auto()
    """It was forgotten, has missed a deletion that is forgotten, or has a clone's files."""
    HAD_LEFT = auto()
    """It had left the cluster for good."""
    ADMITTED = auto()
    """Its blocks are dropped, or an operator keeps them."""


TRANSITIONS: Mapping[Standing, Mapping[Event, Standing]] = {
    Standing.CURRENT: {
        Event.GIVEN_UP: Standing.OUTDATED,
        Event.ADMITTED: Standing.CURRENT,
    },
    Standing.WAITING: {
        Event.HEARD_ENOUGH: Standing.CURRENT,
        Event.BEYOND_REACH: Standing.OUTDATED,
        Event.GIVEN_UP: Standing.OUTDATED,
        Event.HAD_LEFT: Standing.LEFT,
        Event.ADMITTED: Standing.CURRENT,
    },
    Standing.OUTDATED: {
        Event.BEYOND_REACH: Standing.OUTDATED,
        Event.GIVEN_UP: Standing.OUTDATED,
        Event.HAD_LEFT: Standing.LEFT,
        Event.ADMITTED: Standing.CURRENT,
    },
    Standing.LEFT: {
        Event.HAD_LEFT: Standing.LEFT,
        Event.ADMITTED: Standing.CURRENT,
        # These follow a cancelled drain.
        Event.HEARD_ENOUGH: Standing.CURRENT,
        Event.BEYOND_REACH: Standing.OUTDATED,
        Event.GIVEN_UP: Standing.OUTDATED,
    },
}


class Reason(Enum):
    """The cause of a fence. Each value begins a row of the manual's table of fenced nodes."""

    CLONE = "has a clone of the disk"
    OUTDATED = "was forgotten, or down for longer"
    FILES_REFUSE = "has SSDs that take no deletion"
    SILENT_TWIN = "has the disk of a silent node"
    UNHEARD = "waits for a node"


REASONS: Mapping[Reason, tuple[Standing, ...]] = {
    Reason.CLONE: (Standing.WAITING, Standing.OUTDATED),
    Reason.OUTDATED: (Standing.OUTDATED,),
    Reason.FILES_REFUSE: (Standing.WAITING,),
    Reason.SILENT_TWIN: (Standing.WAITING,),
    Reason.UNHEARD: (Standing.WAITING,),
}
"""The standings in which each reason is told. The first that applies counts."""


class Fencing:
    """One member's standing, and the facts from which its events follow."""

    def __init__(
        self, me: Member, saved: Journal | None, *, clock: StampClock, log: DeletionLog
    ) -> None:
        state = saved or Journal()
        self._clock = clock
        self._log = log
        self._files_id = me.files_id
        self._identity = me.files_id or me.boot
        self.standing = Standing.CURRENT if saved is None else Standing.WAITING
        self.has_left = state.has_left
        self.is_founding = state.is_founding or not state.serial
        """True for new files, until their member has found its cluster or founded one."""
        self.base_stamp = clock.new_stamp() if saved is None else state.base_stamp
        """The stamp of what this member has had without one; 0 until it is first current."""
        self._current_until_ms = state.current_until_ms
        self._is_upgrading = state.is_upgrading or bool(state.serial and not state.stamp)
        self._restored_stamp = state.restored_stamp
        self._learnt_stamp = state.learnt_stamp
        self._knows_clock = saved is not None
        self.custody = Custody(me, state)
        self.sponsors = Sponsors(state, self._identity)
        self.farewells = Farewells(me.boot, state)
        self._note_forgotten_runs(state.forgotten_runs)

    def _take(self, event: Event) -> None:
        row = TRANSITIONS[self.standing]
        assert event in row, (self.standing, event)
        self.standing = row[event]
        if event is Event.GIVEN_UP:
            self._current_until_ms = GIVEN_UP_MS
        elif self.is_current:
            self._become_current()
        self._assert_invariants()

    def _assert_invariants(self) -> None:
        if self.is_current:
            assert self.base_stamp
            assert self._current_until_ms != GIVEN_UP_MS
            assert not self._restored_stamp
            assert not self._is_upgrading
        assert self.standing is not Standing.OUTDATED or self._is_beyond_reach()

    @property
    def is_current(self) -> bool:
        """True if the member has missed no confirmed deletion."""
        return self.standing is Standing.CURRENT

    def reason(self, roster: Roster, *, files_refuse: bool) -> Reason:
        """Return why the member does not serve. One that is about to serve counts as waiting."""
        twin = self.twin(roster)
        applies = {
            Reason.CLONE: twin is not None and not twin.is_away,
            Reason.FILES_REFUSE: files_refuse,
            Reason.SILENT_TWIN: twin is not None,
        }
        standing = Standing.OUTDATED if self.standing is Standing.OUTDATED else Standing.WAITING
        possible = (reason for reason, standings in REASONS.items() if standing in standings)
        return next(reason for reason in possible if applies.get(reason, True))

    def state(self) -> Journal:
        """Return its fields of the journal's state."""
        return Journal(
            current_until_ms=self._current_until_ms,
            custody=sorted(self.custody.held),
            awaited=sorted(self.custody.awaited),
            is_current=self.is_current,
            has_left=self.has_left,
            is_founding=self.is_founding,
            runs=self.farewells.runs,
            given_up_runs=self.farewells.given_up,
            returned_runs=self.farewells.returned,
            forgotten_runs=self.farewells.forgotten.values(),
            base_stamp=self.base_stamp,
            sponsors=self.sponsors.learnt,
            known_by=sorted(self.sponsors.known_by),
            learnt_stamp=self._learnt_stamp,
            restored_stamp=self._restored_stamp,
            is_upgrading=self._is_upgrading,
        )

    # The membership, the time and the operator

    def follow(self, roster: Roster, *, awaits_seed: bool) -> None:
        """Bring the standing up to date."""
        if roster.peers:
            self.farewells.note_meeting()
        self.sponsors.follow(roster)
        self.custody.follow(roster, is_current=self.is_current)
        if self.is_current:
            return
        if self.has_left:
            self._take(Event.HAD_LEFT)
        elif self._is_beyond_reach():
            self._take(Event.BEYOND_REACH)
        elif self._has_heard_enough(roster, awaits_seed) and not self.twin(roster):
            self._take(Event.HEARD_ENOUGH)

    def advance(self, passed_ms: int) -> None:
        """Let time pass, as it has for the log."""
        if self.is_current:
            self.sponsors.advance(passed_ms)
            self._keep_current()

    def admit(self) -> None:
        """Serve with whatever blocks there are. The journal may have gaps, so it has no custody."""
        self._take(Event.ADMITTED)
        self.has_left = False
        self._learnt_stamp = self._clock.read()
        self.custody.clear()
        self.sponsors.end()
        self.farewells.drop_earlier_runs()

    def note_leaving(self, *, has_left: bool) -> None:
        """Note that the member has handed everything over for good, or has taken that back."""
        self.has_left = has_left

    def end_founding(self) -> None:
        """Note that the member has found its cluster, or has founded one."""
        self.is_founding = False

    def twin(self, roster: Roster) -> Rumor | None:
        """Return a member that may serve from the same files, or from a copy of them."""
        others = (each for each in roster.members.values() if each is not roster.me)
        twins = (each for each in others if each.member.files_id == self._files_id != 0)
        return next((each for each in twins if each.may_serve_beside(roster.me)), None)

    def unheard(self, roster: Roster) -> set[int]:
        """Return the files whose journals this member still needs, unless one vouches for it."""
        return self.custody.unheard(roster, is_restored=bool(self._restored_stamp))

    def _has_heard_enough(self, roster: Roster, awaits_seed: bool) -> bool:
        return self.custody.has_heard_enough(
            roster, is_restored=bool(self._restored_stamp), awaits_seed=awaits_seed
        )

    def _is_beyond_reach(self) -> bool:
        if self._restored_stamp and self._current_until_ms != GIVEN_UP_MS:
            return self._restored_stamp < self._log.forgotten_stamp
        return self._current_until_ms < self._log.horizon_ms

    def _become_current(self) -> None:
        if self._is_upgrading:
            self._learnt_stamp = self._clock.read()
        self._is_upgrading = False
        self._restored_stamp = 0
        self.base_stamp = self.base_stamp or self._clock.new_stamp()
        self._keep_current()

    def _keep_current(self) -> None:
        self._log.raise_times(self._log.horizon_ms, 0)
        self._current_until_ms = self._log.clock_ms

    def _outdate(self) -> None:
        if not self.has_left:
            self._take(Event.GIVEN_UP)

    # Deletions and farewells

    def learnt(self) -> dict[int, int]:
        """Return the newest learnt deletion among those that name this member, or each sponsor."""
        return self.sponsors.learnt | {self._identity: self._learnt_stamp}

    def was_away_for(self, deletion: Deletion) -> bool:
        """Return whether a deletion names this member as away."""
        return self._identity in deletion.away

    def must_apply(self, deletion: Deletion) -> bool:
        """Return whether a missed deletion concerns this member.

        Where a deletion or the blocks have no stamps, only those for which it was away count.
        """
        is_ordered = bool(deletion.stamp) and not self._is_upgrading
        if deletion.clock_ms < self._log.horizon_ms:  # this journal may have overflowed on its own
            return self.was_away_for(deletion) and is_ordered
        return self.was_away_for(deletion) or is_ordered

    def note_deletion(self, deletion: Deletion) -> None:
        """Take in a deletion that the member has learnt."""
        if self.was_away_for(deletion):
            self._learnt_stamp = max(self._learnt_stamp, deletion.stamp)
        self.sponsors.note(deletion)
        if deletion.is_farewell:
            self.custody.release(deletion.away)
            boot = deletion.id
            is_news = boot in self.farewells.runs or not (
                self.is_current or boot in self.farewells.given_up
            )
            if is_news and self.was_away_for(deletion):
                self.give_up(boot)

    def give_up(self, boot: int) -> None:
        """Fence these files, because a run on them is forgotten."""
        self.farewells.give_up(boot)
        self._outdate()

    def note_forgotten_member(self, member: Rumor) -> None:
        """Remember a member that was forgotten while it may have been running."""
        if member.may_run_forgotten and self.is_current and self._knows_clock:
            run = ForgottenRun(
                boot=member.boot,
                clock_ms=self._log.clock_ms,
                identity=member.member.forgotten_files or member.boot,
                incarnation=member.member.incarnation,
            )
            self._note_forgotten_runs([run])

    def _note_forgotten_runs(self, runs: Iterable[ForgottenRun]) -> None:
        for identity in self.farewells.note_forgotten(runs):
            self.sponsors.drop(identity)

    # Another member's journal

    def begin_answer(self, peer: Rumor, answer: Journal) -> None:
        """Take in a page, before the log has anything of it."""
        has_missed = lacks_forgotten(self.learnt(), answer.forgotten_for)
        has_missed &= not self._is_upgrading  # an earlier release has not noted what it has learnt
        if has_missed or self.sponsors.are_given_up(answer, self.farewells.forgotten):
            self._outdate()  # it has run, but was cut off for longer than the journals reach
        if answer.is_current and not self.is_current and peer.member.files_id == self._identity:
            self._outdate()  # it is a clone, and must not take over while the original restarts
        self.sponsors.meet(peer.identity, answer)
        self.sponsors.add(peer.identity, answer, self._log, self._log.forgotten_for)
        self._note_forgotten_runs(answer.forgotten_runs)
        for boot, run in self.farewells.forgotten.items():
            if self.farewells.is_new(boot, run.incarnation):
                self.give_up(boot)

    def end_answer(self, peer: Rumor, answer: Journal) -> None:
        """Take in that the log has the page's deletions and times."""
        self._knows_clock = True
        if self.is_current:
            self._current_until_ms = self._log.clock_ms
        if not answer.has_more:
            self.custody.hear(peer, answer, self._restored_stamp)


def lacks_forgotten(learnt: Mapping[int, int], forgotten_for: Mapping[int, int]) -> bool:
    """Return whether a member that has ``learnt`` so much has missed a forgotten deletion."""
    return any(forgotten_for.get(name, 0) > stamp for name, stamp in learnt.items())
