"""The evidence that a member's process has ended.

A refused connection is none, because a firewall refuses on behalf of a member that runs. So each
member has a **watch** on a few others: an idle connection that the other has accepted under its
boot number, and never closes while it runs. Linux ends it with a FIN when that process ends. A
firewall resets it or leaves it silent.

Invariants:
- Each ended watch is that of a listed member which is not known to have stopped.
"""

from __future__ import annotations

from collections.abc import Callable

from dpu_agent.cluster.protocol.membership.roster import DEAD, Roster, Rumor

WATCHED_MEMBERS = 8
"""A member watches so many present members, and at most as many dead ones."""


class Watches:
    """Chooses the members that this one watches, and notes whose watch has ended with a FIN."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._ended_boots: dict[str, int] = {}
        self._on_change: Callable[[], None] = lambda: None

    def _assert_invariants(self, address: str) -> None:
        if address in self._ended_boots:
            member = self._roster.members[address]
            assert member.boot == self._ended_boots[address]
            assert not member.has_stopped

    def tell_changes(self, on_change: Callable[[], None]) -> None:
        """Call a function whenever ``wanted`` may have changed."""
        self._on_change = on_change

    def wanted(self) -> dict[int, str]:
        """Return the addresses of the next members after this one, by their boot numbers.

        The dead ones among them stay watched until they are known to have stopped.
        """
        own, members = self._roster.me.address, self._roster.members
        present: list[Rumor] = []
        dead: list[Rumor] = []
        for address in sorted(members, key=lambda each: (each < own, each))[1:]:
            if not (member := members[address]).has_stopped:
                (present if member.state < DEAD else dead).append(member)
            if len(present) == WATCHED_MEMBERS:
                break
        return {each.boot: each.address for each in present + dead[:WATCHED_MEMBERS]}

    def note_member(self, old: Rumor | None, new: Rumor) -> None:
        """Follow a change of the membership."""
        if not self._may_run(new.address, self._ended_boots.get(new.address, 0)):
            self._ended_boots.pop(new.address, None)
        self._assert_invariants(new.address)
        if old is None or _standing_of(old) != _standing_of(new):
            self._on_change()

    def note_accepted(self, address: str) -> None:
        """Take in that a member has accepted a watch. A proxy may have ended the former one."""
        self._ended_boots.pop(address, None)

    def note_end(self, address: str, boot: int) -> None:
        """Take in that an accepted watch has ended with a FIN."""
        if self._may_run(address, boot):
            self._ended_boots[address] = boot
        self._assert_invariants(address)

    def has_ended(self, address: str) -> bool:
        """Return whether the last watch on the member at an address has ended with a FIN."""
        return self._may_run(address, self._ended_boots.get(address, 0))

    def _may_run(self, address: str, boot: int) -> bool:
        member = self._roster.members.get(address)
        return member is not None and member.boot == boot and not member.has_stopped


def _standing_of(member: Rumor) -> tuple[int, bool, bool]:
    return member.boot, member.state < DEAD, member.has_stopped
