"""Blocks for other members at a limited rate: a newcomer's share, or all when this agent drains.

Blocks travel in batches of neighbours, placed by the first key, so that a chain stays together.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cache._presence_kernels import Changes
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
from kvlane.limits import KEY_BYTES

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

    def leave(self, *are_persistent: Mask) -> None:
        """Count blocks as left."""
        self.left += sum(map(len, are_persistent))
        self.left_persistent += sum(int(each.sum()) for each in are_persistent)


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
        async with self._turn:
            listed, unkept = await self._listed(), set[bytes]()
            for source, keys in self._batches(listed):
                if len(promised := keys[own.may_be_persistent(keys)]):
                    unkept.update(map(bytes, await self._secure(source, promised, terms)))
                await asyncio.sleep(0)
            present = self._edge.node.roster.by_boot.values()
            heirs = _Heirs(e for e in present if not (e.member.draining or e.member.withholds))
            for source, listed_keys in self._batches(listed):
                keys = listed_keys[own.exist(listed_keys) == OK]
                kept = own.may_be_persistent(keys)
                left = keys[[bytes(key) in unkept for key in keys]] if unkept else keys[:0]
                rest = await self._give(heirs, source, keys[~kept], terms)
                await self._give(heirs, source, left, terms)  # they still give hits
                counts.taken += len(keys) - len(rest) - len(left)
                counts.leave(own.may_be_persistent(rest), np.ones(len(left), np.bool_))
                await asyncio.sleep(0)
            late = await asyncio.to_thread(_without, (await self._listed()).stored, listed.stored)
            counts.leave(own.may_be_persistent(late))
        return counts

    async def _listed(self) -> Changes:
        await self._announcer.announce()
        return await self._announcer.blocks.everything()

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
            for source, listed in self._batches(await self._announcer.blocks.everything()):
                if not newcomers or self._edge.node.roster.me.member.draining:
                    return
                (taker,) = _takers(placement, listed)
                if taker.boot in newcomers and len(keys := listed[self._own.exist(listed) == OK]):
                    refused = await self._offer(taker, source, keys, may_evict=False)
                    if refused is None or len(refused) == len(keys):
                        newcomers.remove(taker.boot)
                await asyncio.sleep(0)

    def _batches(self, listed: Changes) -> Iterable[tuple[int, KeyArray]]:
        return by_source(listed, min(_BATCH_BLOCKS, self._offers.batch_blocks()))

    async def _offer(
        self, taker: Rumor, source: int, keys: KeyArray, may_evict: bool
    ) -> KeyArray | None:
        """The keys that a member has not taken; None when it does not answer."""
        if (taken := await self._offers.make(taker, source, keys, OfferTerms(may_evict))) is None:
            return None
        self._edge.node.mail.counts["handed_blocks_total"] += int(taken.sum())
        refused: KeyArray = keys[~taken]
        return refused


def _without(keys: KeyWords, others: KeyWords) -> KeyArray:
    names, other_names = (each.view(f"V{KEY_BYTES}").ravel() for each in (keys, others))
    rest: KeyArray = keys[~np.isin(names, other_names)].view(np.uint8)
    return rest


def _takers(placement: KeyPlacement, keys: KeyArray) -> Iterable[Rumor]:
    return [placement.members[i] for i in placement.homes(fingerprints_of(keys[:1])).ravel()]
