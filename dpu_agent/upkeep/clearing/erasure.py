"""The erasure of a tenant: its conversations and blocks go, whether or not they are encrypted."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import compress
from typing import Any

from dpu_agent.cache.cursor import pieces
from dpu_agent.conversations.feature import Conversations
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.core.feature import AgentParts
from dpu_agent.offload.frames import data_key_id
from dpu_agent.segments.requests import Advance
from dpu_agent.upkeep.clearing.removal import Removal
from dpu_agent.upkeep.clearing.tenant_blocks import TenantBlocks
from kvlane.cluster.v1.conversation_calls_pb2 import ConversationCall
from kvlane.control.v1.conversations_pb2 import ConversationRecord, FindConversationsRequest
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import ConversationUnavailableError, StorageError
from kvlane.limits import CONVERSATIONS_PER_PAGE


def erase(parts: AgentParts, whose: TenantBlocks, advance: Advance) -> TaskOutcome:
    """Erase a tenant from this agent. The outcome is flawed if any of its data may be left."""
    outcome, removal = TaskOutcome(), Removal(parts, whose, erases=True)
    try:
        _destroy_keys(parts, whose.tenant)
    except StorageError as error:
        outcome.is_flawed = True
        outcome.notes.append(f"Data keys may be left: {error}.")
    removal.run(advance)  # dropping the conversations would free their blocks uncounted
    dropped, failure = _drop_conversations(parts, whose, advance)
    if failure:
        outcome.is_flawed = True
        outcome.notes.append(f"Conversations may be left on other nodes: {failure}.")
    outcome.MergeFrom(removal.run(advance))
    outcome.figures["dropped_conversations"] = dropped
    if (owner := _owner_of_doubtful_plain_block(parts, whose, advance)) is not None:
        outcome.is_flawed = True
        outcome.notes.append(_doubt_about(whose, parts.sources.id_of(owner)))
    try:
        if (lower := parts.tiers.lower) is not None and lower.nvme is not None:
            rewritten = lower.nvme.log.wipe(partial(_has_plain, whose), advance, lower.press)
            outcome.figures["rewritten_segments"] = rewritten
    except StorageError as error:
        outcome.is_flawed = True
        outcome.notes.append(f"Plain bytes may be left in the SSD files: {error}.")
    return outcome


def _destroy_keys(parts: AgentParts, tenant: str) -> None:
    """The command has destroyed those of one directory, and this one may have others."""
    directory = parts.offload.key_directory
    if directory is not None and any(keys.wrapped for keys in directory.covered_by(tenant)):
        directory.destroy(tenant)


def _drop_conversations(
    parts: AgentParts, whose: TenantBlocks, advance: Advance
) -> tuple[int, str]:
    """Drop the tenant's conversations on all members; return their number, and the last failure."""
    keeper, dropped, failure = parts.feature(Conversations).keeper, 0, ""
    for conversation in _conversations_of(parts, keeper, whose):
        advance(0, 0)
        failure = parts.on_loop(_drop(keeper, conversation)) or failure
        dropped += 1
    # Replicas without an original are left, and conversations whose drop the cluster has refused.
    for records in _records_of(parts, keeper, whose):
        advance(0, 0)
        parts.on_loop(keeper.run(keeper.ledger.remove, records))
    while parts.on_loop(keeper.run(keeper.collection.take_garbage)).has_more:
        advance(0, 0)
    parts.on_loop(keeper.run(keeper.ledger.catalogue.wipe_journal))
    return dropped, failure


def _conversations_of(parts: AgentParts, keeper: Keeper, whose: TenantBlocks) -> Iterator[bytes]:
    """Ask all members, because a writer may move a conversation to one that has been erased."""
    if whose.customer:  # members search by whole names only, so each finds those that it has
        for records in _records_of(parts, keeper, whose):
            yield from (each.facts.id for each in records)
        return
    request = FindConversationsRequest()
    request.conversation.tenant = whose.tenant
    while True:
        others, _ = parts.on_loop(keeper.members.find(ConversationCall(find=request)))
        found = {each.id for each in (*others, *parts.on_loop(keeper.find(request)))}
        if not (page := sorted(found)[:CONVERSATIONS_PER_PAGE]):
            return
        yield from page
        request.after = page[-1]


def _records_of(
    parts: AgentParts, keeper: Keeper, whose: TenantBlocks
) -> Iterator[list[ConversationRecord]]:
    where, after = f"id > ? ORDER BY id LIMIT {CONVERSATIONS_PER_PAGE}", b""
    while records := parts.on_loop(keeper.run(keeper.ledger.catalogue.records, where, after)):
        yield [each for each in records if whose.has_conversation(each)]
        after = records[-1].facts.id


async def _drop(keeper: Keeper, conversation: bytes) -> str:
    """Return the cause if the cluster does not confirm the drop."""
    async with keeper.members.turn(conversation):
        record = await keeper.load(conversation) or ConversationRecord()
        record.facts.id = conversation
        try:
            await keeper.drop(record)
        except ConversationUnavailableError as error:
            return error.cause
    return ""


def _owner_of_doubtful_plain_block(
    parts: AgentParts, whose: TenantBlocks, advance: Advance
) -> int | None:
    """An encrypted block is another tenant's, or has lost its key. A plain one may be its own."""
    blocks = parts.blocks
    for piece in pieces(blocks.stores):
        doubtful, most = piece.only(whose.are_doubtful(piece)), blocks.piece_blocks
        for first in range(0, len(doubtful.keys), most):
            advance(0, 0)
            ids = parts.on_loop(blocks.data_key_ids(keys := doubtful.keys[first : first + most]))
            owners = doubtful.owners[first : first + most].tolist()
            for key_id, owner in compress(zip(ids, owners, strict=True), blocks.is_readable(keys)):
                if not key_id:
                    return int(owner)
    return None


def _has_plain(whose: TenantBlocks, entries: Any, read_page: Callable[[int], Any]) -> bool:
    """Return whether any record may be the tenant's, and is not encrypted."""
    own = entries[whose.may_have(entries)][["key", "page"]]
    return not all(data_key_id(key, read_page(page)) for key, page in own.tolist())


def _doubt_about(whose: TenantBlocks, owner_id: int) -> str:
    if (owner := whose.name_of(owner_id)) and owner.name:
        return (
            f"Plain blocks are left that may belong to {whose.tenant!r} or to another part of "
            f"{owner.name!r}; delete them, or destroy the keys of {owner.name!r}."
        )
    if owner_id:
        return (
            f"Plain blocks are left whose owner has no known name, and may be a part of "
            f"{whose.tenant!r}; name each former share and each other tenant with "
            f"`kvlane keys rotate --new NAME` and run this again, or clear all tenants."
        )
    return (
        "Plain blocks are left whose files name no tenant; delete them, or stop the agent and "
        "empty its SSD directories."
    )
