"""Agreement on conversations. etcd names the newest version of each, and makes a drop final.

Invariants:
- Without etcd, no head waits for its deletion.
- The tombstones and the ended heads each number at most ``_MOST_DEAD_HEADS``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence

from dpu_agent.cluster.conversations.calls import others
from dpu_agent.cluster.conversations.copies import ConversationCopies
from dpu_agent.cluster.conversations.freshness import UNMET, Freshness, Survey
from dpu_agent.cluster.conversations.heads import (
    Head,
    Heads,
    has_seen,
    head_text,
    heads_of,
    tombstone,
)
from dpu_agent.cluster.journal.away import way_out
from dpu_agent.cluster.journal.deletions import Deletions
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.liveness import while_alive
from dpu_agent.cluster.transport.sockets import PEER_ERRORS
from dpu_agent.conversations.ancestry import supersedes
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.conversations.members import IsFresh
from kvlane.cluster.v1.gossip_pb2 import Deletion, Packet
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import ConversationUnavailableError, KvlaneError, StaleVersionError

_MOST_DEAD_HEADS = 1 << 16
_DROP_ROUNDS = 3
_PINGED_PEERS, _PING_S = 3, 0.5
_LEARNT_AFTER_S = 60.0
"""In this time after the last member's return, those that it has admitted learn the drops."""


def _without_cluster(effect: str) -> ConversationUnavailableError:
    return ConversationUnavailableError(
        f"this node has not found its cluster, so {effect}; see `kvlane status`"
    )


