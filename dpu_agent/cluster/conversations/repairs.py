"""The repair of conversations: it compares each with its copies, and makes the missing ones."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Sequence

from dpu_agent.cluster.conversations.calls import LONG_CALL_S, ask, ask_each, others
from dpu_agent.cluster.conversations.copies import ConversationCopies, Found
from dpu_agent.cluster.conversations.heads import has_seen
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.settings import differing_names
from dpu_agent.cluster.replication.copies import RepairStep
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.conversations import parcels
from dpu_agent.conversations.ancestry import (
    stamp_of,
    supersedes,
)
from dpu_agent.conversations.catalogue import COPIES, OWN
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.conversations.leases import leases_of
from dpu_agent.conversations.tree import root_of
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.cluster.v1.conversation_calls_pb2 import ConversationCall
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import CapacityError, ConversationUnavailableError, KvlaneError


class ConversationRepairs:
    """Lives on the agent's loop."""

    def __init__(
        self,
        edge: Edge,
        *,
        keeper: Keeper,
        copies: ConversationCopies,
        are_settings_current: Callable[[], bool],
    ) -> None:
        self._edge, self._keeper, self._copies = edge, keeper, copies
        self._node, self._ledger = edge.node, keeper.ledger
        self._are_settings_current = are_settings_current

    @property
    def steps(self) -> Sequence[RepairStep]:
        """Copies take over, lost held blocks are fetched, and the missing copies are made."""
        return self._check_all_copies, self._rescue_all_held, self._check_all_own

    async def _check_all_copies(self) -> int:
        lacking = 0
        async for copies in self._copies.records(COPIES):
            found = await self._elsewhere([each.copy_of for each in copies])
            for copy in copies:
                try:
                    lacking += not await self._check_copy(copy, found[copy.copy_of])
                except CapacityError as error:  # one tenant's limit must not stop the others
                    self._edge.warn("a conversation is not repaired: %s", error)
                    lacking += 1
        return lacking

    async def _check_all_own(self) -> int:
        if not self._copies.are_wanted or self._node.roster.me.member.draining:
            return 0
        return sum([await self._check_own(records) async for records in self._copies.records(OWN)])

    async def _rescue_all_held(self) -> int:
        if not self._copies.are_wanted:
            return 0
        records = await self._keeper.run(self._ledger.catalogue.records, "is_held = 1")
        names = {root_of(each): each.facts.namespace for each in records}
        lacking, pages = 0, self._ledger.tree.held()
        while names and (page := await self._keeper.run(lambda: next(pages, None))):
            held = [(key, names[root]) for root, key, length in page if length and root in names]
            lacking += await self._copies.rescue(held)
        for listed in records if lacking else ():
            with contextlib.suppress(KvlaneError):  # the next repair tries again
                await self._pass_on_if_incomplete(listed.facts.id)
        return lacking

    async def _pass_on_if_incomplete(self, name: bytes) -> None:
        """Have another member replicate a record whose blocks the files here do not take."""
        keeper = self._keeper

        def listed_keys() -> tuple[bytes, list[bytes]]:
            if (record := self._ledger.catalogue.load(name)) is None:
                return b"", []
            return record.copy_of, self._ledger.tree.keys(record.tips)

        original, keys = await keeper.run(listed_keys)
        if keeper.blocks.is_in_files(key_rows(keys)).all():
            return
        if original:
            await keeper.members.replace_copy(original)
            return
        found, _ = await self._compare([copy := parcels.copy_id(name)])
        for member, _ in found[copy][:1]:
            await ask(self._edge, member, ConversationCall(id=name, adopt=True), LONG_CALL_S)

    async def _elsewhere(
        self, ids: Sequence[bytes], *, needs_blocks: bool = False
    ) -> dict[bytes, Found]:
        """Return the records with these ids that others have, or raise if a member is silent."""
        found, silent = await self._compare(ids, needs_blocks=needs_blocks)
        if silent:
            raise ConversationUnavailableError(f"{silent[0]} does not answer")
        return found

    async def _compare(
        self, ids: Sequence[bytes], *, needs_blocks: bool = False
    ) -> tuple[dict[bytes, Found], list[str]]:
        """Return the records with these ids that others have, and the silent members."""
        call = ConversationCall(compare=b"".join(ids), needs_blocks=needs_blocks)
        found, limit_s = defaultdict(list), LONG_CALL_S if needs_blocks else TCP_TIMEOUT_S
        answers, silent = await ask_each(self._edge, others(self._edge), call, limit_s)
        for member, answer in answers:
            for record in answer.records:
                found[record.facts.id].append((member, record))
        return {each: found[each] for each in ids}, silent

    async def count_needed(self) -> int:
        """Count the copies here that the other members could not do without."""
        needed = 0
        async for copies in self._copies.records(COPIES):
            ids = [each for copy in copies for each in (copy.copy_of, copy.facts.id)]
            found: dict[bytes, Found] = defaultdict(list)
            with contextlib.suppress(KvlaneError):
                found |= await self._elsewhere(ids, needs_blocks=True)
            for copy in copies:
                others_have = *found[copy.copy_of], *found[copy.facts.id]
                keepers = [m.boot for m, record in others_have if parcels.replaces(record, copy)]
                needed += not self._node.may_leave_to(keepers)
        return needed

    async def _check_copy(self, copy: ConversationRecord, found: Found) -> bool:
        """Compare a copy with its originals; return False if the next repair must look again."""
        conversation, originals = copy.copy_of, [each for _, each in found]
        holders = [member for member, _ in found]
        if not originals:
            async with self._keeper.members.alone_with(conversation, takes=False) as place:
                return place.is_elsewhere or await self._settle_here(conversation)
        if not any(supersedes(each, copy) for each in originals):
            # The copy has commits of its own, so the two sides are compared.
            await self._copies.promote(conversation, is_restored=False)
            self._copies.uncompared.update(member.address for member in holders)
        elif not any(parcels.replaces(each, copy) for each in originals):
            await ask_each(self._edge, holders, ConversationCall(holds=copy), LONG_CALL_S)
            return False
        elif not self._copies.are_wanted:
            if not (self._agrees_on_copies(holders[0]) and await self._is_whole(*found[0])):
                return False
            await self._copies.discard_superseded(originals[:1])
        return True

    async def _is_whole(self, holder: Rumor, original: ConversationRecord) -> bool:
        """Return whether a conversation's member has its held blocks."""
        if not original.facts.leases:
            return True
        call = ConversationCall(compare=original.facts.id, needs_blocks=True)
        return bool((await ask(self._edge, holder, call, LONG_CALL_S)).records)

    def _agrees_on_copies(self, holder: Rumor) -> bool:
        """Return whether the number of copies is sure here, and a holder has the same."""
        differing = differing_names(self._node.settings.sums(), holder.member.shared_sums)
        return self._are_settings_current() and "copies" not in differing

    async def _settle_here(self, conversation: bytes) -> bool:
        """Decide between a locked conversation and the copy beside it; False if it is not here."""
        keeper = self._keeper
        if (record := await keeper.load(conversation)) is None:
            return False
        if (copy := await keeper.load(parcels.copy_id(conversation))) is None:
            return True
        if await self._copies.settle(record, copy, is_first=True):
            await keeper.run(parcels.retire_copy, self._ledger, record)
        else:
            await self._copies.promote(conversation, is_restored=False)
        return True

    async def _check_own(self, records: Sequence[ConversationRecord]) -> int:
        """A conversation stays as it is while one of its keepers is silent, as a block does."""
        found, silent = await self._compare([parcels.copy_id(each.facts.id) for each in records])
        members = self._node.roster.members
        silent_files = {members[each].member.files_id for each in silent if each in members}
        me, lacking = self._node.roster.me, int(bool(silent))
        for listed in (each for each in records if silent_files.isdisjoint(each.keepers)):
            conversation, copies = listed.facts.id, found[parcels.copy_id(listed.facts.id)]
            current = {member.boot for member, copy in copies if _is_current(copy, listed)}
            plan = self._node.around().copies
            has_surplus = len(copies) + (me.boot in plan.members) > plan.copies
            if plan.is_enough({me.boot, *current}) and not has_surplus:
                continue
            async with self._keeper.members.turn(conversation):
                if (record := await self._keeper.load(conversation)) is None:
                    continue
                rivals = [each for each in copies if not supersedes(record, each[1])]
                head = await self._copies.head_of(conversation) if rivals else b""
                newer = [member for member, copy in rivals if has_seen(copy, head)]
                if newer and not has_seen(record, head):  # its copies must stay, and one takes over
                    await ask(
                        self._edge, newer[0], ConversationCall(id=conversation, promote=False)
                    )
                    self._copies.uncompared.add(newer[0].address)
                    lacking += 1
                    continue
                keepers = [*record.keepers, *(member.member.files_id for member, _ in copies)]
                await self._keeper.run(
                    self._copies.note_keepers, conversation, [*dict.fromkeys(keepers)]
                )
                lacking += not await self._copies.spread(conversation, is_repair=True)
            nbytes = record.facts.row_bytes * (
                record.facts.versions[-1].tokens if record.tips else 0
            )
            async with self._edge.paced(0 if current else nbytes):
                pass  # the rest comes after the conversation's turn, so that no host waits for it
        return lacking


def _is_current(copy: ConversationRecord, record: ConversationRecord) -> bool:
    return stamp_of(copy) == stamp_of(record) and leases_of(copy) == leases_of(record)
