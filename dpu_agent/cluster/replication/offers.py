"""Offers, by which a member has another fetch some of its blocks, and perhaps sync them.

Invariants:
- A paced offer is sent only within its taker's turn in the ``OfferWindow``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from dpu_agent.cache.cursor import Piece
from dpu_agent.cache.store import Statuses
from dpu_agent.cluster.protocol.limits import FETCH_BYTES
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.protocol.stamps import versions_in
from dpu_agent.cluster.replication.intake import SUPERSEDED, Intake
from dpu_agent.cluster.replication.offer_window import OfferWindow
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.liveness import while_alive
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel
from dpu_agent.core.local_blocks import OK, LocalBlocks
from dpu_agent.core.other_writers import WriterPatience
from dpu_agent.tenants.owner_names import OwnerName
from dpu_agent.tenants.sources import Sources, shareless_owner, source_of
from dpu_agent.tiers.lower_tier import Mask, fitting_count
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.v1.gossip_pb2 import Offer, Packet
from kvlane.control.convert import namespace_from_message, namespace_message

_BATCH_BLOCKS, _BATCHES_IN_MEMORY = 256, 4
_SYNC_S = 10.0
"""The time that a taker's files get for a batch; full ones give up after half of it."""
_DOUBT_S = 30.0
_SECOND = np.dtype("<u4")
_WITHOUT_ROOM = frozenset([KeyStatus.NO_SPACE, KeyStatus.NOT_PERSISTENT])


class OfferTerms(NamedTuple):
    """The fields of an ``Offer``, and whether it passes the ``OfferWindow``."""

    may_evict: bool = True
    persistent: bool = False
    spares_persistent: bool = False
    is_paced: bool = True
    least_stamp: int = 0
    """A block that is older at the moment of the offer does not count as taken."""
    outranked: set[bytes] | None = None
    """Receives the keys for which a taker has a newer block."""


def by_source(piece: Piece, size: int) -> Iterator[tuple[int, KeyArray]]:
    """Yield batches of neighbours, each of one source."""
    sources = source_of(piece.owners)
    for source in np.unique(sources).tolist():
        keys = piece.keys[sources == source]
        for start in range(0, len(keys), size):
            yield source, keys[start : start + size]


