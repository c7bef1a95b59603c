"""The writes of hosts, which add blocks to a draft and commit it as a version."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from dpu_agent.base.tenant_names import names_of
from dpu_agent.conversations.absent_rows import require_lengths, unfinished_write
from dpu_agent.conversations.ancestry import stamp_of
from dpu_agent.conversations.caller import SessionCaller
from dpu_agent.conversations.drafts import Draft, is_mere_list
from dpu_agent.conversations.joining import join_blocks
from dpu_agent.conversations.keeper import Keeper, keys_of
from dpu_agent.conversations.ledger import is_cold, new_record, require_base
from dpu_agent.conversations.members import out_of_reach
from dpu_agent.conversations.tree import StoredBlock
from dpu_agent.core.other_writers import WriterPatience
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import KeyArray
from kvlane.control.conversations import blocks_of, conversation_id, version_made_by
from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.control.v1.conversations_pb2 import Conversation, ConversationRecord
from kvlane.errors import ConfigError, ConversationUnavailableError, StaleVersionError
from kvlane.keys import key_names


class Writes:
    """Carries out writes on a keeper's conversations, and brings others here for their writers."""

    def __init__(self, keeper: Keeper) -> None:
        self._keeper = keeper
        self._blocks, self._ledger, self._run = keeper.blocks, keeper.ledger, keeper.run

    async def write(
        self, caller: SessionCaller, request: messages.WriteConversationRequest
    ) -> messages.WriteConversationResponse:
        """Add blocks to a draft, and commit it if the request says so."""
        named = request.conversation
        self._keeper.note_use()
        conversation = conversation_id(caller.namespace, named.scope, named.name)
        may_exist = request.base or (request.overwrites and not request.commits)
        if may_exist and not request.offset and self._keeper.members.address:
            async with self._keeper.members.alone_with(conversation, takes=True):
                pass  # its hold and its unfinished block are here now
        draft, blocks = await self._run(self._claim, caller, conversation, request)
        if request.HasField("join"):
            await self._join(caller, blocks[0], request.join)
        has_bytes = np.flatnonzero([block.length for block in blocks])
        keys = keys_of(blocks)
        missing = has_bytes[~self._blocks.is_readable(keys)].tolist()
        if request.row_bytes:
            lengths = [blocks[at].length for at in has_bytes]
            await require_lengths(
                self._blocks, keys, lengths, has_frames=bool(caller.pipeline.text)
            )
        if request.overwrites and request.commits and request.needs_all:
            missing = await self._missing_in(draft, request.row_bytes)
        if not request.commits or (missing and request.needs_all):
            return messages.WriteConversationResponse(missing=missing)
        starts = (block.start for block in draft.blocks)
        kept_tokens = 0 if request.overwrites else min([request.kept_tokens, *starts])
        try:
            record = await self._commit(draft, request)
        except StaleVersionError:
            self._ledger.counts["stale_commits_total"] += 1
            await self._run(self._ledger.drafts.discard, draft)
            raise
        if record.facts.terms.window_tokens:
            await self._follow_window(record.facts, request.base, kept_tokens)
        return messages.WriteConversationResponse(conversation=self._keeper.shown(record))

    async def _missing_in(self, draft: Draft, row_bytes: int) -> list[int]:
        """Return the positions of the blocks that neither a writer nor another member brings."""
        has_bytes = np.flatnonzero([block.length for block in draft.blocks])
        keys = keys_of(draft.blocks)
        if not len(absent := await self._keeper.absent(keys)):
            return []
        await WriterPatience(self._blocks.store).await_writers(absent)
        self._keeper.members.require_clock()
        is_cache = is_mere_list(row_bytes, draft.blocks, is_held=draft.is_held)
        if await self._secure(absent, draft, is_cache):
            return []
        missing: list[int] = has_bytes[~self._blocks.is_readable(keys)].tolist()
        return missing

    async def _secure(self, keys: KeyArray, draft: Draft, is_cache: bool) -> bool:
        return await self._keeper.secure(
            keys, draft.namespace, is_held=draft.is_held, is_cache=is_cache
        )

    async def _follow_window(self, facts: Conversation, base: bytes, kept_tokens: int) -> None:
        told = [
            self._keeper.on_outside[e]
            for e in names_of(facts.namespace)
            if e in self._keeper.on_outside
        ][:1]
        if not (told or len(self._blocks.stores) > 1):
            return

        def split() -> tuple[list[StoredBlock], list[StoredBlock]]:
            record = self._ledger.catalogue.load(facts.id)
            if not (record and record.tips):
                return [], []
            is_next = stamp_of(record) == facts.versions[-1].stamp
            return self._keeper.windows.split(record, base, kept_tokens * is_next)

        ends, middle = await self._run(split)
        if len(self._blocks.stores) > 1:
            await self._blocks.keep(keys_of(middle if not self._blocks.has_files else []))
            self._blocks.demote(keys_of(middle))
            await self._blocks.prefetch(keys_of(ends))
        for tell in told:
            tell(keys_of(middle))

    def _claim(
        self, caller: SessionCaller, conversation: bytes, request: messages.WriteConversationRequest
    ) -> tuple[Draft, list[StoredBlock]]:
        self._ledger.require_room()
        blocks = caller.stored(blocks_of(request.blocks))
        if request.row_bytes and blocks and self._ledger.tree.has_other_length(blocks[0]):
            raise ConfigError(
                "another conversation has these tokens with rows of another length; give each "
                "kind of rows its own namespace"
            )
        if (record := self._ledger.catalogue.load(conversation)) and not request.commits:
            self._keeper.use(record)
        facts = (record or ConversationRecord()).facts
        facts.terms.MergeFrom(request.terms)
        names = caller.session, request.draft, conversation, caller.namespace
        new = Draft(*names, bool(facts.leases), is_cold(facts))
        sources = caller.stored_keys(request.join.sources[-1:])  # the others are listed parts
        draft = self._ledger.drafts.write(new, request.offset, blocks)
        self._ledger.drafts.protect(draft, sources)
        return draft, blocks

    async def _join(
        self, caller: SessionCaller, block: StoredBlock, join: messages.BlockJoin
    ) -> None:
        sources = key_rows(names := caller.stored_keys(join.sources))
        await self._keeper.members.fetch(sources, caller.namespace)
        has_last = self._blocks.is_readable(sources[-1:]).any()  # or its writer still needs it
        await join_blocks(
            self._blocks, block, sources, caller.pipeline, caller.owner, caller.max_age_s
        )
        if join.deletes_last and (has_last or self._blocks.is_readable(keys_of([block])).any()):
            await self._run(self._keeper.collection.free, names[-1:])

    async def _commit(
        self, draft: Draft, request: messages.WriteConversationRequest
    ) -> ConversationRecord:
        self._keeper.members.require_clock()  # before the rows get their stamps
        keys = keys_of(draft.blocks)
        contested = keys[self._blocks.store.being_written(keys)]
        contested = contested[~self._blocks.is_readable(contested)]
        await WriterPatience(self._blocks.store).await_writers(contested)
        is_cache = is_mere_list(request.row_bytes, draft.blocks, is_held=draft.is_held)
        is_whole = await self._secure(keys, draft, is_cache)
        if len(await self._keeper.absent(contested)):
            raise unfinished_write()
        if draft.is_held and request.row_bytes and not is_whole:
            raise StaleVersionError(
                "the appends follow rows that were lost, or are lost themselves; read the "
                "conversation, and append again"
            )
        async with self._keeper.members.alone_with(draft.conversation, takes=True) as found:
            if found.unheard and request.base:
                raise out_of_reach(request.conversation.name, found.unheard)
            await self._require_unexpired(draft, request, keys)
            record = await self._commit_in_turn(draft, request)
            # A keeper passes over the blocks that are gone, since older ones may be evicted.
            has_copies = is_whole and not (is_cache or self._ledger.commits_alone())
            if has_copies and await self._has_lost_rows(record, keys):
                raise ConversationUnavailableError(
                    "rows were lost before they had their copies, so the commit may or may not "
                    "last; see `kvlane status`, then commit again"
                )
            return record

    async def _require_unexpired(
        self, draft: Draft, request: messages.WriteConversationRequest, keys: KeyArray
    ) -> None:
        """Raise if the appends follow expired tokens, or their rows would not last for a hold."""
        keeper, ages = self._keeper, self._keeper.ages
        if not (ages.shortest_s and (record := await keeper.load(draft.conversation))):
            return
        facts = record.facts
        base = facts.versions[-1:] if request.kept_tokens and not request.overwrites else []
        if any(ages.has_expired(facts, each, keeper.now_ms()) for each in base):
            raise StaleVersionError(
                "the conversation has reached its tenant's max_age_s; read it, and append again"
            )
        if request.row_bytes and facts.leases and (max_age_s := ages.of(facts)):
            keeper.require_lasting(keys, max_age_s, max(facts.leases.values()))

    async def _has_lost_rows(self, committed: ConversationRecord, keys: KeyArray) -> bool:
        """Return whether a committed version lacks a block of its draft.

        Blocks that a longer one or a window has replaced do not count, since they are collected.
        """
        if not (gone := set(key_names(await self._keeper.absent(keys)))):
            return False

        def blocks_of_version() -> list[StoredBlock]:
            record = self._ledger.catalogue.load(committed.facts.id) or ConversationRecord()
            for version, tip in zip(record.facts.versions, record.tips, strict=True):
                if version.stamp == stamp_of(committed):
                    return self._ledger.tree.path(tip)
            return []

        listed = key_names(keys_of(await self._run(blocks_of_version)))
        return not (listed and gone.isdisjoint(listed))

    async def _commit_in_turn(
        self, draft: Draft, request: messages.WriteConversationRequest
    ) -> ConversationRecord:
        stamp = self._keeper.new_stamp()
        if request.HasField("repeated_tokens") and (made := await self._confirm(draft, request)):
            return made

        def commit(heads: Sequence[bytes] = ()) -> ConversationRecord:
            record = self._base(draft, request)
            record.heads[:] = heads
            self._ledger.commit(record, draft, request, stamp, self._keeper.now_ms())
            return record

        if not self._keeper.members.address:
            return await self._run(commit)
        former = await self._run(self._base, draft, request)
        async with self._keeper.members.committing(former, stamp) as heads:
            return await self._run(commit, heads)

    async def _confirm(
        self, draft: Draft, request: messages.WriteConversationRequest
    ) -> ConversationRecord | None:
        """Finish a commit whose version an earlier try has saved; None if there is no such one.

        The returned record ends with that version, on which the writer then stands.
        """
        record = await self._keeper.load(draft.conversation) or ConversationRecord()
        made = version_made_by(record.facts, request.commit_id)
        if made is None or made.tokens != request.repeated_tokens:
            return None
        async with self._keeper.members.committing(record, stamp_of(record)):
            await self._run(self._ledger.drafts.end, draft)
        while record.facts.versions[-1].number > made.number:
            del record.facts.versions[-1]
        return record

    def _base(self, draft: Draft, request: messages.WriteConversationRequest) -> ConversationRecord:
        record, named = self._ledger.catalogue.load(draft.conversation), request.conversation
        made = version_made_by(record.facts, request.commit_id) if record else None
        if made and made.tokens >= request.kept_tokens:
            require_base(record, made.stamp)
        elif not request.overwrites:
            require_base(record, request.base)
        is_fixed = record and any(each.tokens for each in record.facts.versions)
        if record and is_fixed and record.facts.row_bytes != request.row_bytes:
            raise ConfigError(
                f"conversation {named.name!r} has blocks of another layout; drop it, or take "
                f"another name"
            )
        return record or new_record(draft.namespace, named.scope, named.name, self._keeper.now_ms())
