"""Guards the step to a lower ``copies`` in a cluster without etcd.

There a drop is confirmed if the silent members are too few to commit. With a lower number they
could commit after all, so a member first learns the drops that have relied on its former number.
"""

from __future__ import annotations

import asyncio

from dpu_agent.features.cluster.deletions import Deletions
from dpu_agent.features.cluster.edge import Edge
from kvlane.cluster.roster import Rumor
from kvlane.cluster.settings import copies_in


class LoweredCopies:
    """Lives on the agent's loop."""

    def __init__(self, edge: Edge, deletions: Deletions) -> None:
        self._edge, self._deletions, self._roster = edge, deletions, edge.node.roster
        self._former = self._copies
        """The number on which drops may rely. After a start it is the highest of any member."""
        self._heard: dict[int, int] = {}
        """The boots that have answered, each with this member's number at the question."""
        self._asking: dict[int, asyncio.Task[None]] = {}
        self._knows_members = False
        self._awaited: list[str] = []

    async def follow(self) -> None:
        """Ask the members that have not told their drops since ``copies`` was lowered."""
        if not self._knows_members:
            self._knows_members = self._edge.node.has_exchanged
            for address in *self._roster.peers, *self._roster.away():
                sums = self._roster.members[address].member.shared_sums
                self._former = max(self._former, copies_in(sums))
        if self._copies < self._former:
            await self._ask_present()
        self._awaited = self._find_awaited()
        if not self._awaited:
            self._former = self._copies
            self._heard.clear()

    def cause(self) -> str:
        """Return the reason for refusing commits and holds, as of the last ``follow``."""
        if not self._awaited:
            return ""
        return (
            f"{self._awaited[0]} has not answered since cluster.shared.copies was lowered, and "
            f"may know of drops, so nothing is committed or held"
        )

    def _find_awaited(self) -> list[str]:
        if self._copies >= self._former:
            return []
        away = [self._roster.members[address] for address in self._roster.away()]
        unheard = [each for each in away if not self._is_heard(each)] + self._unasked()
        # A confirmed drop is in as many journals as there were copies.
        if len(unheard) < self._former and all(each.has_stopped for each in unheard):
            return []
        return [each.address for each in unheard]

    @property
    def _copies(self) -> int:
        return self._edge.node.settings.copies

    def _is_heard(self, member: Rumor) -> bool:
        return self._heard.get(member.boot) == self._copies

    def _unasked(self) -> list[Rumor]:
        peers = (self._roster.members[address] for address in self._roster.peers)
        return [e for e in peers if e.member.learns_deletions and not self._is_heard(e)]

    async def _ask_present(self) -> None:
        for peer in self._unasked():
            if peer.boot not in self._asking:
                self._asking[peer.boot] = self._edge.spawn(self._ask(peer))
        if self._asking:
            await asyncio.wait(self._asking.values())

    async def _ask(self, peer: Rumor) -> None:
        copies = self._copies
        try:
            if await self._deletions.learn_from(peer):
                self._heard[peer.boot] = copies
        finally:
            del self._asking[peer.boot]
