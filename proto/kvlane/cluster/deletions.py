"""The journal of a cluster's deletions, and the rule for a member's return.

All present members note each deletion, and the others learn it later. A journal that has all
deletions for some files has **custody** of them, and their member **awaits** it: after a restart it
serves once it has heard a current journal with its custody, or all that it awaits, and all that
these await. Time is the cluster's own clock, which stands still while no member runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from enum import Enum, auto

from kvlane.cluster.floors import Floors
from kvlane.cluster.limits import JOURNAL_PAGE_BYTES, MAX_DELETED_KEYS, MAX_DELETIONS, MS, SECOND
from kvlane.cluster.roster import DEAD, FAREWELL_INCARNATIONS, Roster, Rumor
from kvlane.cluster.sponsors import Sponsors
from kvlane.cluster.stamps import StampClock
from kvlane.cluster.v1.gossip_pb2 import Deletion, ForgottenRun, Journal, Member
from kvlane.cluster.value_marks import PLACE_COUNT, ValueMarks, marks_of
from kvlane.limits import KEY_BYTES
from kvlane.seams import Rng

_GIVEN_UP = -1
_KEPT_RUNS, _KEPT_FORGOTTEN_RUNS = 16, 256
_KEPT_DEPARTED = 32
"""The missed deletions of so many former members still count, for those that joined by them."""
_PLACES_BYTES = PLACE_COUNT * KEY_BYTES
_SAVE_EVERY_MS = 60_000
_ROUTINE_NS, _RETRY_NS = 30 * SECOND, SECOND
_ASKERS, _MOST_AT_ONCE = 8, 32


class Standing(Enum):
    """Whether a member may serve its blocks."""

    CURRENT = auto()
    WAITING = auto()
    """It has not heard yet all journals that may have deletions for it."""
    OUTDATED = auto()
    """Its deletions are forgotten, or it was given up; only an operator can decide."""
    LEFT = auto()
    """It had handed everything over, so it drops its blocks."""


class DeletionJournal:
    """The edge applies deletions before it records them, and saves before it answers."""

    def __init__(
        self, me: Member, saved: Sequence[Journal], now: int, clock: StampClock | None = None
    ) -> None:
        """``saved`` has the parts that ``take_unsaved`` gave, in any order."""
        self._clock = clock or StampClock()
        self._files_id, self._names = me.files_id, {me.files_id or me.boot}
        state = max(saved, key=lambda each: each.serial, default=Journal())
        self._serial, self._advanced_at = state.serial, now
        self.clock_ms, self._horizon_ms = state.clock_ms, state.horizon_ms
        self._current_until_ms = state.current_until_ms
        self.custody, self.awaited = set(state.custody), set(state.awaited)
        self.has_left = state.has_left
        self.is_founding = state.is_founding or not state.serial
        """True for new files, until their member has found its cluster or founded one."""
        self._boot = me.boot
        self._runs = list(state.runs)
        """The boot numbers that others have met, since an operator has admitted these files."""
        self._given_up_runs = list(state.given_up_runs)
        self._returned_runs = dict(state.returned_runs)
        self._has_met_others = False
        self.standing = Standing.WAITING if saved else Standing.CURRENT
        self._clock.hear(state.stamp)
        self.base_stamp = state.base_stamp if saved else self._clock.new_stamp()
        """The stamp of what this member has had without one; 0 until it is first current."""
        self._is_upgrading = state.is_upgrading or bool(state.serial and not state.stamp)
        self._restored_stamp, self._learnt_stamp = state.restored_stamp, state.learnt_stamp
        self.forgotten_stamp, self._forgotten_for = state.forgotten_stamp, dict(state.forgotten_for)
        self.sponsors = Sponsors(state, me.files_id or me.boot)
        self._knows_clock = bool(saved)
        self.forgotten_runs: dict[int, ForgottenRun] = {}
        self._note_forgotten_runs(state.forgotten_runs)
        self.floors = Floors()
        self.value_marks = ValueMarks(b"".join(each.value_marks for each in saved))
        """Those of all NVMe namespaces, since a member keeps replicas also of the unserved ones."""
        self._saved_marks = self.value_marks
        self._deletions: dict[int, Deletion] = {}
        self._of_values: dict[bytes, tuple[Deletion, ...]] = {}
        """The deletions of each NVMe key's places that no later one replaces."""
        self.tied_keys: set[bytes] = set()
        """The places of the NVMe keys that have got a ``tied_stamp``, until the edge takes them."""
        self.nbytes = 0
        self._unsaved: list[Deletion] = []
        for each in sorted((d for part in saved for d in part.deletions), key=_time_of):
            self._add(each)
        self._unsaved, self._saved = [], self.state() if saved else None
        self._heard: dict[int, set[int]] = {}
        """The files that each journal awaits, as it has said since this member's start."""
        self._have_answered: set[int] = set()
        """The boot numbers of the members whose whole journals this one has had."""
        self._heard_custody: set[int] = set()
        """The files of which the current ones among those journals have custody."""
        self._is_vouched_for = self._is_draining = self._has_heard_current = False

    def __len__(self) -> int:
        return len(self._deletions)

    @property
    def is_current(self) -> bool:
        """True if the member has missed no confirmed deletion."""
        return self.standing is Standing.CURRENT

    def state(self) -> Journal:
        """All but the deletions and the marks."""
        return Journal(
            clock_ms=self.clock_ms,
            horizon_ms=self._horizon_ms,
            current_until_ms=self._current_until_ms,
            custody=sorted(self.custody),
            awaited=sorted(self.awaited),
            is_current=self.is_current,
            has_left=self.has_left,
            is_founding=self.is_founding,
            runs=self._runs,
            given_up_runs=self._given_up_runs,
            returned_runs=self._returned_runs,
            stamp=self._clock.read(),
            base_stamp=self.base_stamp,
            forgotten_stamp=self.forgotten_stamp,
            forgotten_for=self._forgotten_for,
            forgotten_runs=self.forgotten_runs.values(),
            sponsors=self.sponsors.learnt,
            known_by=sorted(self.sponsors.known_by),
            learnt_stamp=self._learnt_stamp,
            restored_stamp=self._restored_stamp,
            is_upgrading=self._is_upgrading,
        )

    # Saving

    def take_unsaved(self, kept_ms: int, *, whole: bool = False) -> Journal | None:
        """The state with the new deletions, or with all; None if only a little time has passed."""
        state, saved = self.state(), self._saved
        saves_marks = whole or self.value_marks is not self._saved_marks
        if saved is not None and not (saves_marks or self._unsaved):
            is_recent = state.clock_ms - saved.clock_ms < min(_SAVE_EVERY_MS, kept_ms // 8)
            if is_recent and _facts_of(state) == _facts_of(saved):
                return None
        self._saved, self._serial = self.state(), self._serial + 1
        state.serial = self._serial
        state.deletions.extend(self._deletions.values() if whole else self._unsaved)
        if saves_marks:
            state.value_marks = self.value_marks.raw
        self._unsaved, self._saved_marks = [], self.value_marks
        return state

    def _learn_marks(self, raw: bytes) -> None:
        if not self.value_marks.is_full:
            self.value_marks = self.value_marks.joined(raw)

    # Deletions

    def record(self, deletion: Deletion) -> None:
        """Note a deletion that this member has applied, or that concerns only others."""
        if deletion.id in self._deletions:
            return
        own = Deletion()
        own.CopyFrom(deletion)
        self._add(own)
        if self._names.intersection(own.away):
            self._learnt_stamp = max(self._learnt_stamp, own.stamp)
        self.sponsors.note(own)
        if own.is_farewell:
            self.awaited.difference_update(own.away)
            self.custody.difference_update(own.away)
            is_news = own.id in self._runs or not (self.is_current or own.id in self._given_up_runs)
            if is_news and self._names.intersection(own.away):
                self._give_up(own.id)

    def _give_up(self, boot: int) -> None:
        self._runs = [each for each in self._runs if each != boot]
        self._given_up_runs = [*dict.fromkeys([*self._given_up_runs, boot])][-_KEPT_RUNS:]
        others = {*self._given_up_runs} - {boot}
        self._returned_runs = {b: at for b, at in self._returned_runs.items() if b in others}
        self._outdate()

    def _is_new_farewell(self, boot: int, incarnation: int) -> bool:
        """Return whether a farewell gives up a run on these files, and has not fenced them yet."""
        if boot in self._returned_runs:
            return incarnation >= self._returned_runs[boot] + FAREWELL_INCARNATIONS
        return boot in self._runs

    def _outdate(self) -> None:
        if not self.has_left:
            self._current_until_ms = _GIVEN_UP
            self.standing = Standing.OUTDATED

    def note(self, deletion: Deletion) -> bool:
        """Record a deletion that is under way; return whether its members will ask for it here."""
        deletion.clock_ms = max(deletion.clock_ms, self.clock_ms)
        self.record(deletion)
        return self.is_current and self.custody.issuperset(deletion.away)

    def note_farewell(self, member: Rumor, former: Rumor | None = None) -> None:
        """Record that no more deletions are noted for a member's files, if its rumor says so."""
        if files_id := member.member.forgotten_files:
            self.note(Deletion(id=member.boot, away=[files_id], is_farewell=True))
            # The journal takes one farewell for each run, which may have been listed again since.
            if former is not None and former.boot == member.boot:
                self.awaited.discard(files_id)
        if member.may_run_forgotten and self.is_current and self._knows_clock:
            run = ForgottenRun(boot=member.boot, clock_ms=self.clock_ms)
            run.identity = files_id or member.boot
            run.incarnation = member.member.incarnation
            self._note_forgotten_runs([run])

    def _note_forgotten_runs(self, runs: Iterable[ForgottenRun]) -> None:
        kept = self.forgotten_runs
        for run in runs:
            own = kept.get(run.boot)
            if own is None or own.incarnation < run.incarnation:
                kept[run.boot] = copy(run)  # it must not keep its packet
            elif own.incarnation == run.incarnation:
                own.clock_ms = min(own.clock_ms, run.clock_ms)
        while len(kept) > _KEPT_FORGOTTEN_RUNS:
            oldest = kept.pop(min(kept, key=lambda boot: kept[boot].clock_ms))
            self.sponsors.learnt.pop(oldest.identity, None)

    def hear_farewell(self, rumor: Rumor) -> None:
        """Withhold if a rumor gives up this run of the member, or an earlier one on its files."""
        is_new = self._is_new_farewell(rumor.boot, rumor.member.incarnation)
        if rumor.boot == self._boot or (rumor.member.forgotten_files and is_new):
            self.note_farewell(rumor)
            self._give_up(rumor.boot)
        if rumor.boot == self._boot:
            self._returned_runs[rumor.boot] = rumor.member.incarnation

    def _add(self, deletion: Deletion) -> None:
        if deletion.id in self._deletions or deletion.clock_ms < self._horizon_ms:
            return
        self._clock.hear(deletion.stamp)
        if deletion.stamp and len(places := deletion.keys) == _PLACES_BYTES:
            if deletion.has_successor:
                self._learn_marks(marks_of(places))
            # An NVMe key that is overwritten again and again takes the room of one deletion.
            former = self._of_values.get(places, ())
            if any(_replaces(each, deletion) for each in former):
                return
            self._of_values[places] = *former, deletion
            for each in former:
                if _replaces(deletion, each):
                    self._remove(each)
            if self.tied_stamp(places):
                self.tied_keys.add(places)
        self._deletions[deletion.id] = deletion
        self._unsaved.append(deletion)
        self.nbytes += deletion.ByteSize()
        self.floors.add(deletion)

    def _remove(self, deletion: Deletion) -> None:
        self.nbytes -= self._deletions.pop(deletion.id).ByteSize()
        places = deletion.keys
        if left := tuple(each for each in self._of_values.get(places, ()) if each is not deletion):
            self._of_values[places] = left
        else:
            self._of_values.pop(places, None)
            self.tied_keys.discard(places)

    def _forget(self, deletion: Deletion) -> None:
        self._remove(deletion)
        self.floors.forget(deletion)
        missed_by = deletion.away if deletion.is_binding else ()
        self._note_forgotten(deletion.stamp, dict.fromkeys(missed_by, deletion.stamp))

    def _note_forgotten(self, stamp: int, by_member: Mapping[int, int]) -> None:
        self.forgotten_stamp = max(self.forgotten_stamp, stamp)
        for name, its in by_member.items():
            self._forgotten_for[name] = max(self._forgotten_for.get(name, 0), its)

    def keys_of(self, deletion_id: int) -> bytes | None:
        """Return the keys of a deletion, or None if it is not noted."""
        deletion = self._deletions.get(deletion_id)
        return None if deletion is None else deletion.keys

    def has_successor(self, places: bytes) -> bool:
        """Return whether the last change of an NVMe key was a Store. Any thread may call."""
        newest = max(self._of_values.get(places, ()), key=_rank_of, default=None)
        return newest is not None and newest.has_successor

    def tied_stamp(self, places: bytes) -> int:
        """Return an NVMe key's last stamp if several Stores have chosen it, or else 0."""
        deletions = self._of_values.get(places, ())
        last = max((each.stamp for each in deletions), default=0)
        stores = {each.store_id for each in deletions if each.stamp == last} - {0}
        return last if len(stores) > 1 else 0

    def advance(self, now: int, kept_ms: int) -> None:
        """Let the clock run, and forget the deletions that are too old or too many."""
        passed_ms = (now - self._advanced_at) // MS
        self._advanced_at += passed_ms * MS
        if self.is_current:
            self.sponsors.advance(passed_ms)
            self.clock_ms += passed_ms
            self._horizon_ms = max(self._horizon_ms, self.clock_ms - kept_ms)
        while oldest := next(iter(self._deletions.values()), None):
            is_full = len(self) > MAX_DELETIONS or self.nbytes > MAX_DELETED_KEYS * KEY_BYTES
            if oldest.clock_ms >= self._horizon_ms and not is_full:
                break
            self._horizon_ms = max(self._horizon_ms, oldest.clock_ms + 1)
            self._forget(oldest)
        if self.is_current:
            self._current_until_ms = self.clock_ms = max(self.clock_ms, self._horizon_ms)

    # Between members

    def learnt(self) -> dict[int, int]:
        """Return the newest learnt deletion among those that name this member, or each sponsor."""
        return self.sponsors.learnt | dict.fromkeys(self._names, self._learnt_stamp)

    def outdates(self, learnt: Mapping[int, int]) -> bool:
        """Return whether a member that has ``learnt`` so much lacks a deletion forgotten here."""
        return _lacks_forgotten(learnt, self._forgotten_for)

    def question(self) -> Journal:
        """The question for another member's deletions."""
        return Journal(
            known=list(self._deletions),
            declines_custody=self._is_draining,
            value_marks_digest=self.value_marks.digest,
        )

    def answer(self, asker: Rumor, question: Journal) -> Journal:
        """One page of the deletions that a member lacks; it may take custody of this one."""
        self.sponsors.meet(asker.identity)
        asker_files_id = asker.member.files_id
        if self.is_current and self._files_id and asker_files_id and not question.declines_custody:
            self.awaited.add(asker_files_id)
        answer, known, room = self.state(), set(question.known), JOURNAL_PAGE_BYTES
        if question.value_marks_digest != self.value_marks.digest:
            answer.value_marks = self.value_marks.told
        if question.declines_custody:  # its drain may end before it has the answer
            answer.custody[:] = self.custody & {asker_files_id}
        elif self._files_id:
            answer.custody.append(self._files_id)
        for deletion in self._deletions.values():
            if deletion.id not in known and deletion.clock_ms >= self._horizon_ms:
                if room < 0:
                    answer.has_more = True
                    break
                answer.deletions.append(deletion)
                room -= deletion.ByteSize()
        return answer

    def missed(self, answer: Journal) -> list[Deletion]:
        """The deletions of an answer that this member has to apply.

        Where a deletion or the blocks have no stamps, only those for which it was away count.
        """
        new = (each for each in answer.deletions if each.id not in self._deletions)
        return list(filter(self._concerns_member, new))

    def _concerns_member(self, deletion: Deletion) -> bool:
        was_away = not self._names.isdisjoint(deletion.away)
        is_ordered = bool(deletion.stamp) and not self._is_upgrading
        if deletion.clock_ms < self._horizon_ms:  # this journal may have overflowed on its own
            return was_away and is_ordered
        return was_away or is_ordered

    def merge(self, peer: Rumor, answer: Journal) -> None:
        """Take in an answer whose ``missed`` deletions are applied."""
        self._learn_marks(answer.value_marks)
        has_missed = _lacks_forgotten(self.learnt(), answer.forgotten_for)
        has_missed &= not self._is_upgrading  # an earlier release has not noted what it has learnt
        if has_missed or self.sponsors.are_given_up(answer, self.forgotten_runs):
            self._outdate()  # it has run, but was cut off for longer than the journals reach
        if answer.is_current and not self.is_current and peer.member.files_id in self._names:
            self._outdate()  # it is a clone, and must not take over while the original restarts
        self.sponsors.meet(peer.identity, answer)
        self.sponsors.add(peer.identity, answer, self._deletions.values(), self._forgotten_for)
        self._note_forgotten(answer.forgotten_stamp, answer.forgotten_for)
        self._note_forgotten_runs(answer.forgotten_runs)
        for boot, run in self.forgotten_runs.items():
            if self._is_new_farewell(boot, run.incarnation):
                self._give_up(boot)
        if self._files_id and not self.custody:  # a newcomer has noted them by a clock that lags
            for each in self._deletions.values():
                self.nbytes -= each.ByteSize()
                each.clock_ms = max(each.clock_ms, answer.clock_ms)
                self.nbytes += each.ByteSize()
        for deletion in answer.deletions:
            self.record(deletion)
        self.clock_ms, self._knows_clock = max(self.clock_ms, answer.clock_ms), True
        self._horizon_ms = max(self._horizon_ms, answer.horizon_ms)
        if self.is_current:
            self._current_until_ms = self.clock_ms
        if answer.has_more:
            return
        if self._restored_stamp:
            self._have_answered.add(peer.boot)
            if answer.is_current and not answer.is_founding:
                self._heard_custody.update(answer.custody)
                # A newer journal is current too, though it may have met only waiting ones.
                self._has_heard_current |= answer.base_stamp <= self._restored_stamp
        if not peer.member.files_id:
            return
        self._heard[peer.member.files_id] = set(answer.awaited)
        if answer.is_current and self._files_id:
            self._is_vouched_for |= self._files_id in answer.custody
            self.custody |= set() if self._is_draining else set(answer.custody) - self._names

    # The member's own standing

    def unheard(self, roster: Roster) -> set[int]:
        """The files whose journals this member still needs, unless another vouches for it."""
        present = (each.member for each in roster.by_boot.values())
        without_journal = {each.files_id for each in present if not each.learns_deletions}
        needed, seen = set(self.awaited), self._names | without_journal
        if self._restored_stamp:  # it has lost its list, so any member may have deletions for it
            needed |= _files_of(roster.members[each] for each in [*roster.peers, *roster.away()])
            seen |= self._heard_custody
        while heard := (needed - seen) & self._heard.keys():
            seen = seen | heard
            needed = needed.union(*(self._heard[each] for each in heard))
        return needed - seen

    def follow(self, roster: Roster, *, awaits_seed: bool = False) -> None:
        """Bring the standing up to date, and for a current member the files that it awaits.

        A member that drains may never return, so it gives up its custody, and none awaits it.
        """
        if roster.peers and not self._has_met_others:
            self._has_met_others = True
            self._runs = [*self._runs, self._boot][-_KEPT_RUNS:]
        self.sponsors.follow(roster)
        self._is_draining = roster.me.member.draining
        if self._is_draining:
            self.custody = set()
        if len(stamps := self._forgotten_for) > _KEPT_DEPARTED:
            known = {each.identity for each in roster.members.values()}
            for name in sorted(stamps.keys() - known, key=stamps.__getitem__)[:-_KEPT_DEPARTED]:
                del stamps[name]
        if self.is_current:
            if self._files_id:
                gone = [roster.members[address] for address in roster.gone]
                stopped = _files_of(each for each in gone if each.has_stopped) & self.custody
                awaited = self.awaited - stopped | _files_of(roster.by_boot.values())
                draining = (each for each in roster.by_boot.values() if each.member.draining)
                self.awaited = awaited - _files_of(draining) - self._names
        elif self.has_left:
            self.standing = Standing.LEFT
        elif self._is_beyond_reach():
            self.standing = Standing.OUTDATED
        elif self._has_heard_enough(roster, awaits_seed) and not self.twin(roster):
            self._become_current()

    def _is_beyond_reach(self) -> bool:
        if self._restored_stamp and self._current_until_ms != _GIVEN_UP:
            return self._restored_stamp < self.forgotten_stamp
        return self._current_until_ms < self._horizon_ms

    def _has_heard_enough(self, roster: Roster, awaits_seed: bool) -> bool:
        if not self._restored_stamp:
            return self._is_vouched_for or not self.unheard(roster)
        # No journal has its custody. If none is current, all members may have been restored.
        peers = (roster.members[address] for address in roster.peers)
        without_files = (e for e in peers if e.member.learns_deletions and not e.member.files_id)
        have_all = self._have_answered >= {each.boot for each in without_files}
        return self._has_heard_current or (have_all and not (awaits_seed or self.unheard(roster)))

    def twin(self, roster: Roster) -> Rumor | None:
        """Return a member that may serve from the same files, or from a copy of them."""
        others = (each for each in roster.members.values() if each is not roster.me)
        twins = (each for each in others if each.member.files_id == self._files_id != 0)
        return next((each for each in twins if each.may_serve_beside(roster.me)), None)

    def _become_current(self) -> None:
        self.standing = Standing.CURRENT
        if self._is_upgrading:
            self._learnt_stamp = self._clock.read()
        self._is_upgrading, self._restored_stamp = False, 0
        self.base_stamp = self.base_stamp or self._clock.new_stamp()
        self._current_until_ms = self.clock_ms = max(self.clock_ms, self._horizon_ms)

    def admit(self) -> None:
        """Serve with whatever blocks there are. The journal may have gaps, so it has no custody."""
        self._become_current()
        self.has_left, self._learnt_stamp = False, self._clock.read()
        self.custody, self.awaited = set(), set()
        self.sponsors.end()
        self._runs = [each for each in self._runs if each == self._boot]


class Inquiries:
    """Chooses the members whose journals to ask for: those that come or return, and now and then
    any. In a large cluster only a few ask each newcomer."""

    def __init__(self, roster: Roster, journal: DeletionJournal, rng: Rng, now: int) -> None:
        self._roster, self._journal, self._rng = roster, journal, rng
        self._due: dict[int, None] = {}
        self._repeated: set[int] = set()
        self._retry_at, self._routine_at = now, now + _ROUTINE_NS

    @property
    def is_urgent(self) -> bool:
        """True while a member that has come or returned is still to be asked."""
        return bool(self._due)

    def note_member(self, old: Rumor | None, new: Rumor) -> None:
        """Follow a change of the membership."""
        roster = self._roster
        if new is roster.me:  # it has refuted its death, or has ended a drain
            serving = old and old.but(incarnation=new.rank[0], draining=False, leaves=False)
            if serving and serving.raw == new.raw:
                self.ask_some()
        elif new.state < DEAD and (old is None or _run_of(old) != _run_of(new)):
            is_chosen = self._rng.random() * len(roster.peers) < _ASKERS
            self._due.update({new.boot: None} if is_chosen else {})

    def ask_some(self, count: int = _ASKERS) -> None:
        """Ask so many random members soon."""
        peers = self._roster.peers
        for _ in range(min(count, len(peers))):
            self._due[self._roster.members[peers[self._rng.randrange(0, len(peers))]].boot] = None

    def repeat(self, boot: int) -> None:
        """Ask a member again in a moment, since it has not answered."""
        self._repeated.add(boot)

    def take(self, now: int) -> list[Rumor]:
        """The members to ask now."""
        present = self._roster.by_boot
        if now >= self._routine_at:
            self._routine_at = now + _ROUTINE_NS
            self.ask_some(1)
        if now >= self._retry_at:
            self._retry_at = now + _RETRY_NS
            self._due |= dict.fromkeys(self._repeated)
            self._repeated.clear()
            if self._journal.standing is Standing.WAITING:
                unheard = self._journal.unheard(self._roster)
                needed = [boot for boot, each in present.items() if each.member.files_id in unheard]
                if twin := self._journal.twin(self._roster):
                    self._due[twin.boot] = None
                self._due |= dict.fromkeys(needed[:_MOST_AT_ONCE])
                self.ask_some()
        due, self._due = [present[boot] for boot in self._due if boot in present], {}
        return [e for e in due if e.member.learns_deletions and e is not self._roster.me]


def _lacks_forgotten(learnt: Mapping[int, int], forgotten_for: Mapping[int, int]) -> bool:
    return any(forgotten_for.get(name, 0) > stamp for name, stamp in learnt.items())


def _run_of(member: Rumor) -> tuple[int, bool, bool]:
    return member.boot, member.state >= DEAD, member.member.withholds


def _replaces(one: Deletion, other: Deletion) -> bool:
    """A member of an earlier release applies only the deletions that name it as away."""
    if other.is_binding and other.away and not one.is_binding:
        return False
    if one.stamp == other.stamp and other.store_id not in (0, one.store_id):
        return False
    return _rank_of(one) > _rank_of(other) and set(one.away) >= set(other.away)


def _rank_of(deletion: Deletion) -> tuple[int, int]:
    return deletion.stamp, len(deletion.away)


def _time_of(deletion: Deletion) -> int:
    return deletion.clock_ms


def _facts_of(state: Journal) -> tuple[object, ...]:
    is_given_up = state.current_until_ms == _GIVEN_UP
    lists = list(state.custody), list(state.awaited), list(state.runs), list(state.forgotten_runs)
    flags = state.has_left, state.is_founding, is_given_up
    numbers = state.base_stamp, state.restored_stamp, dict(state.returned_runs)
    return *lists, set(state.sponsors), list(state.known_by), *flags, *numbers


def _files_of(members: Iterable[Rumor]) -> set[int]:
    return {each.member.files_id for each in members} - {0}
