"""The times at which a member asks others for their journals.

Invariants:
- After ``take``, the next retry and the next routine question lie in the future.
"""

from __future__ import annotations

from dpu_agent.cluster.protocol.deletions.fencing import Standing
from dpu_agent.cluster.protocol.deletions.journal import DeletionJournal
from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.cluster.protocol.membership.roster import DEAD, Roster, Rumor
from kvlane.base.seams import Rng

_ROUTINE_NS = 30 * SECOND
_RETRY_NS = SECOND
_ASKERS = 8
_MOST_AT_ONCE = 32


class Inquiries:
    """Chooses the members whose journals to ask for: those that come or return, and now and then
    any. In a large cluster only a few ask each newcomer."""

    def __init__(self, roster: Roster, journal: DeletionJournal, rng: Rng, now: int) -> None:
        self._roster = roster
        self._journal = journal
        self._rng = rng
        self._due: dict[int, None] = {}
        self._repeated: set[int] = set()
        self._retry_at = now
        self._routine_at = now + _ROUTINE_NS

    def _assert_invariants(self, now: int) -> None:
        assert now < min(self._retry_at, self._routine_at)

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
        due = [present[boot] for boot in self._due if boot in present]
        self._due = {}
        self._assert_invariants(now)
        return [each for each in due if each is not self._roster.me]


def _run_of(member: Rumor) -> tuple[int, bool, bool]:
    return member.boot, member.state >= DEAD, member.member.withholds
