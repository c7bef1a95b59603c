"""Fresh reads without etcd. The other members show that no newer commit was acknowledged.

Another side begins at a replica, or at the other end of a broken move. A record names those
members as ``keepers`` and ``former_keepers``, so most reads need only the word of the keepers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple

from dpu_agent.cluster.conversations.calls import ask_each, others
from dpu_agent.cluster.conversations.copies import ConversationCopies, Found
from dpu_agent.cluster.journal.away import way_out
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.conversations import parcels
from dpu_agent.conversations.ancestry import supersedes
from dpu_agent.conversations.keeper import Keeper
from kvlane.cluster.v1.conversation_calls_pb2 import ConversationCall
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import ConversationUnavailableError, KvlaneError

UNMET = "another node"
"""The name of the unheard members while this one has not found its cluster."""
_KEEPERS_SHARE = 1 / 8
"""The part of the call timeout after which all members are asked instead of the keepers."""


class Survey(NamedTuple):
    """The answers of all members about one conversation."""

    holder: Rumor | None
    copies: Found
    is_busy: bool
    """A member may be about to create, take or serve it."""
    unheard: list[str]
    """The members that are away, silent or withholding."""
    have_all_answered: bool
    """No member that counts as present was silent."""
    rivals: list[str]
    """The members that have a second side of it, beside the holder's."""


class Freshness:
    """Lives on the agent's loop."""

    def __init__(
        self,
        edge: Edge,
        *,
        keeper: Keeper,
        copies: ConversationCopies,
        survey: Callable[[bytes], Awaitable[Survey]],
    ) -> None:
        self._edge, self._keeper, self._copies, self._survey = edge, keeper, copies, survey
        self._node, self._roster = edge.node, edge.node.roster

    async def fresh_record(self, conversation: bytes) -> ConversationRecord | None:
        """Return the record here, or raise if it may lack an acknowledged commit."""
        if (record := await self._keeper.load(conversation)) is None:
            return None
        is_only_side = not (record.former_keepers or self._copies.are_wanted)
        if is_only_side or (not record.former_keepers and await self._do_keepers_agree(record)):
            return record
        found = await self._survey(conversation)
        sides = await self._other_sides(conversation, found)
        if (newest := await self._keeper.load(conversation)) is None:  # it has moved meanwhile
            return None
        for side in sides:
            if not (supersedes(newest, side) or await self._has_become_fork(side)):
                self._copies.uncompared.update(self._roster.peers)
                self._node.repairs.ask(self._edge.now_ns())
                raise ConversationUnavailableError(
                    "another node has a commit that this one is about to learn; call again"
                )
        self._require_few_unheard(newest, found.unheard)
        if not found.is_busy:  # or else a move may be under way
            await self._note_answers(record, found)
        return newest

    async def _do_keepers_agree(self, record: ConversationRecord) -> bool:
        """Return whether each keeper still has a replica, and none has a newer one."""
        files = {*record.keepers} - {self._roster.me.identity}
        keepers = [each for each in others(self._edge) if each.identity in files]
        if not files or len(keepers) < len(files):
            return False
        call = ConversationCall(id=record.facts.id, ask=True)
        limit_s = self._edge.call_timeout_s * _KEEPERS_SHARE
        answers, silent = await ask_each(self._edge, keepers, call, limit_s)
        return not silent and all(
            answer.records and not answer.has and supersedes(record, answer.records[0])
            for _, answer in answers
        )

    async def _other_sides(self, conversation: bytes, found: Survey) -> list[ConversationRecord]:
        """Return the replicas, and the records of other members that have the conversation."""
        sides = [copy for _, copy in found.copies]
        if found.holder is None:
            return sides
        addresses = {found.holder.address, *found.rivals}
        holders = [each for each in others(self._edge) if each.address in addresses]
        call = ConversationCall(compare=conversation)
        answers, _ = await ask_each(self._edge, holders, call, self._edge.call_timeout_s)
        records = [record for _, answer in answers for record in answer.records]
        if len(records) < len(addresses):
            raise ConversationUnavailableError(
                f"{found.holder.address} has had the conversation too; call again"
            )
        return sides + list(filter(self._keeper.ledger.admits, records))

    async def _has_become_fork(self, side: ConversationRecord) -> bool:
        """The replicas of a side that has lost stay until its fork has some of its own."""
        fork, _ = parcels.fork_of(side)
        return bool(side.copy_of) and bool(
            await self._keeper.load(fork) or (await self._survey(fork)).holder
        )

    def _require_few_unheard(self, record: ConversationRecord, unheard: Collection[str]) -> None:
        """Raise if the unheard members are enough to have acknowledged a commit."""
        if UNMET in unheard:
            raise ConversationUnavailableError(
                "this node has not found its cluster, so the conversation here may be outdated; "
                "see `kvlane status`"
            )
        members = [self._roster.members[each] for each in unheard if each in self._roster.members]
        if self._copies.are_wanted:
            members = [each for each in members if each.member.files_id]
        # A replica that has taken over may have missed what was committed before a clean stop.
        if record.sender not in record.former_keepers:
            members = [each for each in members if each not in self._node.stops]
        if len(members) >= self._node.settings.copies:
            address = members[0].address
            raise ConversationUnavailableError(
                f"{address} does not answer, and may have a newer version of the conversation; "
                f"bring it back and call again, or {way_out(address)}"
            )

    async def _note_answers(self, asked: ConversationRecord, found: Survey) -> None:
        """Keep as former keepers only the unheard ones, and the members with a surplus replica."""
        members, note = self._roster.members, self._copies.note_former_keepers
        unheard = {members[each].identity for each in found.unheard if each in members}
        surplus = {member.identity for member, _ in found.copies} - {*asked.keepers}
        surplus |= {found.holder.identity} if found.holder else set()
        cleared = {*asked.former_keepers} - unheard - surplus
        if cleared or not surplus.issubset(asked.former_keepers):
            with contextlib.suppress(KvlaneError):  # the next read asks all members again
                await self._keeper.run(note, asked.facts.id, surplus, cleared)