class Offers:
    """Makes offers, and takes those of other members."""

    def __init__(self, edge: Edge, *, own: LocalBlocks, intake: Intake, sources: Sources) -> None:
        self._edge, self._own, self._intake, self._sources = edge, own, intake, sources
        self._failed_at_s: dict[int, float] = {}
        self._refused_at_s: dict[int, float] = {}
        self.window = OfferWindow(edge, own.store.shape.capacity_bytes)
        edge.serve("offer", self._on_offer)

    def _assert_invariants(self, taker: Rumor, terms: OfferTerms) -> None:
        assert not terms.is_paced or self.window.is_busy(taker.boot)

    def batch_blocks(self, block_bytes: int = 0) -> int:
        """The most blocks of this length, or of the usual one, for one batch."""
        nbytes = min(FETCH_BYTES, self._own.store.shape.capacity_bytes // _BATCHES_IN_MEMORY)
        return max(1, min(_BATCH_BLOCKS, nbytes // (block_bytes or self._own.usual_bytes)))

    def has_failed(self, boot: int) -> bool:
        """Return whether a member has lately left an offer unanswered, or is unreachable."""
        member = self._edge.node.roster.by_boot.get(boot)
        if member is not None and self._edge.is_unreachable(member.address):
            return True
        return self._edge.now_s() - self._failed_at_s.get(boot, -_DOUBT_S) < _DOUBT_S

    def is_full(self, boot: int) -> bool:
        """Return whether a member has lately had no room for any block of an offer."""
        return self._edge.now_s() - self._refused_at_s.get(boot, -_DOUBT_S) < _DOUBT_S

    def count_full(self) -> int:
        """Count the members for which ``is_full`` is true."""
        return sum(map(self.is_full, self._refused_at_s))

    async def await_turn(self, boot: int) -> bool:
        """Return True if a paced offer to a member can be made at once.

        False comes after a wait in which the member has lagged or failed, so choose again.
        """
        if not self.window.is_busy(boot):
            return True
        await self.window.await_taker(boot)
        return not (self.window.is_busy(boot) or self.has_failed(boot))

    async def make(
        self, taker: Rumor, source: int, keys: KeyArray, terms: OfferTerms
    ) -> Mask | None:
        """Return which blocks a member has taken or has newer ones for; None if it is silent."""
        if not terms.is_paced:
            return await self._offer(taker, source, keys, terms)
        while not await self.await_turn(taker.boot):
            if self.has_failed(taker.boot):
                return None
        taken, lengths, first = np.zeros(len(keys), np.bool_), self._own.lengths(keys), 0
        window, rests = self.window, []
        with window.turn(taker.boot):
            while first < len(keys):  # the caller has cut the batch by the mean length
                count = max(1, fitting_count(lengths[first:], window.offer_bytes))
                piece = slice(first, first + count)
                async with window.sending(taker.boot, int(lengths[piece].sum())) as rest:
                    answer = await self._offer(taker, source, keys[piece], terms)
                if answer is None:
                    return None
                taken[piece], first, rests = answer, piece.stop, [rest]
        if rests:
            await asyncio.wait(rests)
        return taken

    async def _offer(
        self, taker: Rumor, source: int, keys: KeyArray, terms: OfferTerms
    ) -> Mask | None:
        self._assert_invariants(taker, terms)
        edge = self._edge
        offer = Offer(keys=keys.tobytes(), may_evict=terms.may_evict, persistent=terms.persistent)
        offer.spares_persistent = terms.spares_persistent
        offer.versions = (versions := self._own.versions(keys)).tobytes()
        if (stored_s := self._own.ages.stored_s(keys)).any():
            offer.stored_s = stored_s.astype(_SECOND).tobytes()
        offer.has_values = bool(self._intake.are_values(keys).any())
        if (namespace := self._sources.namespace_of(source)) is not None:
            offer.namespace.CopyFrom(namespace_message(namespace))
        else:
            offer.tenant = self._sources.entry_id_of(source)
            if name := self._sources.names.get(self._sources.id_of(shareless_owner(source))):
                offer.owner_name.CopyFrom(name.message)
        asked = edge.ask_again(taker.address, Packet(offer=offer, receiver=taker.boot))
        limit_s = 2 * edge.call_timeout_s + terms.persistent * _SYNC_S
        try:
            answer = await while_alive(edge, taker.boot, asyncio.ensure_future(asked), limit_s)
        except PEER_ERRORS as error:
            edge.warn("%s takes no blocks (%r); see its log", taker.address, error)
            self._failed_at_s = {b: at for b, at in self._failed_at_s.items() if self.has_failed(b)}
            self._failed_at_s[taker.boot] = self._edge.now_s()
            return None
        self._failed_at_s.pop(taker.boot, None)
        self._refused_at_s.pop(taker.boot, None)
        if terms.persistent and _WITHOUT_ROOM.issuperset(answer.found):
            self._refused_at_s = {b: at for b, at in self._refused_at_s.items() if self.is_full(b)}
            self._refused_at_s[taker.boot] = edge.now_s()
        statuses = np.frombuffer(answer.found, np.uint8)
        taken: Mask = np.isin(statuses, (OK, SUPERSEDED))
        if len(taken) != len(keys):
            return None
        if terms.outranked is not None:
            terms.outranked.update(map(bytes, keys[statuses == SUPERSEDED]))
        taken &= versions["stamp"] >= terms.least_stamp
        return taken

    async def _on_offer(self, packet: Packet, channel: Channel) -> None:
        roster, offer = self._edge.node.roster, packet.offer
        if roster.me.member.draining or roster.me.member.withholds:
            channel.close()
            return
        holder, keys = await self._edge.meet(packet), rows_of(offer.keys)
        owner = self._owner_in(offer)
        offered = versions_in(offer.versions, len(keys))
        stored_s = np.frombuffer(offer.stored_s.ljust(4 * len(keys), b"\0"), _SECOND, len(keys))
        most = None if offer.may_evict else self._own.spare_blocks
        if not offer.persistent:  # cache replaces no persistent block
            offered = np.where(self._own.keeps(keys), self._own.versions(keys), offered)
        patience = WriterPatience(self._own.store) if offer.persistent else None
        with self._own.sparing(keys if offer.persistent else keys[:0]):
            statuses = await self._intake.take(
                holder,
                owner,
                keys,
                offered,
                most,
                has_values=offer.has_values,
                patience=patience,
                stored_s=stored_s.astype(np.int64),
            )
        if offer.persistent:
            await self._persist(keys, statuses, offer, holder)
        elif self._intake.data_keys.has_directory:  # the holder may leave with their keys
            rows = np.flatnonzero(statuses == OK)
            statuses[rows[~await self._intake.are_usable(keys[rows], holder)]] = KeyStatus.BAD_DATA
        if roster.me.member.draining:  # its own handover may have missed these blocks
            channel.close()
        else:
            channel.send(Packet(found=statuses.tobytes()))

    def _owner_in(self, offer: Offer) -> int:
        if offer.HasField("namespace"):
            return self._sources.owner_of(namespace_from_message(offer.namespace))
        if offer.HasField("owner_name"):
            return self._sources.owner_of_told(OwnerName.parse(offer.owner_name))
        return self._sources.owner_of_id(offer.tenant)

    async def _persist(
        self, keys: KeyArray, statuses: Statuses, offer: Offer, holder: Rumor | None
    ) -> None:
        """A newer block stands in for the offered one, so it must last too."""
        is_newer = (statuses == SUPERSEDED) & (self._own.exist(keys) == OK)
        rows = np.flatnonzero((statuses == OK) | is_newer)
        is_usable = await self._intake.are_usable(keys[rows], holder)
        statuses[rows[~is_usable]], rows = KeyStatus.BAD_DATA, rows[is_usable]
        synced = await self._intake.persist(keys[rows], spares_persistent=offer.spares_persistent)
        statuses[rows[synced != OK]] = synced[synced != OK]
