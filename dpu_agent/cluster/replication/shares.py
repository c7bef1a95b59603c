"""A newcomer's share: the batches that are placed on it, as far as it has free slots.

Invariants:
- One walk runs at a time.
- At most one further walk waits, so each begins with at least one newcomer.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.placement.homes import KeyPlacement
from dpu_agent.cluster.replication.handover import BATCHES_AT_ONCE, Handover, ranked_for
from dpu_agent.cluster.replication.jobs import Jobs
from dpu_agent.cluster.replication.offer_window import MOST_OFFERS
from dpu_agent.cluster.replication.offers import Offers
from dpu_agent.cluster.transport.edge import Edge
from kvlane.capsule import KeyArray

_USUAL_OFFER_S = 0.1


class Shares:
    """One walk serves all members that have come before it began."""

    def __init__(self, edge: Edge, *, offers: Offers, handover: Handover) -> None:
        self._edge, self._offers, self._handover = edge, offers, handover
        self._waiting: set[int] = set()
        self._served: set[int] = set()
        self._turn = asyncio.Lock()

    def _assert_invariants(self) -> None:
        assert self._turn.locked()
        assert self._served

    def welcome(self, newcomer: Rumor) -> None:
        """Copy a new member's share to it in the background."""
        if not self._waiting:
            self._edge.spawn(self._share())
        self._waiting.add(newcomer.boot)

    def _goes_on(self) -> bool:
        if self._edge.node.roster.me.member.draining:
            self._served.clear()
        return bool(self._served)

    async def _share(self) -> None:
        async with self._turn, Jobs(BATCHES_AT_ONCE) as jobs:
            self._served, self._waiting = self._waiting, set()
            self._assert_invariants()
            placement = KeyPlacement(self._edge.node.around().placement.members, 1)
            turns = defaultdict[int, asyncio.Lock](asyncio.Lock)
            await self._make_way(_USUAL_OFFER_S)
            async for source, keys in self._handover.batches():
                if not self._goes_on():
                    return
                (taker,) = ranked_for(placement, keys)
                if taker.boot in self._served:
                    await jobs.start(self._give, taker, turns[taker.boot], source, keys)

    async def _give(self, taker: Rumor, turn: asyncio.Lock, source: int, keys: KeyArray) -> None:
        async with turn:
            if self._goes_on() and taker.boot in self._served:
                began_s = self._edge.now_s()
                refused = await self._handover.offer(taker, source, keys, may_evict=False)
                if refused is None or len(refused) == len(keys):
                    self._served.discard(taker.boot)
                elif self._offers.window.is_slow(taker.boot) and len(self._served) > 1:
                    self._served.discard(taker.boot)
                    self.welcome(taker)  # its batches would hold up those of the others
                else:
                    await self._make_way(self._edge.now_s() - began_s)

    async def _make_way(self, offer_s: float) -> None:
        """All members send to a newcomer, so each rests until it gets about ``MOST_OFFERS``."""
        if others := len(self._edge.node.roster.peers) // MOST_OFFERS:
            await asyncio.sleep(2 * self._edge.random.random() * others * offer_s)
