"""Conversations in a cluster. One member has each, and it moves to the member that writes it.

So its versions, holds and blocks are always in one agent. Other calls go to that member, which is
found by asking all. A member keeps its lock while it asks, and so two never both find none.

Invariants:
- A conversation is locked here while it is sought for a caller that wants it alone, and until its
  move to or from this member is saved.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence

from dpu_agent.cluster.conversations.agreement import Agreement
from dpu_agent.cluster.conversations.calls import (
    LONG_CALL_S,
    ask,
    ask_each,
    calling,
    failure_of,
    others,
    receive,
    require_current,
    send,
)
from dpu_agent.cluster.conversations.copies import FETCH_PAUSES_S, ConversationCopies
from dpu_agent.cluster.conversations.freshness import UNMET, Survey
from dpu_agent.cluster.journal.deletions import Deletions
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.replication.jobs import Jobs
from dpu_agent.cluster.replication.offer_window import MOST_OFFERS
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.cluster.transport.liveness import while_alive
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel
from dpu_agent.conversations import parcels
from dpu_agent.conversations.catalogue import COPIES, OWN
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.conversations.members import IsFresh, Members, Whereabouts
from dpu_agent.tenants.sources import Sources
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.v1.conversation_calls_pb2 import (
    ConversationAnswer,
    ConversationCall,
    ConversationParcel,
)
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.control.conversations import ID_BYTES
from kvlane.control.v1.conversations_pb2 import Conversation, ConversationRecord
from kvlane.errors import (
    ConversationUnavailableError,
    DrainingError,
    KvlaneError,
)
from kvlane.keys import key_names

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.004, 0.25
_SEEKING_S = 60.0
_UPKEEP_EVERY_S = 1.0
_HEIRS_TRIED = 3


class ConversationMembers(Members):
    """Lives on the agent's loop."""

    def __init__(
        self,
        edge: Edge,
        *,
        keeper: Keeper,
        copies: ConversationCopies,
        deletions: Deletions,
        sources: Sources,
        is_etcd_up: Callable[[], bool],
    ) -> None:
        super().__init__()
        self._edge, self._keeper, self._sources = edge, keeper, sources
        self._roster, self.address = edge.node.roster, edge.node.mail.address
        self.copies, self.uncompared = copies, copies.uncompared
        self._deletions = deletions
        self.agreement = Agreement(
            edge,
            keeper=keeper,
            copies=copies,
            deletions=deletions,
            survey=self._survey,
            is_etcd_up=is_etcd_up,
        )
        edge.serve("conversation", self._on_call)

    def _assert_invariants(self, conversation: bytes) -> None:
        assert conversation in self.turns
        assert self.turns[conversation].locked()

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        return self.copies.heads.causes() if self.copies.heads else {}

    # Finding a conversation

    async def _ask_all(
        self, call: ConversationCall, limit_s: float
    ) -> tuple[list[tuple[Rumor, ConversationAnswer]], list[str]]:
        """Return the answers, and the members that have given none or are away."""
        await self._edge.learn_members()
        members = others(self._edge, withholding=True)  # that rumor may be outdated
        away = self._roster.away()  # some may return before the answers have come
        unmet = [UNMET] if self._edge.node.awaits_seed else []
        answers, silent = await ask_each(self._edge, members, call, limit_s)
        return answers, sorted({*away, *self._roster.away(), *silent, *unmet})

    async def _survey(self, conversation: bytes) -> Survey:
        call = ConversationCall(id=conversation, ask=True)
        answers, unheard = await self._ask_all(call, self._edge.call_timeout_s)
        holders = [member for member, answer in answers if answer.has]
        holder, rivals = next(iter(holders), None), [each.address for each in holders[1:]]
        is_busy = any(each.is_busy and not (each.withholds and holder) for _, each in answers)
        have_all_answered = {*unheard} - {UNMET} == {*self._roster.away()}
        unheard += [member.address for member, answer in answers if answer.withholds]
        copies = [(member, record) for member, answer in answers for record in answer.records]
        if (own := await self._keeper.load(parcels.copy_id(conversation))) is not None:
            copies.append((self._roster.me, own))
        copies = [each for each in copies if self._keeper.ledger.admits(each[1])]
        return Survey(holder, copies, is_busy, unheard, have_all_answered, rivals)

    async def _seek(self, conversation: bytes) -> Survey:
        """Find the member that has a conversation. ``is_busy`` says to ask again.

        A copy proves that the conversation exists. It takes over when every present member has
        answered, and none has the conversation or is about to serve it.
        """
        found = await self._survey(conversation)
        if found.holder is not None or found.is_busy:
            return found
        if await self._keeper.load(conversation) is not None:  # the copy here has taken over
            return found._replace(is_busy=True)
        if not found.copies:
            return found
        if not found.have_all_answered:
            if address := next(filter(self._edge.is_unreachable, found.unheard), None):
                raise ConversationUnavailableError(
                    f"{self.address} cannot reach {address}, which may have the conversation; "
                    f"check the network between them, or call at another node"
                )
            return found._replace(is_busy=True)
        is_final = not found.unheard
        is_taken = await self.copies.take_over(conversation, found.copies, is_final=is_final)
        return found._replace(is_busy=is_taken)

    async def _tries(self) -> AsyncIterator[None]:
        """Yield after random pauses that grow, so that one of two rivals comes first."""
        loop, pause_s = asyncio.get_running_loop(), _FIRST_PAUSE_S
        until_s = loop.time() + _SEEKING_S
        while loop.time() < until_s:
            yield
            await asyncio.sleep(pause_s * self._edge.random.randrange(1000) / 1000)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        raise ConversationUnavailableError(
            "a node that may have the conversation is busy with it, or does not answer; see "
            "`kvlane cluster status`, and call again"
        )

    @contextlib.asynccontextmanager
    async def alone_with(self, conversation: bytes, *, takes: bool) -> AsyncIterator[Whereabouts]:
        """Lock a conversation, so that no member creates it. With ``takes``, bring it here."""
        async with contextlib.aclosing(self._tries()) as tries:  # type: ignore[type-var]
            async for _ in tries:
                async with self.turn(conversation):
                    if (found := await self._bring(conversation, takes)) is not None:
                        try:
                            yield found
                        finally:
                            self.uncompared.update(found.unheard)
                        return

    async def _bring(self, conversation: bytes, takes: bool) -> Whereabouts | None:
        self._assert_invariants(conversation)
        if await self._keeper.load(conversation) is not None:
            return Whereabouts()
        found = await self._seek(conversation)
        if found.holder is None:
            return None if found.is_busy else Whereabouts(unheard=found.unheard)
        if not takes:
            return Whereabouts(is_elsewhere=True)
        if found.is_busy or not await self._take(conversation, found.holder):
            return None
        # They may compare their sides with the former holder only after this move.
        self.uncompared.update(found.rivals, found.unheard)
        return Whereabouts()

    async def forward(self, call: ConversationCall) -> tuple[ConversationAnswer | None, list[str]]:
        """Return the answer of the member that has a conversation, or else the unheard members."""
        async with contextlib.aclosing(self._tries()) as tries:  # type: ignore[type-var]
            async for _ in tries:
                known = self._edge.node.has_exchanged, set(self._roster.members)
                async with self.turn(call.id):
                    if await self._keeper.load(call.id) is not None:
                        return ConversationAnswer(), []
                    found = await self._seek(call.id)
                holder, unheard = found.holder, found.unheard
                if holder is not None or (unheard and not found.is_busy):
                    break
                if not found.is_busy:
                    if call.HasField("read"):
                        unheard = await self.agreement.unknown_writers(call.id)
                    # A member that was met since the survey has not been asked.
                    if known == (self._edge.node.has_exchanged, set(self._roster.members)):
                        break
        return await ask(self._edge, holder, call, LONG_CALL_S) if holder else None, unheard

    async def find(self, call: ConversationCall) -> tuple[list[Conversation], list[str]]:
        """Return the pages of all other members, and the unheard ones."""
        answers, unheard = await self._ask_all(call, TCP_TIMEOUT_S)
        return [each for _, answer in answers for each in answer.conversations], unheard

    async def record_elsewhere(self, conversation: bytes) -> ConversationRecord | None:
        """Return the record of a conversation that another member has."""
        answers, _ = await self._ask_all(
            ConversationCall(compare=conversation), self._edge.call_timeout_s
        )
        return next((record for _, answer in answers for record in answer.records), None)

    async def _on_call(self, packet: Packet, channel: Channel) -> None:
        call = await asyncio.wait_for(receive(channel, ConversationCall, packet), TCP_TIMEOUT_S)
        sender = await self._edge.meet(packet)
        try:
            require_current(self._edge, packet.sender, call.learnt)
            if self._roster.me.member.withholds and not call.HasField("discard"):
                send(channel, await self._answer_withholding(call))
            elif call.HasField("copy"):
                send(channel, await self._answer_offer(call.copy, sender))
            elif call.take:
                await self._give(call.id, packet.boot, channel)
            else:
                send(channel, await self._answer(call, packet.sender, packet.boot))
        except KvlaneError as error:
            send(channel, failure_of(error))

    async def _answer_withholding(self, call: ConversationCall) -> ConversationAnswer:
        if not call.ask:
            raise ConversationUnavailableError(f"{self.address} withholds its conversations")
        is_busy = any(await self._load_with_copy(call.id)) and self._deletions.serves_soon()
        return ConversationAnswer(withholds=True, is_busy=is_busy)

    async def _answer(self, call: ConversationCall, sender: str, boot: int) -> ConversationAnswer:
        keeper, answer = self._keeper, ConversationAnswer()
        match call.WhichOneof("call"):
            case "ask":
                answer.is_busy = call.id in self.turns
                own, copy = await self._load_with_copy(call.id)
                answer.has = own is not None
                answer.records.extend(filter(None, [copy]))
                answer.is_busy |= call.id in self.turns
            case "read":
                read = await keeper.read(call.id, call.read)
                answer = ConversationAnswer(has=read is not None, read=read)
            case "change":
                answer.conversations.extend(
                    filter(None, [await keeper.change(call.id, call.change)])
                )
                answer.has = bool(answer.conversations)
            case "find":
                answer.conversations.extend(await keeper.find(call.find))
            case "adopt":
                async with self.alone_with(call.id, takes=True):
                    if (record := await keeper.load(call.id)) is not None:
                        answer.has = True
                        if not await self.copies.lacks_held(record):  # or the copy would too
                            await self.copy(record)
            case "holds":
                await self.copies.take_holds(call.holds)
            case "promote":
                await self.copies.promote(call.id, is_restored=call.promote)
            case "discard":
                await self.copies.discard_superseded(call.originals)
            case "compare":
                answer.records.extend(await self._compared(call, boot))
            case "judge":
                if (peer := self._roster.members.get(sender)) is not None:
                    await self._learn_drops_from(peer)
                await self._judge(call.judge, sender)
            case "release":
                await keeper.run(keeper.collection.free, key_names(rows_of(call.release)))
        answer.learnt.update(self._edge.node.journal.learnt())
        return answer

    async def _load_with_copy(self, conversation: bytes) -> list[ConversationRecord | None]:
        """Load a conversation and its copy in one step, since either may become the other."""
        load = self._keeper.ledger.catalogue.load
        return await self._keeper.run(
            lambda: [load(conversation), load(parcels.copy_id(conversation))]
        )

    async def _compared(self, call: ConversationCall, asker: int) -> list[ConversationRecord]:
        ids, load = map(bytes, rows_of(call.compare, ID_BYTES)), self._keeper.ledger.catalogue.load
        records = await self._keeper.run(lambda: list(filter(None, map(load, ids))))
        if call.needs_blocks:
            return [each for each in records if not await self.copies.lacks_held(each, [asker])]
        return records

    async def _answer_offer(
        self, parcel: ConversationParcel, sender: Rumor | None
    ) -> ConversationAnswer:
        if await self._keep_copy(parcel, sender):
            return ConversationAnswer(has=True)
        sides = filter(None, await self._load_with_copy(parcel.record.facts.id))
        return ConversationAnswer(records=[e for e in sides if self._keeper.ledger.admits(e)])

    async def _keep_copy(self, parcel: ConversationParcel, sender: Rumor | None) -> bool:
        """Refuse a copy while the conversation itself is here, unless the sender's side wins."""
        conversation = parcel.record.facts.id
        if sender is not None and sender.member.withholds:  # that rumor may be outdated
            await self._edge.exchange(sender.address)
            sender = self._roster.by_boot.get(sender.boot)
        if sender is None or sender.member.withholds:
            return False
        if await self._keeper.load(conversation) is not None:
            self.uncompared.add(sender.address)
            if conversation in self.turns:  # its call may be waiting for the sender's lock
                return False
            if await self._judge(parcel.record, sender.address) is not None:
                return False
        return await self.copies.keep(parcel, sender)

    # Moving a conversation

    async def _give(self, conversation: bytes, taker: int, channel: Channel) -> None:
        keeper = self._keeper
        async with self.turn(conversation):
            if (record := await keeper.load(conversation)) is None:
                send(channel, ConversationAnswer())
                return
            self._require_lasting(record, taker)
            parcel = await self.copies.pack(parcels.pack, record)
            if (member := self._roster.by_boot.get(taker)) is not None:  # the move may break
                await keeper.run(self.copies.note_former_keepers, conversation, [member.identity])
            send(channel, ConversationAnswer(has=True, parcel=parcel))
            try:
                confirmed = asyncio.ensure_future(receive(channel, ConversationAnswer))
                await while_alive(self._edge, taker, confirmed, LONG_CALL_S)
            except PEER_ERRORS:
                self.uncompared.update(self._roster.peers)  # the taker may have it too
                raise
            if self.copies.are_wanted and self._keeper.blocks.has_files:
                await keeper.run(parcels.demote, keeper.ledger, record)
            else:
                await keeper.run(keeper.ledger.remove, [record])
            self._assert_invariants(conversation)
        send(channel, ConversationAnswer())

    def _require_lasting(self, record: ConversationRecord, taker: int) -> None:
        """Raise if a move would take the only copy of a held conversation off the SSDs."""
        is_only_here = self._keeper.blocks.has_files and not self.copies.are_wanted
        member = self._roster.by_boot.get(taker)
        if record.facts.leases and is_only_here and member and not member.member.files_id:
            raise ConversationUnavailableError(
                f"conversation {record.facts.name!r} is held on the SSDs of {self.address}, and "
                f"{member.address} has none; write it at a node with SSDs, or end its holds"
            )

    async def _take(self, conversation: bytes, holder: Rumor) -> bool:
        """Copy a conversation with its blocks, and have its holder forget it; False if not."""
        if self._roster.me.member.draining:
            raise DrainingError("the agent is draining and takes no conversation; use another")
        keeper, call = self._keeper, ConversationCall(id=conversation, take=True)
        async with calling(self._edge, holder, call, LONG_CALL_S) as (answer, channel):
            if not answer.has:
                return False
            if await self.copies.has_newer_copy(answer.parcel.record):
                await self.copies.promote(conversation, is_restored=False)
                self.uncompared.update(self._roster.peers)
                return False
            if self.copies.are_wanted:  # the holder keeps one
                answer.parcel.record.keepers.insert(0, holder.member.files_id)
            parcels.note_former_keepers(answer.parcel.record, added=[holder.identity])
            async with self.copies.blocks_of(answer.parcel, holder):
                if not await keeper.run(parcels.unpack, keeper.ledger, answer.parcel):
                    self.uncompared.update(self._roster.peers)
                    return False
            self._assert_invariants(conversation)
            try:
                send(channel, ConversationAnswer())
                await asyncio.wait_for(receive(channel, ConversationAnswer), TCP_TIMEOUT_S)
            except PEER_ERRORS:
                self.uncompared.add(holder.address)
            else:
                await keeper.run(
                    self.copies.note_former_keepers, conversation, (), [holder.identity]
                )
        return True

    async def fetch(self, keys: KeyArray, namespace: str) -> list[bytes]:
        """Copy the absent blocks from their holders; return the missing ones that may exist."""
        is_here, owner = self._keeper.blocks.is_readable, self._sources.owner_of_name(namespace)
        keys = keys[~is_here(keys)]
        for pause_s in FETCH_PAUSES_S:
            if not len(keys):
                break
            await asyncio.sleep(pause_s)
            search = await self._edge.search(Search.seek, keys, owner)
            exists = search.statuses == KeyStatus.OK
            exists[list(search.without_room)] = True
            if search.is_conclusive:
                keys = keys[exists]
            keys = keys[~is_here(keys)]
        return key_names(keys)

    def unreplaced(self, keys: KeyArray) -> contextlib.AbstractAsyncContextManager[None]:
        """Take the turn of these keys. The work inside must not wait for another member."""
        return self.copies.key_turns.on(keys)

    async def hand_over_all(self) -> int:
        """Give every conversation to an heir, and count those that have gone."""
        handed = 0

        async def hand_over(conversation: bytes) -> None:
            nonlocal handed
            has_gone = await self._hand_over(conversation)
            handed += has_gone

        async with Jobs(MOST_OFFERS) as jobs:
            async for records in self.copies.records(COPIES):
                for record in records:
                    await jobs.start(self.replace_copy, record.copy_of)
        async with Jobs(MOST_OFFERS) as jobs:
            async for records in self.copies.records(OWN):
                for record in records:
                    await jobs.start(hand_over, record.facts.id)
        return handed

    async def replace_copy(self, conversation: bytes) -> bool:
        """Have a conversation's member give another one a copy; return whether it has tried."""
        with contextlib.suppress(KvlaneError):  # a leave counts the copies that are still needed
            if (holder := (await self._seek(conversation)).holder) is not None:
                call = ConversationCall(id=conversation, adopt=True)
                return (await ask(self._edge, holder, call, LONG_CALL_S)).has
        return False

    async def _hand_over(self, conversation: bytes) -> bool:
        """Ask the heirs in a random order. A durable conversation needs one with files."""
        heirs = [each for each in others(self._edge) if not each.member.draining]
        heirs = [
            each for each in heirs if each.member.files_id or not self._keeper.blocks.has_files
        ]
        for heir in self._edge.random.sample(heirs, min(len(heirs), _HEIRS_TRIED)):
            try:
                await ask(
                    self._edge, heir, ConversationCall(id=conversation, adopt=True), LONG_CALL_S
                )
            except KvlaneError as error:
                self._edge.warn("%s takes no conversation: %s", heir.address, error)
            if await self._keeper.load(conversation) is None:
                return True
        return False

    # Heads and copies

    def committing(
        self, record: ConversationRecord, stamp: bytes
    ) -> contextlib.AbstractAsyncContextManager[list[bytes]]:
        """Make the version that is saved inside the newest in the cluster, or raise."""
        return self.agreement.committing(record, stamp)

    def has_heads(self) -> bool:
        """Return whether etcd names the newest versions."""
        return self.copies.heads is not None

    async def require_fresh(self, conversation: bytes) -> IsFresh:
        """Raise if the conversation is here, and this may be an old side."""
        return await self.agreement.require_fresh(conversation)

    async def is_uncommitted(self, conversation: bytes) -> bool:
        """Return whether it is sure that even the unheard members have no commit of it."""
        return await self.agreement.is_uncommitted(conversation)

    def require_clock(self) -> None:
        """Raise while an earlier deletion could outrank the stamps of a commit or a hold."""
        self.agreement.require_clock()

    async def require_known(self, record: ConversationRecord) -> None:
        """Raise while absent members could confirm a conversation's drop without this one."""
        await self.agreement.require_known(record)

    def stamp(self, keys: KeyArray) -> None:
        """Count the blocks of a commit as written now."""
        self._keeper.blocks.stamp(keys, self._edge.node.clock.new_stamp())

    def may_run(self, addresses: Sequence[str]) -> list[int]:
        """Return the identities of those members that are not known to have stopped."""
        members = filter(None, map(self._roster.members.get, addresses))
        return [each.identity for each in members if not each.has_stopped]

    def may_expire(self) -> bool:
        """Return False while the member withholds."""
        return not self._roster.me.member.withholds

    async def copy(self, record: ConversationRecord) -> bool:
        """Bring the copies of a locked conversation up to date; return whether it has enough."""
        return not self.copies.are_wanted or await self.copies.spread(record.facts.id)

    def note_use(self, conversation: bytes) -> None:
        """Have the copies learn soon that a conversation is in use. Any thread may call."""
        self.copies.note_use(conversation)

    async def drop_everywhere(self, record: ConversationRecord) -> list[str]:
        """End a locked conversation on all members; return the silent ones that may commit."""
        return await self.agreement.drop(record)

    async def release(self, keys: Sequence[bytes], removed: Sequence[ConversationRecord]) -> None:
        """Tell others of collected blocks, and them and etcd of removed conversations."""
        for displaced in (record.copy_of for record in removed if record.copy_of):
            if not await self.replace_copy(displaced):
                self.copies.on_untold_loss()
        removed = [record for record in removed if not record.copy_of]
        if keys:
            await self._ask_all(ConversationCall(release=b"".join(keys)), self._edge.call_timeout_s)
        await self.agreement.note_removed(removed)

    # Second sides

    async def keep_comparing(self) -> None:
        """Find the conversations that two members have, after a partition or a broken move."""
        while True:
            await asyncio.sleep(_UPKEEP_EVERY_S)
            if self._roster.me.member.withholds:
                continue
            self.uncompared.intersection_update(self._roster.peers)  # a member's return adds it
            for member in [each for each in others(self._edge) if each.address in self.uncompared]:
                self.uncompared.discard(member.address)
                try:
                    await self._compare_with(member)
                except Exception as error:
                    self.uncompared.add(member.address)
                    if not isinstance(error, KvlaneError):
                        raise
            await self.agreement.clean_up()

    async def compare_first(self) -> None:
        """Give way to the copies that have taken over, before this member serves again."""
        for member in others(self._edge, withholding=True) if self.copies.are_wanted else ():
            with contextlib.suppress(KvlaneError):
                await self._compare_with(member)

    async def _compare_with(self, member: Rumor) -> None:
        async for records in self.copies.records(OWN):
            call = ConversationCall(compare=b"".join(each.facts.id for each in records))
            if found := (await ask(self._edge, member, call)).records:
                await self._learn_drops_from(member)
            for theirs in found:
                self.uncompared.add(member.address)  # until no second copy is left
                if (ours := await self._judge(theirs, member.address)) is not None:
                    await ask(self._edge, member, ConversationCall(judge=ours))

    async def _learn_drops_from(self, member: Rumor) -> None:
        """Without them, a dropped side would become a fork."""
        if not await self._deletions.learn_from(member):
            raise ConversationUnavailableError(
                f"{member.address} has not told its deletions; call again"
            )

    async def _judge(self, theirs: ConversationRecord, member: str) -> ConversationRecord | None:
        """Give way to another member's copy, or return the one here that wins."""
        keeper = self._keeper
        async with self.turn(theirs.facts.id):
            if (ours := await keeper.load(theirs.facts.id)) is None:
                return None
            wins = await self.copies.settle(ours, theirs, is_first=self.address < member)
            return ours if wins else None
