"""The journals that a member must hear after a restart.

A journal that has all deletions for some files has **custody** of them, and their member **awaits**
it. After a restart that member needs one current journal with its custody, or else all that it
awaits, and all that these await. Files are named by their id.

Invariants:
- A member that drains has no custody, because it may never return.
- Only members with files are heard.
"""

from __future__ import annotations

from collections.abc import Iterable

from dpu_agent.cluster.protocol.membership.roster import Roster, Rumor
from kvlane.cluster.v1.gossip_pb2 import Journal, Member


class Custody:
    """One member's side of that, and the answers that it has had since its start."""

    def __init__(self, me: Member, state: Journal) -> None:
        self._files_id = me.files_id
        self._identity = me.files_id or me.boot
        self.held = set(state.custody)
        self.awaited = set(state.awaited)
        self.is_draining = False
        self._heard: dict[int, set[int]] = {}
        """The files that each journal awaits."""
        self._is_vouched_for = False
        # A restored member has lost its list, so it needs these three.
        self._have_answered: set[int] = set()
        """The boot numbers of the members whose whole journals it has had."""
        self._heard_custody: set[int] = set()
        """The files of which the current ones among those journals have custody."""
        self._has_heard_current = False

    def _assert_invariants(self) -> None:
        assert not (self.is_draining and self.held)
        assert 0 not in self._heard

    def follow(self, roster: Roster, *, is_current: bool) -> None:
        """Await the present members, but none that drains or whose stop this journal covers."""
        self.is_draining = roster.me.member.draining
        if self.is_draining:
            self.held = set()
        if is_current and self._files_id:
            gone = [roster.members[address] for address in roster.gone]
            stopped = _files_of(each for each in gone if each.has_stopped) & self.held
            awaited = self.awaited - stopped | _files_of(roster.by_boot.values())
            draining = (each for each in roster.by_boot.values() if each.member.draining)
            self.awaited = awaited - _files_of(draining) - {self._identity}
        self._assert_invariants()

    def offer(self, asker: Rumor, question: Journal, *, is_current: bool) -> list[int]:
        """Let an asker take custody of this member; return the custody that the answer names."""
        asker_files_id = asker.member.files_id
        if question.declines_custody:  # its drain may end before it has the answer
            return list(self.held & {asker_files_id})
        if not self._files_id:
            return sorted(self.held)
        if is_current and asker_files_id:
            self.awaited.add(asker_files_id)
        return [*sorted(self.held), self._files_id]

    def hear(self, peer: Rumor, answer: Journal, restored_stamp: int) -> None:
        """Take in the last page of a journal."""
        if restored_stamp:
            self._have_answered.add(peer.boot)
            if answer.is_current and not answer.is_founding:
                self._heard_custody.update(answer.custody)
                # A newer journal is current too, though it may have met only waiting ones.
                self._has_heard_current |= answer.base_stamp <= restored_stamp
        if not peer.member.files_id:
            return
        self._heard[peer.member.files_id] = set(answer.awaited)
        if answer.is_current and self._files_id:
            self._is_vouched_for |= self._files_id in answer.custody
            if not self.is_draining:
                self.held |= set(answer.custody) - {self._identity}
        self._assert_invariants()

    def stop_awaiting(self, files_id: int) -> None:
        """Remove a member's files from those that are awaited."""
        self.awaited.discard(files_id)

    def release(self, files_ids: Iterable[int]) -> None:
        """Forget files that are gone for good."""
        gone = set(files_ids)
        self.awaited -= gone
        self.held -= gone

    def clear(self) -> None:
        """Forget all files."""
        self.held = set()
        self.awaited = set()

    def unheard(self, roster: Roster, *, is_restored: bool) -> set[int]:
        """Return the files whose journals the member still needs, unless one vouches for it."""
        seen = {self._identity}
        needed = set(self.awaited)
        if is_restored:  # any member may have deletions for it
            needed |= _files_of(roster.members[each] for each in [*roster.peers, *roster.away()])
            seen |= self._heard_custody
        while heard := (needed - seen) & self._heard.keys():
            seen = seen | heard
            needed = needed.union(*(self._heard[each] for each in heard))
        return needed - seen

    def has_heard_enough(self, roster: Roster, *, is_restored: bool, awaits_seed: bool) -> bool:
        """Return whether the member has learnt all deletions that it has missed."""
        if not is_restored:
            return self._is_vouched_for or not self.unheard(roster, is_restored=False)
        if self._has_heard_current:
            return True
        # No journal has its custody. If none is current, all members may have been restored.
        peers = (roster.members[address] for address in roster.peers)
        without_files = (e for e in peers if not e.member.files_id)
        have_all = self._have_answered >= {each.boot for each in without_files}
        return have_all and not (awaits_seed or self.unheard(roster, is_restored=True))


def _files_of(members: Iterable[Rumor]) -> set[int]:
    return {each.member.files_id for each in members} - {0}
