"""Blocks for other members at a limited rate: a newcomer's share, or all when this agent drains.

Blocks travel in batches of neighbours, placed by the first key, so that a chain stays together.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass

from dpu_agent.base.key_set import KeySet
from dpu_agent.cache.cursor import pieces
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.features.cluster.announcer import BlockAnnouncer
from dpu_agent.features.cluster.copies import Copies
from dpu_agent.features.cluster.edge import Edge
from dpu_agent.features.cluster.offers import Offers, OfferTerms, by_source
from dpu_agent.tiers.access import OK
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray
from kvlane.cluster.placement import KeyPlacement, fingerprints_of
from kvlane.cluster.roster import Rumor

_BATCH_BLOCKS = 64
_CANDIDATES = 3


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
    """The members that still take blocks."""

    def __init__(self, members: Iterable[Rumor]) -> None:
        self.members = list(members)
        self.placement = KeyPlacement(self.members, _CANDIDATES)

    def remove(self, member: Rumor) -> None:
        self.members = [each for each in self.members if each is not member]
        self.placement = KeyPlacement(self.members, _CANDIDATES)


class Handover:
    """Gives blocks to other members."""

    def __init__(
        self,
        edge: Edge,
        own: LocalBlocks,
        offers: Offers,
        copies: Copies,
        announcer: BlockAnnouncer,
    ) -> None:
        self._edge, self._own, self._offers, self._copies = edge, own, offers, copies
        self._announcer = announcer
        self._newcomers: set[int] = set()
        self._turn = asyncio.Lock()

    def welcome(self, newcomer: Rumor) -> None:
        """Copy a new member's share to it in the background, as far as it has free slots."""
        if not self._newcomers:
            self._edge.spawn(self._share())
        self._newcomers.add(newcomer.boot)

    async def hand_over_all(self, terms: OfferTerms) -> HandedOver:
        """Offer every block, and the persistent ones first."""
        own, counts = self._own, HandedOver()
        listed, unkept, offered, left = (KeySet() for _ in range(4))
        async with self._turn:
            await self._announcer.announce()
            async for source, keys in self._batches():
                listed.add(keys)
                if len(promised := keys[own.may_be_persistent(keys)]):
                    unkept.add(await self._secure(source, promised, terms))
            present = self._edge.node.roster.by_boot.values()
            heirs = _Heirs(e for e in present if not (e.member.draining or e.member.withholds))
            async for source, found in self._batches():
                keys = found[listed.has(found) & offered.add(found)]
                is_unkept = unkept.has(keys)
                is_cache = ~(own.may_be_persistent(keys) | is_unkept)
                rest = await self._give(heirs, source, keys[is_cache], terms)
                await self._give(heirs, source, keys[is_unkept], terms)  # they still give hits
                counts.taken += len(keys) - len(rest) - int(is_unkept.sum())
                counts.leave(own.may_be_persistent(rest[left.add(rest)]))
            # This walk also finds the blocks that have come since the first.
            for keys in (piece.keys for piece in pieces(own.stores, once=False)):
                stay = keys[~listed.has(keys) | unkept.has(keys)]
                counts.leave(own.may_be_persistent(stay[left.add(stay)]))
                await asyncio.sleep(0)
        return counts

    async def _secure(self, source: int, keys: KeyArray, terms: OfferTerms) -> KeyArray:
        """Give persistent blocks their copies; return those that need the one here."""
        found = await self._copies.restore(
            source, keys, terms._replace(persistent=True), leaves=True
        )
        unkept: KeyArray = keys[[not self._edge.node.may_leave_to(each) for each in found]]
        return unkept

    async def _give(
        self, heirs: _Heirs, source: int, keys: KeyArray, terms: OfferTerms
    ) -> KeyArray:
        """Offer a batch to one member after another; return the keys that none has taken."""
        for taker in _takers(heirs.placement, keys) if len(keys) else ():
            refused = await self._offer(taker, source, keys, terms.may_evict)
            if refused is None or (not terms.may_evict and len(refused) == len(keys)):
                heirs.remove(taker)
            elif not len(keys := refused):
                break
        return keys

    async def _share(self) -> None:
        async with self._turn:
            newcomers, self._newcomers = self._newcomers, set()
            placement = KeyPlacement(self._edge.node.around().placement.members, 1)
            async for source, keys in self._batches():
                if not newcomers or self._edge.node.roster.me.member.draining:
                    return
                (taker,) = _takers(placement, keys)
                if taker.boot in newcomers:
                    refused = await self._offer(taker, source, keys, may_evict=False)
                    if refused is None or len(refused) == len(keys):
                        newcomers.remove(taker.boot)

    async def _batches(self) -> AsyncIterator[tuple[int, KeyArray]]:
        """Yield the present blocks with their source, as long as the member does not withhold."""
        for piece in pieces(self._own.stores):
            size = min(_BATCH_BLOCKS, self._offers.batch_blocks())
            for source, listed in by_source(piece, size):
                if self._edge.node.roster.me.member.withholds:
                    return
                if len(keys := listed[self._own.exist(listed) == OK]):
                    yield source, keys
                await asyncio.sleep(0)
            await asyncio.sleep(0)

    async def _offer(
        self, taker: Rumor, source: int, keys: KeyArray, may_evict: bool
    ) -> KeyArray | None:
        """The keys that a member has not taken; None when it does not answer."""
        if (taken := await self._offers.make(taker, source, keys, OfferTerms(may_evict))) is None:
            return None
        self._edge.node.mail.counts["handed_blocks_total"] += int(taken.sum())
        refused: KeyArray = keys[~taken]
        return refused


def _takers(placement: KeyPlacement, keys: KeyArray) -> Iterable[Rumor]:
    return [placement.members[i] for i in placement.homes(fingerprints_of(keys[:1])).ravel()]
