"""Conversations in a cluster. One member has each, and it moves to the member that writes it.

So its versions, holds and blocks are always in one agent. Other calls go to that member, which is
found by asking all. A member keeps its lock while it asks, and so two never both find none.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from typing import NamedTuple

from dpu_agent.features.cluster.conversation_calls import (
    LONG_CALL_S,
    ask,
    ask_each,
    calling,
    failure_of,
    others,
    receive,
    send,
    while_alive,
)
from dpu_agent.features.cluster.conversation_copies import FETCH_PAUSES_S, ConversationCopies, Found
from dpu_agent.features.cluster.data_path import DataPath
from dpu_agent.features.cluster.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.features.cluster.heads import Head, Heads, has_seen, head_text, heads_of
from dpu_agent.features.cluster.sockets import PEER_ERRORS, Channel
from dpu_agent.features.conversations import parcels
from dpu_agent.features.conversations.catalogue import COPIES, OWN
from dpu_agent.features.conversations.keeper import Keeper
from dpu_agent.features.conversations.members import Members, Whereabouts
from dpu_agent.tenants.sources import Sources
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.placement import rows_of
from kvlane.cluster.roster import Rumor
from kvlane.cluster.search import Search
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
    StaleVersionError,
)
from kvlane.key_names import key_names

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.004, 0.25
_SEEKING_S = 60.0
_UPKEEP_EVERY_S = 1.0
_MOST_DEAD_HEADS = 1 << 16
_HEIRS_TRIED = 3


class _Survey(NamedTuple):
    """The answers of all members about one conversation."""

    holder: Rumor | None
    copies: Found
    is_busy: bool
    """A member may be about to create, take or serve it."""
    unheard: list[str]
    """The members that are away, silent or withholding."""
    have_all_answered: bool
    """No member that counts as present was silent."""


class ConversationMembers(Members):
    """Lives on the agent's loop."""

    def __init__(
        self, heads: Heads | None, edge: Edge, keeper: Keeper, path: DataPath, sources: Sources
    ) -> None:
        super().__init__()
        self._edge, self._keeper, self._sources = edge, keeper, sources
        self._roster, self.address = edge.node.roster, edge.node.mail.address
        self._heads = heads
        self._dead_heads: dict[bytes, set[bytes]] = {}
        """The stamps of removed conversations, whose heads etcd may still have."""
        self.serves_soon: Callable[[], bool] = lambda: True
        self.copies = ConversationCopies(edge, keeper, path, sources, self._heads)
        self.uncompared = self.copies.uncompared
        edge.handlers["conversation"] = self._on_call

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        return self._heads.causes() if self._heads else {}

    # Finding a conversation

    async def _ask_all(
        self, call: ConversationCall, limit_s: float
    ) -> tuple[list[tuple[Rumor, ConversationAnswer]], list[str]]:
        """Return the answers, and the members that have given none or are away."""
        members = others(self._edge, withholding=True)  # that rumor may be outdated
        answers, silent = await ask_each(self._edge, members, call, limit_s)
        return answers, self._roster.away() + silent

    async def _survey(self, conversation: bytes) -> _Survey:
        call = ConversationCall(id=conversation, ask=True)
        answers, unheard = await self._ask_all(call, self._edge.call_timeout_s)
        holder = next((member for member, answer in answers if answer.has), None)
        is_busy = any(each.is_busy and not (each.withholds and holder) for _, each in answers)
        have_all_answered = unheard == self._roster.away()
        unheard += [member.address for member, answer in answers if answer.withholds]
        copies = [(member, record) for member, answer in answers for record in answer.records]
        if (own := await self._keeper.load(parcels.copy_id(conversation))) is not None:
            copies.append((self._roster.me, own))
        return _Survey(holder, copies, is_busy, unheard, have_all_answered)

    async def _seek(self, conversation: bytes) -> tuple[Rumor | None, bool, list[str]]:
        """Return the member that has a conversation, whether to ask again, and the unheard.

        A copy proves that the conversation exists. It takes over when every present member has
        answered, and none has the conversation or is about to serve it.
        """
        found = await self._survey(conversation)
        if found.holder is not None or found.is_busy or not found.copies:
            return found.holder, found.is_busy, found.unheard
        if not found.have_all_answered:
            return None, True, found.unheard
        is_final = not found.unheard
        is_taken = await self.copies.take_over(conversation, found.copies, is_final=is_final)
        return None, is_taken, found.unheard

    async def _tries(self) -> AsyncIterator[None]:
        """Yield after random pauses that grow, so that one of two rivals comes first."""
        loop, pause_s = asyncio.get_running_loop(), _FIRST_PAUSE_S
        until_s = loop.time() + _SEEKING_S
        while loop.time() < until_s:
            yield
            await asyncio.sleep(pause_s * self._edge.random.randrange(1000) / 1000)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        raise ConversationUnavailableError(
            "a member that may have the conversation is busy with it, or does not answer; see "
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
        if await self._keeper.load(conversation) is not None:
            return Whereabouts()
        holder, is_busy, unheard = await self._seek(conversation)
        if holder is not None and not takes:
            return Whereabouts(is_elsewhere=True)
        if is_busy or (holder is not None and not await self._take(conversation, holder)):
            return None
        return Whereabouts(unheard=unheard if holder is None else ())

    async def forward(self, call: ConversationCall) -> tuple[ConversationAnswer | None, list[str]]:
        """Return the answer of the member that has a conversation, or else the unheard members."""
        async with contextlib.aclosing(self._tries()) as tries:  # type: ignore[type-var]
            async for _ in tries:
                async with self.turn(call.id):
                    if await self._keeper.load(call.id) is not None:
                        return ConversationAnswer(), []
                    holder, is_busy, unheard = await self._seek(call.id)
                if holder is not None or not is_busy:
                    break
        return await ask(self._edge, holder, call, LONG_CALL_S) if holder else None, unheard

    async def find(self, call: ConversationCall) -> tuple[list[Conversation], list[str]]:
        """Return the pages of all other members, and the unheard ones."""
        answers, unheard = await self._ask_all(call, TCP_TIMEOUT_S)
        return [each for _, answer in answers for each in answer.conversations], unheard

    async def _on_call(self, packet: Packet, channel: Channel) -> None:
        call = await asyncio.wait_for(receive(channel, ConversationCall, packet), TCP_TIMEOUT_S)
        sender = await self._edge.meet(packet)
        try:
            if self._roster.me.member.withholds and not call.HasField("discard"):
                send(channel, await self._answer_withholding(call))
            elif call.HasField("copy"):
                send(channel, ConversationAnswer(has=await self._keep_copy(call.copy, sender)))
            elif call.take:
                await self._give(call.id, packet.boot, channel)
            else:
                send(channel, await self._answer(call, packet.sender))
        except KvlaneError as error:
            send(channel, failure_of(error))

    async def _answer_withholding(self, call: ConversationCall) -> ConversationAnswer:
        if not call.ask:
            raise ConversationUnavailableError(f"{self.address} withholds its conversations")
        kept = await self._keeper.load(call.id) or await self._keeper.load(parcels.copy_id(call.id))
        is_busy = kept is not None and self.serves_soon()
        return ConversationAnswer(withholds=True, is_busy=is_busy)

    async def _answer(self, call: ConversationCall, sender: str) -> ConversationAnswer:
        keeper, answer = self._keeper, ConversationAnswer()
        match call.WhichOneof("call"):
            case "ask":
                answer.is_busy = call.id in self.turns
                answer.has = await keeper.load(call.id) is not None
                answer.records.extend(filter(None, [await keeper.load(parcels.copy_id(call.id))]))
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
                        await self.copy(record)
            case "promote":
                await self.copies.promote(call.id, is_restored=call.promote)
            case "discard" if call.originals:
                await self.copies.discard_superseded(call.originals)
            case "discard":
                await self.copies.discard(call.discard)
            case "compare":
                ids = map(bytes, rows_of(call.compare, ID_BYTES))
                answer.records.extend(
                    await keeper.run(list, filter(None, map(keeper.ledger.catalogue.load, ids)))
                )
            case "judge":
                await self._judge(call.judge, sender)
            case "release":
                await keeper.run(keeper.collection.free, key_names(rows_of(call.release)))
        return answer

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
            parcel = await keeper.run(parcels.pack, keeper.ledger, record)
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
        send(channel, ConversationAnswer())

    async def _take(self, conversation: bytes, holder: Rumor) -> bool:
        """Copy a conversation with its blocks, and have its holder forget it; False if gone."""
        if self._roster.me.member.draining:
            raise DrainingError("the agent is draining and takes no conversation; use another")
        keeper, call = self._keeper, ConversationCall(id=conversation, take=True)
        async with calling(self._edge, holder, call, LONG_CALL_S) as (answer, channel):
            if not answer.has:
                return False
            if self.copies.are_wanted:  # the holder keeps one
                answer.parcel.record.keepers.insert(0, holder.member.files_id)
            async with self.copies.blocks_of(answer.parcel, holder):
                await keeper.run(parcels.unpack, keeper.ledger, answer.parcel)
            try:
                send(channel, ConversationAnswer())
                await asyncio.wait_for(receive(channel, ConversationAnswer), TCP_TIMEOUT_S)
            except PEER_ERRORS:
                self.uncompared.add(holder.address)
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

    async def hand_over_all(self) -> int:
        """Give every conversation to an heir, and count those that have gone."""
        handed = 0
        async for records in self.copies.records(COPIES):  # their members give others a copy
            for record in records:
                holder, _, _ = await self._seek(record.copy_of)
                with contextlib.suppress(KvlaneError):
                    if holder is not None:
                        call = ConversationCall(id=record.copy_of, adopt=True)
                        await ask(self._edge, holder, call, LONG_CALL_S)
        async for records in self.copies.records(OWN):
            for record in records:
                handed += await self._hand_over(record.facts.id)
        return handed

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

    @contextlib.asynccontextmanager
    async def committing(
        self, record: ConversationRecord, stamp: bytes
    ) -> AsyncIterator[list[bytes]]:
        """Move the head before the version is saved, or with copies after they have it.

        So etcd never names a version that the loss of this member would take away.
        """
        conversation, head, new = record.facts.id, Head(), Head(head_text(stamp), self.address)
        copies = self.copies.are_wanted and self.copies.require_members()
        if self._heads is not None:
            await self._heads.require_room()
            head = await self._heads.get(conversation)
            if head.revision and head.stamp not in heads_of(record):
                await self._require_outdated(record, head)
        if not copies:
            if self._heads is not None and record.tips:  # a crash may come between the two changes
                record.heads[:] = head.stamp, new.stamp
                await self._keeper.run(self._keeper.ledger.save, record)
            await self._move_head(conversation, head, new)
        yield [head.stamp] if copies and head.stamp else []
        if copies:
            try:
                await self.copies.require_copies(conversation)
                await self._move_head(conversation, head, new)
            except ConversationUnavailableError as error:
                effect, _, remedy = str(error).rpartition("; ")
                cause = effect.partition(", so ")[0]
                raise ConversationUnavailableError(
                    f"{cause}, so the commit may or may not last; {remedy}, then commit again"
                ) from None

    async def _move_head(self, conversation: bytes, former: Head, new: Head) -> None:
        if self._heads is not None and not await self._heads.replace(conversation, former, new):
            self.uncompared.update(self._roster.peers)
            raise StaleVersionError("another member has committed; read it, and append again")

    async def copy(self, record: ConversationRecord) -> None:
        """Bring the copies of a locked conversation up to date, as far as members take them."""
        if self.copies.are_wanted:
            await self.copies.spread(record.facts.id)

    async def remove_copies(self, record: ConversationRecord) -> None:
        """Make sure that no copy of a locked conversation returns, or raise."""
        if self.copies.are_wanted or record.keepers:
            await self.copies.remove_everywhere(record.facts.id)

    async def _require_outdated(self, record: ConversationRecord, head: Head) -> None:
        """A head may be replaced if the record has passed it, or if no member has its version.

        That follows a restore of etcd or of the conversation, or the loss of a member.
        """
        self.uncompared.update(self._roster.peers)
        if head.member not in self._roster.members:
            await self._edge.tell_peers()  # they may know that member
        found = await self._survey(record.facts.id)
        is_newest = all(parcels.supersedes(record, copy) for _, copy in found.copies)
        if found.holder is not None or not (is_newest or found.unheard):
            raise StaleVersionError(
                "another member has a newer version; read the conversation, and append again"
            )
        if is_newest and has_seen(record, head.stamp):
            return
        if found.unheard or not (record.tips or head.member in self._roster.members):
            raise ConversationUnavailableError(
                f"etcd names a version that {head.member} has committed, and not all members "
                f"answer; start them, or run `kvlane cluster forget`, and drop the conversation "
                f"if it is lost"
            )
        if record.tips and not record.is_restored:
            self._edge.warn(
                "etcd names a version of %r that no member has, so the one here goes on",
                record.facts.name,
            )

    async def release(self, keys: Sequence[bytes], removed: Sequence[ConversationRecord]) -> None:
        """Tell others of collected blocks, and them and etcd of removed conversations."""
        removed = [record for record in removed if not record.copy_of]
        if copied := [record for record in removed if record.keepers]:
            ids = b"".join(record.facts.id for record in copied)
            call = ConversationCall(discard=ids, originals=copied)
            await self._ask_all(call, self._edge.call_timeout_s)
        if keys:
            await self._ask_all(ConversationCall(release=b"".join(keys)), self._edge.call_timeout_s)
        if self._heads is not None:
            is_behind = bool(self._dead_heads)
            for record in removed[: _MOST_DEAD_HEADS - len(self._dead_heads)]:
                if record.tips or not (record.facts.name or is_behind):
                    self._dead_heads[record.facts.id] = heads_of(record) if record.tips else set()
            if not is_behind:
                await self._delete_heads(self._heads)

    async def _delete_heads(self, heads: Heads) -> None:
        """Delete the dead heads; one without stamps whatever it is, and only at the first try."""
        try:
            for conversation, stamps in list(self._dead_heads.items()):
                head = await heads.get(conversation)
                if head.revision and (head.stamp in stamps or not stamps):
                    await heads.replace(conversation, head, None)
                self._dead_heads.pop(conversation, None)
        except KvlaneError:
            self._dead_heads = {each: its for each, its in self._dead_heads.items() if its}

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
            if self._heads is not None:
                await self._delete_heads(self._heads)
                with contextlib.suppress(KvlaneError):  # a condition tells of it
                    await self._heads.require_room()

    async def compare_first(self) -> None:
        """Give way to the copies that have taken over, before this member serves again."""
        for member in others(self._edge, withholding=True) if self.copies.are_wanted else ():
            with contextlib.suppress(KvlaneError):
                await self._compare_with(member)

    async def _compare_with(self, member: Rumor) -> None:
        async for records in self.copies.records(OWN):
            call = ConversationCall(compare=b"".join(each.facts.id for each in records))
            for theirs in (await ask(self._edge, member, call)).records:
                self.uncompared.add(member.address)  # until no second copy is left
                if (ours := await self._judge(theirs, member.address)) is not None:
                    await ask(self._edge, member, ConversationCall(judge=ours))

    async def _judge(self, theirs: ConversationRecord, member: str) -> ConversationRecord | None:
        """Give way to another member's copy, or return the one here that wins."""
        keeper = self._keeper
        async with self.turn(theirs.facts.id):
            if (ours := await keeper.load(theirs.facts.id)) is None:
                return None
            wins = await self.copies.settle(ours, theirs, is_first=self.address < member)
            return ours if wins else None