class Agreement:
    """Lives on the agent's loop. Without ``heads``, it orders commits only by their copies."""

    def __init__(
        self,
        edge: Edge,
        *,
        keeper: Keeper,
        copies: ConversationCopies,
        deletions: Deletions,
        survey: Callable[[bytes], Awaitable[Survey]],
        is_etcd_up: Callable[[], bool],
    ) -> None:
        self._edge, self._keeper, self._copies, self._survey = edge, keeper, copies, survey
        self._deletions, self._heads = deletions, copies.heads
        self._roster, self._address = edge.node.roster, edge.node.mail.address
        self._is_etcd_up = is_etcd_up
        self._freshness = Freshness(edge, keeper=keeper, copies=copies, survey=survey)
        self._dead_heads: dict[bytes, set[bytes]] = {}
        """The stamps of removed conversations, whose heads etcd may still have."""
        self._tombstones: dict[bytes, bytes] = {}
        """The heads that tell of drops, until all members have learnt those."""
        self._tombstones_until_s = 0.0
        self._ended_heads: dict[bytes, set[bytes]] = {}
        """Dead heads that the deleting member removes, unless it fails first."""
        copies.watch_ended(self._note_ended)

    def _assert_invariants(self) -> None:
        if self._heads is None:
            assert not self._dead_heads
            assert not self._ended_heads
            assert not self._tombstones
        assert len(self._tombstones) <= _MOST_DEAD_HEADS
        assert len(self._ended_heads) <= _MOST_DEAD_HEADS

    # Commits

    def require_clock(self) -> None:
        """Raise while this member lacks its cluster's clock."""
        if self._edge.node.lacks_cluster_clock:
            raise _without_cluster("nothing is committed or held")

    @contextlib.asynccontextmanager
    async def committing(
        self, record: ConversationRecord, stamp: bytes
    ) -> AsyncIterator[list[bytes]]:
        """Move the head before the version is saved, or with copies after they have it.

        So etcd never names a version that the loss of this member would take away.
        """
        conversation, head, new = record.facts.id, Head(), Head(head_text(stamp), self._address)
        copies = self._copies.are_wanted and self._copies.require_members()
        self.require_clock()
        await self.require_known(record)
        if self._heads is not None:
            await self._heads.require_room()
            head = await self._head_of(self._heads, conversation)
            if record.tips or record.written:
                self._keeper.ledger.require_admitted(record)
            if not head.revision:
                self._require_undropped(record)
            if head.revision and not head.dropped_at and head.stamp not in heads_of(record):
                await self._require_outdated(record, head)
        if not copies:
            if self._heads is not None and record.tips:  # a crash may come between the two changes
                record.heads[:] = head.stamp, new.stamp
                await self._keeper.run(self._keeper.ledger.save, record)
            await self._move_head(conversation, head, new)
        yield [head.stamp] if copies and head.stamp else []
        if copies:
            try:
                await self._copies.require_copies(conversation)
                await self._move_head(conversation, head, new)
            except ConversationUnavailableError as error:
                raise ConversationUnavailableError.because(
                    error.cause,
                    effect="the commit may or may not last",
                    remedy=f"{error.remedy}, then commit again",
                ) from None
        await self._keeper.run(self._keeper.ledger.acknowledge, conversation, self._keeper.now_ms())

    async def require_known(self, record: ConversationRecord) -> None:
        """Without etcd, absent members must know one that runs here, or they could confirm a drop.

        They do so once they have forgotten the member through which a newcomer has joined.
        With copies, the drop would end a commit. Without, the commit would undo the drop.
        """
        stops, sponsors = self._edge.node.stops, self._edge.node.journal.sponsors
        is_shared = self._copies.are_wanted or record.moves or record.keepers
        if self._heads is not None or not (sponsors.learnt and is_shared):
            return
        absent = (each for each in self._unheard(self._roster.suspects()) if each not in stops)
        if not (unaware := [each for each in absent if each.identity not in sponsors.known_by]):
            return
        known = [each for each in self._roster.by_boot.values() if sponsors.is_known(each, unaware)]
        for each in sorted(known, key=lambda peer: peer.state)[:_PINGED_PEERS]:
            if await self._edge.ping(each.address, _PING_S):
                return
        raise ConversationUnavailableError(
            f"{unaware[0].address} does not answer, and may drop the conversation without knowing "
            f"the new nodes here; bring it back, or {way_out(unaware[0].address)}"
        )

    async def _move_head(self, conversation: bytes, former: Head, new: Head) -> None:
        if self._heads is not None and not await self._heads.replace(conversation, former, new):
            self._copies.uncompared.update(self._roster.peers)
            raise StaleVersionError("another node has committed; read it, and append again")

    async def _head_of(self, heads: Heads, conversation: bytes) -> Head:
        """Read a head. One that tells of a drop counts as that drop.

        One that a drop has ended counts as such a head, because etcd may have been away then.
        """
        head, floors = await heads.get(conversation), self._edge.node.journal.floors
        if ended_at := floors.head_ended_at(conversation, head.stamp):
            return head._replace(stamp=tombstone(ended_at, head.member).stamp)
        if head.dropped_at > floors.dropped_at(conversation):
            drop = Deletion(id=head.dropped_at, conversations=conversation, stamp=head.dropped_at)
            await self._deletions.enact(Packet(deletion=drop))
        return head

    def _require_undropped(self, record: ConversationRecord) -> None:
        """A drop leaves no head for a newcomer of which its members have never heard."""
        node = self._edge.node
        if not (record.tips and node.journal.sponsors.learnt):
            return
        if len(absent := self._may_run(self._unheard(()))) >= node.settings.copies:
            raise ConversationUnavailableError(
                f"etcd does not know the conversation, and {absent[0]} does not answer, so it may "
                f"have been dropped; start that node and call again, or {way_out(absent[0])}"
            )

    async def _require_outdated(self, record: ConversationRecord, head: Head) -> None:
        """A head may be replaced if the record has passed it, or if no member has its version.

        That follows a restore of etcd or of the conversation, or the loss of a member.
        """
        self._copies.uncompared.update(self._roster.peers)
        if head.member not in self._roster.members:
            await self._edge.tell_peers()  # they may know that member
        is_surveyed = head.member in self._roster.members
        found = await self._survey(record.facts.id)
        is_newest = all(supersedes(record, copy) for _, copy in found.copies)
        if found.holder is not None or not (is_newest or found.unheard):
            raise StaleVersionError(
                "another node has a newer version; read the conversation, and append again"
            )
        if is_newest and has_seen(record, head.stamp):
            return
        if found.unheard or not (record.tips or is_surveyed):
            raise ConversationUnavailableError(
                f"etcd names a version that {head.member} has committed, and not all nodes "
                f"answer; start them, or run `kvlane cluster forget`, and drop the conversation "
                f"if it is lost"
            )
        if record.tips and not record.is_restored:
            self._edge.warn(
                "etcd names a version of %r that no node has, so the one here goes on",
                record.facts.name,
            )

    # Reads

    async def is_uncommitted(self, conversation: bytes) -> bool:
        """Return whether etcd shows that no member has a commit of a conversation."""
        if self._heads is None:
            return False
        head = await self._head_of(self._heads, conversation)
        return bool(head.dropped_at or not head.revision)

    async def unknown_writers(self, conversation: bytes) -> list[str]:
        """Return the member that etcd names for a conversation, if this one has not met it."""
        head = Head()
        if self._heads is not None and self._is_etcd_up():
            with contextlib.suppress(ConversationUnavailableError):
                head = await self._head_of(self._heads, conversation)
        # A member that has met no other may stand in for a former one at its own address.
        is_known = head.member in self._roster.members and self._edge.node.has_exchanged
        return [head.member] if head.member and not (head.dropped_at or is_known) else []

    async def require_fresh(self, conversation: bytes) -> IsFresh:
        """Raise if the conversation is here, and may lack an acknowledged commit or drop."""
        if self._heads is None:
            fresh = await self._freshness.fresh_record(conversation)
        else:
            fresh = await self._fresh_record(self._heads, conversation)
        if fresh is None:
            return lambda _record: False
        return lambda record: record.tips == fresh.tips or supersedes(record, fresh)

    async def _fresh_record(self, heads: Heads, conversation: bytes) -> ConversationRecord | None:
        if await self._keeper.load(conversation) is None:
            return None
        head = None
        if self._is_etcd_up():
            with contextlib.suppress(ConversationUnavailableError):
                head = await self._head_of(heads, conversation)
        if (record := await self._keeper.load(conversation)) is None:  # it is as new as the head
            return None
        try:
            if head is None:
                await self._require_newest_of_all(record)
            elif not head.revision:
                self._require_undropped(record)
            elif not (head.dropped_at or has_seen(record, head.stamp)):
                await self._require_outdated(record, head)
        except StaleVersionError:
            raise ConversationUnavailableError(
                "another node has a newer version, which this one is about to learn; call again"
            ) from None
        return record

    async def _require_newest_of_all(self, record: ConversationRecord) -> None:
        """While etcd is away, only the word of all members shows that."""
        found = await self._survey(record.facts.id)
        if found.unheard:
            raise ConversationUnavailableError(
                f"neither etcd nor {found.unheard[0]} answers, so the conversation here may be "
                f"outdated; check etcd, or start that node"
            )
        record = await self._keeper.load(record.facts.id) or record
        if found.holder or not all(supersedes(record, copy) for _, copy in found.copies):
            self._copies.uncompared.update(self._roster.peers)
            raise StaleVersionError("another node has a newer version; call again")

    # Drops and expiries

    async def drop(self, record: ConversationRecord) -> list[str]:
        """End a locked conversation on all members, or raise if a replica may outlast that.

        Return the absent members that may still commit to it. Only etcd stops them: however few
        they are, others may join them, or their ``copies`` may be lowered.
        """
        node, conversation = self._edge.node, record.facts.id
        if node.awaits_seed and self._copies.are_wanted:
            raise _without_cluster("the drop is refused")
        self._require_final(record, self._unheard(()), len(node.around().copies.members))
        if self._heads is not None and self._is_etcd_up():
            with contextlib.suppress(ConversationUnavailableError):  # it may be of a newer side
                head = await self._heads.get(conversation)
                record.heads.extend([head.stamp] if head.revision and not head.dropped_at else [])
        for _ in range(_DROP_ROUNDS):
            deletion, asked = self._new_drop(record), set(self._roster.by_boot)
            await self._tell_keepers(record, deletion)
            spread = await self._deletions.spread(deletion)
            if not (unasked := await self._find_unasked(asked, spread.views)):
                break
        unheard = self._unheard(spread.unheard)
        running = [UNMET] if node.awaits_seed else unasked + self._may_run(unheard)
        if running and self._heads is not None:
            await self._bury(self._heads, conversation, tombstone(deletion.stamp, self._address))
        self._require_final(record, unheard, spread.custodians, "may or may not last")
        if not await self._deletions.bind(deletion, spread):
            raise ConversationUnavailableError(
                "too few nodes have synced the drop, so it may or may not last; see "
                "`kvlane cluster status`, and call again"
            )
        return running if self._heads is None else []

    def _new_drop(self, record: ConversationRecord) -> Deletion:
        deletion = self._edge.node.new_deletion()
        deletion.conversations = record.facts.id
        deletion.stamp = max(deletion.stamp, record.born + 1)
        deletion.ended_heads.extend(sorted(heads_of(record)) if self._heads else ())
        return deletion

    async def _tell_keepers(self, record: ConversationRecord, deletion: Deletion) -> None:
        """The replicas learn a drop before the journal here does.

        Or else one could take over after a crash, and this member's return would end its commits.
        """
        edge = self._edge

        async def tell(keeper: Rumor) -> None:
            packet = Packet(remove=b"", deletion=deletion, receiver=keeper.boot)
            telling = asyncio.ensure_future(edge.ask(keeper.address, packet))
            with contextlib.suppress(*PEER_ERRORS):  # the drop is then not confirmed
                await while_alive(edge, keeper.boot, telling, edge.call_timeout_s)

        keepers = [each for each in others(edge) if each.identity in record.keepers]
        await asyncio.gather(*map(tell, keepers))

    async def _find_unasked(self, asked: Container[int], views: Mapping[int, str]) -> list[str]:
        """Return the members that have come during a drop, also if only others have met them."""
        for digest, address in views.items():
            differs = digest != self._edge.node.around().members_digest
            if differs and address != self._address and not await self._edge.exchange(address):
                return [address]
        return [each.address for each in self._roster.by_boot.values() if each.boot not in asked]

    def _may_run(self, unheard: Sequence[Rumor]) -> list[str]:
        """Return those that may still run, or may have admitted members that do."""
        return [each.address for each in unheard if each not in self._edge.node.stops]

    def _unheard(self, silent_boots: Container[int]) -> list[Rumor]:
        away = self._roster.away()
        members = self._roster.members.values()
        return [each for each in members if each.boot in silent_boots or each.address in away]

    def _require_final(
        self,
        record: ConversationRecord,
        unheard: Sequence[Rumor],
        journals: int,
        effect: str = "is refused",
    ) -> None:
        """A drop must outlast as many losses as a commit, and spare a side that can commit."""
        if not unheard or not (self._copies.are_wanted or record.keepers):
            return
        copies = self._edge.node.settings.copies
        running = sum(not each.has_stopped for each in unheard)
        if journals < copies or (self._heads is None and running >= copies):
            raise ConversationUnavailableError(
                f"{unheard[0].address} may have a copy of the conversation, and does not answer, "
                f"so the drop {effect}; start it and call again, or {way_out(unheard[0].address)}"
            )

    async def _bury(self, heads: Heads, conversation: bytes, new: Head) -> None:
        """A member that is cut off finds this head at its next read or commit."""
        is_buried = await heads.replace(conversation, await heads.get(conversation), new)
        if not is_buried and not (head := await heads.get(conversation)).revision:
            # A member that has learnt the drop has deleted the ended head meanwhile.
            is_buried = await heads.replace(conversation, head, new)
        if not is_buried:
            raise ConversationUnavailableError("another node commits meanwhile; call again")
        if len(self._tombstones) < _MOST_DEAD_HEADS:
            self._tombstones[conversation] = new.stamp
            self._tombstones_until_s = self._edge.now_s() + _LEARNT_AFTER_S
        self._assert_invariants()

    async def note_removed(self, removed: Sequence[ConversationRecord]) -> None:
        """End the copies of the conversations that have expired, and delete all their heads."""
        ledger, deletion = self._keeper.ledger, self._edge.node.new_deletion()
        for record in removed:
            if record.keepers and ledger.order is not None and ledger.admits(record):
                deletion.expiries.append(ledger.order.expiry_of(record))
        if deletion.expiries:
            # Both sides of a partition have expiries, and only the smaller one shall be fenced.
            deletion.is_binding = len(self._roster.by_boot) > len(deletion.away)
            await self._deletions.spread(deletion)
        if self._heads is not None:
            is_behind = bool(self._dead_heads)
            for record in removed[: _MOST_DEAD_HEADS - len(self._dead_heads)]:
                if (stamps := heads_of(record)) or not (record.facts.name or is_behind):
                    self._dead_heads[record.facts.id] = stamps
            if not is_behind:
                await self._delete_heads(self._heads)
        self._assert_invariants()

    def _note_ended(self, records: Sequence[ConversationRecord]) -> None:
        for record in records[: _MOST_DEAD_HEADS - len(self._ended_heads)] if self._heads else ():
            if stamps := heads_of(record):
                self._ended_heads[record.copy_of or record.facts.id] = stamps
        self._assert_invariants()

    async def clean_up(self) -> None:
        """Delete the heads that nothing needs, and look whether a full etcd has room again."""
        if self._heads is None:
            return
        if len(self._dead_heads) < _MOST_DEAD_HEADS:
            self._dead_heads, self._ended_heads = self._ended_heads | self._dead_heads, {}
        if self._tombstones and (self._edge.node.awaits_seed or self._may_run(self._unheard(()))):
            self._tombstones_until_s = self._edge.now_s() + _LEARNT_AFTER_S
        if self._deletions.have_all_learnt and self._edge.now_s() > self._tombstones_until_s:
            self._dead_heads |= {each: {stamp} for each, stamp in self._tombstones.items()}
            self._tombstones = {}
        await self._delete_heads(self._heads)
        with contextlib.suppress(KvlaneError):  # a condition tells of it
            await self._heads.require_room()

    async def _delete_heads(self, heads: Heads) -> None:
        """Delete the dead heads; one without stamps whatever it is, and only at the first try."""
        try:
            for conversation, stamps in list(self._dead_heads.items()):
                head = await heads.get(conversation)
                if head.revision and (head.stamp in stamps or not (stamps or head.dropped_at)):
                    await heads.replace(conversation, head, None)
                self._dead_heads.pop(conversation, None)
        except KvlaneError:
            self._dead_heads = {each: its for each, its in self._dead_heads.items() if its}
