"""Blocks for other members at a limited rate: a newcomer's share, or all when this agent drains.

Blocks travel in batches of neighbours, placed by the first key, so that a chain stays together.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass

import numpy as np

from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cache._presence_kernels import Changes
from dpu_agent.cache._source_kernels import owner_number
from dpu_agent.cache.policy.base import ANYBODY
from dpu_agent.cluster.edge import Edge
from dpu_agent.cluster.fetcher import Fetcher
from dpu_agent.cluster.own_blocks import OK, OwnBlocks
from dpu_agent.cluster.sockets import PEER_ERRORS, Channel
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.placement import KeyPlacement, fingerprints_of, rows_of
from kvlane.cluster.roster import Rumor
from kvlane.cluster.v1.gossip_pb2 import Offer, Packet
from kvlane.control.convert import namespace_from_message, namespace_message
from kvlane.limits import KEY_BYTES

_BATCH_BLOCKS, _BATCH_BYTES = 64, 32 << 20
_BATCHES_IN_MEMORY = 4
_CANDIDATES = 3
_SYNC_S = 10.0
"""The time that an heir's files get for a batch; full ones give up after half of it."""


@dataclass(slots=True)
class HandedOver:
    """The numbers of blocks that other members have taken, and of those that they have not."""

    taken: int = 0
    left: int = 0
    left_persistent: int = 0
    """The part of ``left`` that is persistent here and nowhere else."""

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
    """Offers blocks to other members, and fetches the blocks that they offer."""

    def __init__(
        self,
        edge: Edge,
        own: OwnBlocks,
        fetcher: Fetcher,
        sources: Sources,
        purge: Callable[[KeyArray], Awaitable[bool]] | None = None,
    ) -> None:
        """``purge`` is ``FramePurge.purge``, if the agent has keys."""
        self._purge = purge
        self._edge, self._own, self._fetcher, self._sources = edge, own, fetcher, sources
        self._newcomers: set[int] = set()
        self._turn = asyncio.Lock()
        edge.handlers["offer"] = self._on_offer

    def welcome(self, newcomer: Rumor) -> None:
        """Copy a new member's share to it in the background, as far as it has free slots."""
        if not self._newcomers:
            self._edge.spawn(self._share())
        self._newcomers.add(newcomer.boot)

    async def hand_over_all(
        self, look: Callable[[], Awaitable[None]], *, may_evict: bool = True
    ) -> HandedOver:
        """Offer every block. ``look()`` brings the list of this agent's blocks up to date."""
        own, counts = self._own, HandedOver()
        async with self._turn:
            await look()
            listed = await own.everything()
            present = self._edge.node.roster.by_boot.values()
            anybody = _Heirs(each for each in present if not each.member.draining)
            keepers = _Heirs(each for each in anybody.members if each.member.files_id)
            async for source, listed_keys in self._batches(listed):
                keys = listed_keys[own.exist(listed_keys) == OK]
                kept = own.may_be_persistent(keys)
                unkept = await self._give(keepers, source, keys[kept], may_evict, persistent=True)
                rest = await self._give(anybody, source, keys[~kept], may_evict)
                await self._give(anybody, source, unkept, may_evict)  # they still give hits
                counts.taken += len(keys) - len(rest) - len(unkept)
                counts.leave(own.may_be_persistent(rest), np.ones(len(unkept), np.bool_))
            await look()
            stored = (await own.everything()).stored
            late = await asyncio.to_thread(_without, stored, listed.stored)
            counts.leave(own.may_be_persistent(late))
        return counts

    async def _give(
        self, heirs: _Heirs, source: int, keys: KeyArray, may_evict: bool, persistent: bool = False
    ) -> KeyArray:
        """Offer a batch to one member after another; return the keys that none has taken."""
        for taker in _takers(heirs.placement, keys) if len(keys) else ():
            refused = await self._offer(taker, source, keys, may_evict, persistent)
            if refused is None or (not may_evict and len(refused) == len(keys)):
                heirs.remove(taker)
            elif not len(keys := refused):
                break
        return keys

    async def _share(self) -> None:
        async with self._turn:
            newcomers, self._newcomers = self._newcomers, set()
            placement = KeyPlacement(self._edge.node.around().placement.members, 1)
            async for source, keys in self._batches(await self._own.everything()):
                if not newcomers or self._edge.node.roster.me.member.draining:
                    return
                (taker,) = _takers(placement, keys)
                if taker.boot in newcomers and len(keys := keys[self._own.exist(keys) == OK]):
                    refused = await self._offer(taker, source, keys, may_evict=False)
                    if refused is None or len(refused) == len(keys):
                        newcomers.remove(taker.boot)

    async def _batches(self, everything: Changes) -> AsyncIterator[tuple[int, KeyArray]]:
        nbytes = min(_BATCH_BYTES, self._own.store.shape.capacity_bytes // _BATCHES_IN_MEMORY)
        size = max(1, min(_BATCH_BLOCKS, nbytes // self._own.usual_bytes))
        for source in np.unique(everything.sources).tolist():
            keys = everything.stored[everything.sources == source].view(np.uint8)
            for start in range(0, len(keys), size):
                yield source, keys[start : start + size]
                await asyncio.sleep(0)

    async def _offer(
        self, taker: Rumor, source: int, keys: KeyArray, may_evict: bool, persistent: bool = False
    ) -> KeyArray | None:
        """The keys that a member has not taken; None when it does not answer."""
        edge = self._edge
        offer = Offer(keys=keys.tobytes(), may_evict=may_evict, persistent=persistent)
        if (namespace := self._sources.namespace_of(source)) is not None:
            offer.namespace.CopyFrom(namespace_message(namespace))
        else:
            offer.tenant = self._sources.id_of(owner_number(ANYBODY, source))
        pause_s = len(keys) * self._own.usual_bytes / edge.node.settings.handover_bytes_per_s
        asked = edge.ask(taker.address, Packet(offer=offer, receiver=taker.boot))
        limit_s = 2 * edge.call_timeout_s + persistent * _SYNC_S
        try:
            answer, _ = await asyncio.gather(
                asyncio.wait_for(asked, limit_s), asyncio.sleep(pause_s)
            )
        except PEER_ERRORS as error:
            edge.warn("%s takes no blocks (%r); see its log", taker.address, error)
            return None
        refused: KeyArray = keys[np.frombuffer(answer.found, np.uint8) != OK]
        edge.node.mail.counts["handed_blocks_total"] += len(keys) - len(refused)
        return refused

    async def _on_offer(self, packet: Packet, channel: Channel) -> None:
        roster, offer = self._edge.node.roster, packet.offer
        if roster.me.member.draining:
            channel.close()
            return
        if packet.boot not in roster.by_boot:
            await self._edge.exchange(packet.sender)
        keys = rows_of(offer.keys)
        if self._purge is not None and not await self._purge(keys):
            channel.send(Packet(found=bytes([KeyStatus.ABORTED]) * len(keys)))
            return
        wanted = keys[self._own.exist(keys) != OK]
        if not offer.may_evict:
            wanted = wanted[: self._own.spare_blocks]
        owner = self._sources.owner_of_id(offer.tenant)
        if offer.HasField("namespace"):
            owner = self._sources.owner_of(namespace_from_message(offer.namespace))
        if len(wanted) and (holder := roster.by_boot.get(packet.boot)) is not None:
            fetching = self._fetcher.fetch(holder, owner, wanted.tobytes())
            await asyncio.wait_for(fetching, self._edge.call_timeout_s)
        statuses = await self._own.persist(keys) if offer.persistent else self._own.exist(keys)
        if roster.me.member.draining:  # its own handover may have missed these blocks
            channel.close()
        else:
            channel.send(Packet(found=statuses.tobytes()))


def _without(keys: KeyWords, others: KeyWords) -> KeyArray:
    names, other_names = (each.view(f"V{KEY_BYTES}").ravel() for each in (keys, others))
    rest: KeyArray = keys[~np.isin(names, other_names)].view(np.uint8)
    return rest


def _takers(placement: KeyPlacement, keys: KeyArray) -> Iterable[Rumor]:
    return [placement.members[i] for i in placement.homes(fingerprints_of(keys[:1])).ravel()]
