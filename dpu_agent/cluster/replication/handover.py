"""Blocks for other members at a limited rate, when this agent drains.

Blocks travel in batches of neighbours, placed by the first key, so that a chain stays together.

Invariants:
- The persistent blocks that are left are a part of all that are left.
- No block counts as remaining unless a handover runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from dpu_agent.cache.cursor import pieces
from dpu_agent.cluster.directory.announcer import BlockAnnouncer
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.node import Node
from dpu_agent.cluster.protocol.placement.homes import KeyPlacement, fingerprints_of
from dpu_agent.cluster.replication.copies import RESTORES_AT_ONCE, Copies
from dpu_agent.cluster.replication.jobs import Jobs
from dpu_agent.cluster.replication.key_marks import KeyMarks
from dpu_agent.cluster.replication.offer_window import MOST_OFFERS
from dpu_agent.cluster.replication.offers import Offers, OfferTerms, by_source
from dpu_agent.cluster.replication.progress import Progress
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.core.local_blocks import OK, LocalBlocks
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray
from kvlane.limits import MAX_KEYS_PER_CAPSULE

BATCHES_AT_ONCE = 2 * MOST_OFFERS
"""Some batches wait for a busy taker, and the others must still fill the window."""
_BATCH_BLOCKS = 64
_TRIES, _CANDIDATES = 3, 8

# The marks of a drain. Only blocks that its first walk has listed are offered.
_LISTED, _SECURED, _UNKEPT, _OFFERED, _LEFT = 1, 2, 4, 8, 16


@dataclass(slots=True)
class HandedOver:
    """The numbers of blocks that other members have taken, and of those that they have not."""

    taken: int = 0
    left: int = 0
    left_persistent: int = 0
    """The part of ``left`` that is persistent here and nowhere else."""
    conversations: int = 0
    left_conversations: int = 0

    def leave(self, are_persistent: Mask) -> None:
        """Count blocks as left."""
        self.left += len(are_persistent)
        self.left_persistent += int(are_persistent.sum())


class _Heirs:
    """The members that still take blocks. A drain of days sees members come and go."""

    def __init__(self, node: Node) -> None:
        self._node, self._removed = node, set[int]()
        self._around: object = None
        self._placement = KeyPlacement([], _CANDIDATES)

    def of(self, keys: KeyArray) -> list[Rumor]:
        if self._around is not (around := self._node.around()):
            present = (e for e in self._node.roster.by_boot.values() if e.boot not in self._removed)
            members = [e for e in present if not (e.member.draining or e.member.withholds)]
            self._around, self._placement = around, KeyPlacement(members, _CANDIDATES)
        return ranked_for(self._placement, keys)

    def remove(self, member: Rumor) -> None:
        self._removed.add(member.boot)
        self._around = None


@dataclass(slots=True)
class _Handing:
    """The state that the jobs of one handover share."""

    terms: OfferTerms
    heirs: _Heirs
    marks: KeyMarks
    counts: HandedOver = field(default_factory=HandedOver)


class Handover:
    """Gives blocks to other members."""

    def __init__(
        self,
        edge: Edge,
        *,
        own: LocalBlocks,
        offers: Offers,
        copies: Copies,
        announcer: BlockAnnouncer,
    ) -> None:
        self._edge, self._own, self._offers, self._copies = edge, own, offers, copies
        self._announcer = announcer
        self._turn = asyncio.Lock()
        self.progress = Progress(edge.now_s)

    def _assert_invariants(self, counts: HandedOver) -> None:
        assert 0 <= counts.left_persistent <= counts.left
        assert self.is_running or not self.progress.remaining_blocks

    @property
    def is_running(self) -> bool:
        """True while ``hand_over_all`` runs."""
        return self._turn.locked()

    async def hand_over_all(self, terms: OfferTerms) -> HandedOver:
        """Offer every block, and the persistent ones first."""
        node = self._edge.node
        async with self._turn:
            try:
                self.progress.reset(len(node.publisher.held))
                await self._announcer.announce()
                self.progress.reset(blocks := len(node.publisher.held))
                handing = _Handing(terms, _Heirs(node), await asyncio.to_thread(KeyMarks, blocks))
                await self._secure_all(handing)
                async with Jobs(BATCHES_AT_ONCE) as jobs:
                    async for source, keys in self.batches():
                        await jobs.start(self._hand, handing, source, keys)
                # This walk also finds the blocks that have come since the first.
                for keys in (piece.keys for piece in pieces(self._own.stores, once=False)):
                    self._leave(
                        handing, keys[handing.marks.of(keys) & (_LISTED | _UNKEPT) != _LISTED]
                    )
                    await asyncio.sleep(0)
            finally:
                self.progress.reset(0)
        self._assert_invariants(handing.counts)
        return handing.counts

    def _leave(self, handing: _Handing, keys: KeyArray) -> None:
        is_new = handing.marks.add(keys, _LEFT) & _LEFT == 0
        handing.counts.leave(self._own.may_be_persistent(keys[is_new]))
        self._assert_invariants(handing.counts)

    async def _secure_all(self, handing: _Handing) -> None:
        async with Jobs(RESTORES_AT_ONCE) as jobs:
            async for source, keys in self.batches(MAX_KEYS_PER_CAPSULE):
                handing.marks.add(keys, _LISTED)
                if len(promised := keys[self._own.may_be_persistent(keys)]):
                    await jobs.start(self._secure, handing, source, promised)

    async def _secure(self, handing: _Handing, source: int, keys: KeyArray) -> None:
        """Give persistent blocks their copies, and mark those that need the one here."""
        terms = handing.terms._replace(persistent=True)
        found = await self._copies.restore(source, keys, terms, self.progress, leaves=True)
        handing.marks.add(keys, _SECURED)
        handing.marks.add(keys[[not self._edge.node.may_leave_to(e) for e in found]], _UNKEPT)

    async def _hand(self, handing: _Handing, source: int, found: KeyArray) -> None:
        """Offer a batch as cache, as far as others do not keep it, and count it."""
        own, marks = self._own, handing.marks
        found = found[marks.of(found) & _LISTED != 0]
        keys = found[marks.add(found, _OFFERED) & _OFFERED == 0]
        is_secured = marks.of(keys) & _SECURED != 0
        is_cache = ~(is_secured | own.may_be_persistent(keys))
        if len(promised_since := keys[~is_secured & ~is_cache]):
            await self._secure(handing, source, promised_since)
        is_unkept = marks.of(keys) & _UNKEPT != 0
        rest = await self._give(handing, source, keys[is_cache])
        await self._give(handing, source, keys[is_unkept])  # they still give hits
        handing.counts.taken += len(keys) - len(rest) - int(is_unkept.sum())
        self._leave(handing, rest[own.exist(rest) == OK])  # a block may go while its batch waits
        self.progress.advance(int(is_cache.sum()))

    async def _give(self, handing: _Handing, source: int, keys: KeyArray) -> KeyArray:
        """Offer a batch to one member after another; return the keys that none has taken."""
        first, tried, may_evict = keys[:1], set[int](), handing.terms.may_evict
        while len(keys) and len(tried) < _TRIES:
            if not (untried := [e for e in handing.heirs.of(first) if e.boot not in tried]):
                break
            taker = min(untried, key=lambda each: self._offers.window.lags(each.boot))
            if not await self._offers.await_turn(taker.boot):
                continue
            tried.add(taker.boot)
            refused = await self.offer(taker, source, keys, may_evict=may_evict)
            if refused is None or (not may_evict and len(refused) == len(keys)):
                handing.heirs.remove(taker)
            else:
                keys = refused
        return keys

    async def batches(self, most_blocks: int = 0) -> AsyncIterator[tuple[int, KeyArray]]:
        """Yield the present blocks with their source, as long as the member does not withhold.

        By default a batch is as long as suits one taker.
        """
        for piece in pieces(self._own.stores):
            size = most_blocks or min(_BATCH_BLOCKS, self._offers.batch_blocks())
            for source, listed in by_source(piece, size):
                if self._edge.node.roster.me.member.withholds:
                    return
                if len(keys := listed[self._own.exist(listed) == OK]):
                    yield source, keys
                await asyncio.sleep(0)
            await asyncio.sleep(0)

    async def offer(
        self, taker: Rumor, source: int, keys: KeyArray, *, may_evict: bool
    ) -> KeyArray | None:
        """Offer blocks as cache; return those that are not taken, or None without an answer."""
        if (taken := await self._offers.make(taker, source, keys, OfferTerms(may_evict))) is None:
            return None
        self._edge.node.mail.counts["handed_blocks_total"] += int(taken.sum())
        refused: KeyArray = keys[~taken]
        return refused


def ranked_for(placement: KeyPlacement, keys: KeyArray) -> list[Rumor]:
    """Return the members on which a batch is placed, best first."""
    return [placement.members[i] for i in placement.homes(fingerprints_of(keys[:1])).ravel()]
