"""Offers, by which a member has another fetch some of its blocks, and perhaps sync them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

import numpy as np

from dpu_agent.cache._presence_kernels import Changes
from dpu_agent.cache._source_kernels import owner_number
from dpu_agent.cache.policy.base import ANYBODY
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.features.cluster.conversation_calls import while_alive
from dpu_agent.features.cluster.data_path import DataPath
from dpu_agent.features.cluster.edge import Edge
from dpu_agent.features.cluster.sockets import PEER_ERRORS, Channel
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.access import OK
from dpu_agent.tiers.lower_tier import Mask, fitting_count
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.limits import FETCH_BYTES
from kvlane.cluster.placement import rows_of
from kvlane.cluster.roster import Rumor
from kvlane.cluster.v1.gossip_pb2 import Offer, Packet
from kvlane.control.convert import namespace_from_message, namespace_message

_BATCH_BLOCKS, _BATCHES_IN_MEMORY = 256, 4
_SYNC_S = 10.0
"""The time that a taker's files get for a batch; full ones give up after half of it."""
_DOUBT_S = 30.0


class OfferTerms(NamedTuple):
    """The fields of an ``Offer``, and whether it keeps ``handover_bytes_per_s``."""

    may_evict: bool = True
    persistent: bool = False
    spares_persistent: bool = False
    is_paced: bool = True


def by_source(listed: Changes, size: int) -> Iterator[tuple[int, KeyArray]]:
    """Yield batches of neighbours, each of one source."""
    for source in np.unique(listed.sources).tolist():
        keys = listed.stored[listed.sources == source].view(np.uint8)
        for start in range(0, len(keys), size):
            yield source, keys[start : start + size]


class Offers:
    """Makes offers, and takes those of other members."""

    def __init__(
        self,
        edge: Edge,
        own: LocalBlocks,
        path: DataPath,
        sources: Sources,
        purge: Callable[[KeyArray], Awaitable[bool]] | None = None,
    ) -> None:
        """``purge`` is ``FramePurge.purge``, if the agent has keys."""
        self._purge = purge
        self._edge, self._own, self._path, self._sources = edge, own, path, sources
        self._failed_at_s: dict[int, float] = {}
        edge.handlers["offer"] = self._on_offer

    def batch_blocks(self, block_bytes: int = 0) -> int:
        """The most blocks of this length, or of the usual one, for one offer."""
        fitting = self._batch_bytes // (block_bytes or self._own.usual_bytes)
        return max(1, min(_BATCH_BLOCKS, fitting))

    @property
    def _batch_bytes(self) -> int:
        return min(FETCH_BYTES, self._own.store.shape.capacity_bytes // _BATCHES_IN_MEMORY)

    def has_failed(self, boot: int) -> bool:
        """Return whether a member has lately left an offer unanswered."""
        return self._edge.now_s() - self._failed_at_s.get(boot, -_DOUBT_S) < _DOUBT_S

    async def make(
        self, taker: Rumor, source: int, keys: KeyArray, terms: OfferTerms
    ) -> Mask | None:
        """Return which blocks a member has taken; None when it does not answer."""
        if not terms.is_paced:
            return await self._offer(taker, source, keys, terms)
        taken, lengths, first = np.zeros(len(keys), np.bool_), self._own.lengths(keys), 0
        while first < len(keys):  # the caller has cut the batch by the mean length
            piece = slice(first, first + max(1, fitting_count(lengths[first:], self._batch_bytes)))
            async with self._edge.paced(int(lengths[piece].sum())):
                answer = await self._offer(taker, source, keys[piece], terms)
            if answer is None:
                return None
            taken[piece], first = answer, piece.stop
        return taken

    async def _offer(
        self, taker: Rumor, source: int, keys: KeyArray, terms: OfferTerms
    ) -> Mask | None:
        edge = self._edge
        offer = Offer(keys=keys.tobytes(), may_evict=terms.may_evict, persistent=terms.persistent)
        offer.spares_persistent = terms.spares_persistent
        if (namespace := self._sources.namespace_of(source)) is not None:
            offer.namespace.CopyFrom(namespace_message(namespace))
        else:
            offer.tenant = self._sources.id_of(owner_number(ANYBODY, source))
        asked = edge.ask_again(taker.address, Packet(offer=offer, receiver=taker.boot))
        limit_s = 2 * edge.call_timeout_s + terms.persistent * _SYNC_S
        self._failed_at_s = {b: at for b, at in self._failed_at_s.items() if self.has_failed(b)}
        try:
            answer = await while_alive(edge, taker.boot, asyncio.ensure_future(asked), limit_s)
        except PEER_ERRORS as error:
            edge.warn("%s takes no blocks (%r); see its log", taker.address, error)
            self._failed_at_s[taker.boot] = self._edge.now_s()
            return None
        self._failed_at_s.pop(taker.boot, None)
        taken: Mask = np.frombuffer(answer.found, np.uint8) == OK
        return taken if len(taken) == len(keys) else None

    async def _on_offer(self, packet: Packet, channel: Channel) -> None:
        roster, offer = self._edge.node.roster, packet.offer
        if roster.me.member.draining or roster.me.member.withholds:
            channel.close()
            return
        holder, keys = await self._edge.meet(packet), rows_of(offer.keys)
        if self._purge is not None and not await self._purge(keys):
            channel.send(Packet(found=bytes([KeyStatus.ABORTED]) * len(keys)))
            return
        statuses, rows = np.full(len(keys), KeyStatus.NO_SPACE, np.uint8), np.arange(len(keys))
        if offer.spares_persistent:
            is_new = ~self._own.keeps(keys)
            rows = rows[np.cumsum(is_new) * is_new <= await self._own.spare_persistent_blocks()]
        keys = keys[rows]
        wanted = keys[~self._own.is_readable(keys)]
        if not offer.may_evict:
            wanted = wanted[: self._own.spare_blocks]
        owner = self._sources.owner_of_id(offer.tenant)
        if offer.HasField("namespace"):
            owner = self._sources.owner_of(namespace_from_message(offer.namespace))
        if len(wanted) and holder is not None:
            fetching = self._path.fetch(holder, owner, wanted.tobytes())
            await asyncio.wait_for(fetching, self._edge.call_timeout_s)
        persists = offer.persistent and len(keys)
        statuses[rows] = await self._own.persist(keys) if persists else self._own.exist(keys)
        if roster.me.member.draining:  # its own handover may have missed these blocks
            channel.close()
        else:
            channel.send(Packet(found=statuses.tobytes()))
