"""The lease by which a member knows that it has missed no acknowledged NVMe Store.

``dpu_agent.cluster.protocol.deletions.majority`` has the rules. A member renews its lease only
while hosts read.

Invariants:
- A lease ends no later than its grants, because it counts from before their question.
"""

from __future__ import annotations

import asyncio
from functools import partial

from dpu_agent.cluster.journal.deletions import Deletions
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import LEASE_NS, SECOND
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.transport.edge import Edge
from kvlane.cluster.v1.gossip_pb2 import Lease

_RENEWED_AFTER_NS = LEASE_NS // 4
_WANTED_NS = 30 * SECOND
"""Lanes do not report their reads, so renewals go on for this long after one has asked."""
_LEARNT_AT_ONCE = 16
_PAUSE_S = 0.02


class ReadLease:
    """Lives on the agent's loop."""

    def __init__(self, edge: Edge, deletions: Deletions) -> None:
        self._edge = edge
        self._node = edge.node
        self._deletions = deletions
        self.until_ns = 0
        self._asked_at_ns = -LEASE_NS
        self._wanted_until_ns = 0
        self._renewal: asyncio.Task[None] | None = None
        self._learnt: dict[int, int] = {}
        """Each member's ``Lease.missed`` from before this one last learnt its deletions."""

    def _assert_invariants(self) -> None:
        assert self.until_ns <= self._asked_at_ns + LEASE_NS

    async def hold(self) -> bool:
        """Return whether the journal has every Store that was acknowledged before this call."""
        edge, roster = self._edge, self._node.roster
        begin_ns = edge.now_ns()
        deadline_s = edge.now_s() + edge.call_timeout_s
        self._wanted_until_ns = begin_ns + _WANTED_NS
        while self.until_ns <= begin_ns:
            may_succeed = self._node.majority.may_read(len(roster.by_boot), roster.absent())
            if not may_succeed or (left_s := deadline_s - edge.now_s()) <= 0:
                return False
            await asyncio.wait([self._begin_renewal()], timeout=left_s)
            if self.until_ns <= begin_ns:
                await asyncio.sleep(_PAUSE_S)
        return True

    def look(self) -> None:
        """Renew a wanted lease before it ends."""
        if self._asked_at_ns + _RENEWED_AFTER_NS < self._edge.now_ns() < self._wanted_until_ns:
            self._begin_renewal()

    def _begin_renewal(self) -> asyncio.Task[None]:
        if self._renewal is None or self._renewal.done():
            self._renewal = self._edge.spawn(self._renew())
        return self._renewal

    async def _renew(self) -> None:
        """Ask all members. If too few grant, learn the Stores for which others have refused."""
        node, roster = self._node, self._node.roster
        self._asked_at_ns = self._edge.now_ns()
        names = sorted({roster.me.identity, *node.journal.sponsors.learnt})
        others = (boot for boot in roster.by_boot if boot != roster.me.boot)
        learnt = self._learnt = {boot: self._learnt.get(boot, 0) for boot in others}
        questions = {boot: Lease(members=names, missed=missed) for boot, missed in learnt.items()}
        way = partial(Search.ask_for_lease, questions=questions)
        search = await self._edge.search(way, rows_of(b""))
        voters = search.voters + (not node.majority.is_newcomer)
        if node.majority.may_read(voters, roster.of_boots(search.unheard)):
            self.until_ns = self._asked_at_ns + LEASE_NS
            self._assert_invariants()
            self._edge.flush()
            return
        refusers = roster.of_boots(search.missed)
        for first in range(0, len(refusers), _LEARNT_AT_ONCE):
            some = refusers[first : first + _LEARNT_AT_ONCE]
            await asyncio.gather(*(self._learn(each, search.missed[each.boot]) for each in some))

    async def _learn(self, peer: Rumor, missed: int) -> None:
        if await self._deletions.learn_from(peer) and self._node.journal.is_current:
            self._learnt[peer.boot] = missed
