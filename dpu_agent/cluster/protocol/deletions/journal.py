"""The journal of a cluster's deletions, as it is saved and as members exchange it.

All present members note each deletion, and the others learn it later. The journal has three parts:
the ``log`` of deletions, the ``fencing`` that says whether the member may serve, and the index of
NVMe ``values``.

Invariants:
- After ``take_unsaved``, no deletion and no mark of an NVMe namespace is unsaved.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import cast

from dpu_agent.cluster.protocol.deletions.deletion_log import DeletionLog
from dpu_agent.cluster.protocol.deletions.fencing import GIVEN_UP_MS, Fencing, lacks_forgotten
from dpu_agent.cluster.protocol.deletions.fencing import Standing as Standing
from dpu_agent.cluster.protocol.deletions.value_index import ValueIndex
from dpu_agent.cluster.protocol.deletions.value_marks import ValueMarks
from dpu_agent.cluster.protocol.limits import JOURNAL_PAGE_BYTES
from dpu_agent.cluster.protocol.membership.roster import Roster, Rumor
from dpu_agent.cluster.protocol.stamps import StampClock
from kvlane.cluster.v1.gossip_pb2 import Deletion, ForgottenRun, Journal, Member

_SAVE_EVERY_MS = 60_000


class _OfPart[T]:
    """An attribute of the journal that one of its parts has."""

    def __init__(self, part: str, name: str) -> None:
        self._part_of = attrgetter(part)
        self._name = name

    def __get__(self, journal: object, _owner: object = None) -> T:
        return cast(T, getattr(self._part_of(journal), self._name))

    def __set__(self, journal: object, value: T) -> None:
        setattr(self._part_of(journal), self._name, value)


class DeletionJournal:
    """The edge applies deletions before it records them, and saves before it answers."""

    clock_ms = _OfPart[int]("log", "clock_ms")
    forgotten_stamp = _OfPart[int]("log", "forgotten_stamp")
    nbytes = _OfPart[int]("log", "nbytes")
    standing = _OfPart[Standing]("fencing", "standing")
    has_left = _OfPart[bool]("fencing", "has_left")
    is_founding = _OfPart[bool]("fencing", "is_founding")
    base_stamp = _OfPart[int]("fencing", "base_stamp")
    custody = _OfPart[set[int]]("fencing.custody", "held")
    awaited = _OfPart[set[int]]("fencing.custody", "awaited")
    forgotten_runs = _OfPart[dict[int, ForgottenRun]]("fencing.farewells", "forgotten")
    value_marks = _OfPart[ValueMarks]("values", "marks")
    tied_keys = _OfPart[set[bytes]]("values", "tied_keys")

    def __init__(
        self, me: Member, saved: Sequence[Journal], now: int, clock: StampClock | None = None
    ) -> None:
        """``saved`` has the parts that ``take_unsaved`` gave, in any order."""
        state = max(saved, key=lambda each: each.serial, default=Journal())
        self._clock = clock or StampClock()
        self._clock.hear(state.stamp)
        self._has_files = bool(me.files_id)
        self.values = ValueIndex(b"".join(each.value_marks for each in saved))
        self.log = DeletionLog(state, now, clock=self._clock, values=self.values)
        self.fencing = Fencing(me, state if saved else None, clock=self._clock, log=self.log)
        self.floors = self.log.floors
        self.sponsors = self.fencing.sponsors
        self._serial = state.serial
        self._saved_marks = self.values.marks
        self.log.load(each for part in saved for each in part.deletions)
        self._saved = self.state() if saved else None

    def __len__(self) -> int:
        return len(self.log)

    def _assert_invariants(self) -> None:
        assert not self.log.has_unsaved
        assert self._saved_marks is self.values.marks

    @property
    def is_current(self) -> bool:
        """True if the member has missed no confirmed deletion."""
        return self.fencing.is_current

    # Saving

    def state(self) -> Journal:
        """Return all but the deletions and the marks."""
        state = self.fencing.state()
        state.stamp = self._clock.read()
        state.clock_ms = self.log.clock_ms
        state.horizon_ms = self.log.horizon_ms
        state.forgotten_stamp = self.log.forgotten_stamp
        state.forgotten_for.update(self.log.forgotten_for)
        return state

    def take_unsaved(self, kept_ms: int, *, whole: bool = False) -> Journal | None:
        """The state with the new deletions, or with all; None if only a little time has passed."""
        part = self.state()
        saves_marks = whole or self.values.marks is not self._saved_marks
        if (saved := self._saved) is not None and not (saves_marks or self.log.has_unsaved):
            is_recent = part.clock_ms - saved.clock_ms < min(_SAVE_EVERY_MS, kept_ms // 8)
            if is_recent and _facts_of(part) == _facts_of(saved):
                return None
        self._saved = self.state()
        self._serial += 1
        part.serial = self._serial
        part.deletions.extend(self.log.take_unsaved(whole=whole))
        if saves_marks:
            part.value_marks = self.values.marks.raw
            self._saved_marks = self.values.marks
        self._assert_invariants()
        return part

    # Deletions

    def record(self, deletion: Deletion) -> None:
        """Note a deletion that this member has applied, or that concerns only others."""
        if deletion.id not in self.log.ids():
            own = Deletion()  # it must not keep its packet
            own.CopyFrom(deletion)
            self.log.add(own)
            self.fencing.note_deletion(own)

    def note(self, deletion: Deletion) -> bool:
        """Record a deletion that is under way; return whether its members will ask for it here."""
        deletion.clock_ms = max(deletion.clock_ms, self.log.clock_ms)
        self.record(deletion)
        return self.is_current and self.custody.issuperset(deletion.away)

    def note_farewell(self, member: Rumor, former: Rumor | None = None) -> None:
        """Record that no more deletions are noted for a member's files, if its rumor says so."""
        if files_id := member.member.forgotten_files:
            self.note(Deletion(id=member.boot, away=[files_id], is_farewell=True))
            # The journal takes one farewell for each run, which may have been listed again since.
            if former is not None and former.boot == member.boot:
                self.fencing.custody.stop_awaiting(files_id)
        self.fencing.note_forgotten_member(member)

    def hear_farewell(self, rumor: Rumor) -> None:
        """Withhold if a rumor gives up this run of the member, or an earlier one on its files."""
        farewells = self.fencing.farewells
        is_this_run = rumor.boot == farewells.boot
        is_new = farewells.is_new(rumor.boot, rumor.member.incarnation)
        if is_this_run or (rumor.member.forgotten_files and is_new):
            self.note_farewell(rumor)
            self.fencing.give_up(rumor.boot)
        if is_this_run:
            farewells.note_return(rumor.member.incarnation)

    def advance(self, now: int, kept_ms: int) -> None:
        """Let the clock run, and forget the deletions that are too old or too many."""
        self.fencing.advance(self.log.advance(now, kept_ms, is_running=self.is_current))

    def follow(self, roster: Roster, *, awaits_seed: bool = False) -> None:
        """Bring the standing up to date, and for a current member the files that it awaits."""
        self.log.drop_departed(roster)
        self.fencing.follow(roster, awaits_seed=awaits_seed)

    # Between members

    def outdates(self, learnt: Mapping[int, int]) -> bool:
        """Return whether a member that has ``learnt`` so much lacks a deletion forgotten here."""
        return lacks_forgotten(learnt, self.log.forgotten_for)

    def question(self) -> Journal:
        """Return the question for another member's deletions."""
        return Journal(
            known=self.log.ids(),
            declines_custody=self.fencing.custody.is_draining,
            value_marks_digest=self.values.marks.digest,
        )

    def answer(self, asker: Rumor, question: Journal) -> Journal:
        """One page of the deletions that a member lacks; it may take custody of this one."""
        self.sponsors.meet(asker.identity)
        custody = self.fencing.custody.offer(asker, question, is_current=self.is_current)
        answer = self.state()
        answer.custody[:] = custody
        if question.value_marks_digest != self.values.marks.digest:
            answer.value_marks = self.values.marks.told
        known = set(question.known)
        room = JOURNAL_PAGE_BYTES
        for deletion in self.log:
            if deletion.id not in known and deletion.clock_ms >= self.log.horizon_ms:
                if room < 0:
                    answer.has_more = True
                    break
                answer.deletions.append(deletion)
                room -= deletion.ByteSize()
        return answer

    def missed(self, answer: Journal) -> list[Deletion]:
        """Return the deletions of an answer that this member has to apply."""
        new = (each for each in answer.deletions if each.id not in self.log.ids())
        return list(filter(self.fencing.must_apply, new))

    def merge(self, peer: Rumor, answer: Journal) -> None:
        """Take in an answer whose ``missed`` deletions are applied."""
        self.values.learn_marks(answer.value_marks)
        self.fencing.begin_answer(peer, answer)
        self.log.note_forgotten(answer.forgotten_stamp, answer.forgotten_for)
        if self._has_files and not self.custody:  # a newcomer has noted them by a clock that lags
            self.log.postdate(answer.clock_ms)
        for deletion in answer.deletions:
            self.record(deletion)
        self.log.raise_times(answer.clock_ms, answer.horizon_ms)
        self.fencing.end_answer(peer, answer)

    # The parts' own answers

    def keys_of(self, deletion_id: int) -> bytes | None:
        """See ``DeletionLog.keys_of``."""
        return self.log.keys_of(deletion_id)

    def has_successor(self, places: bytes) -> bool:
        """See ``ValueIndex.has_successor``."""
        return self.values.has_successor(places)

    def tied_stamp(self, places: bytes) -> int:
        """See ``ValueIndex.tied_stamp``."""
        return self.values.tied_stamp(places)

    def learnt(self) -> dict[int, int]:
        """See ``Fencing.learnt``."""
        return self.fencing.learnt()

    def unheard(self, roster: Roster) -> set[int]:
        """See ``Fencing.unheard``."""
        return self.fencing.unheard(roster)

    def twin(self, roster: Roster) -> Rumor | None:
        """See ``Fencing.twin``."""
        return self.fencing.twin(roster)

    def admit(self) -> None:
        """See ``Fencing.admit``."""
        self.fencing.admit()


def _facts_of(state: Journal) -> tuple[object, ...]:
    is_given_up = state.current_until_ms == GIVEN_UP_MS
    lists = list(state.custody), list(state.awaited), list(state.runs), list(state.forgotten_runs)
    flags = state.has_left, state.is_founding, is_given_up
    numbers = state.base_stamp, state.restored_stamp, dict(state.returned_runs)
    return *lists, set(state.sponsors), list(state.known_by), *flags, *numbers
