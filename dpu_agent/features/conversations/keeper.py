"""The keeper, which carries out the calls on an agent's conversations.

It runs on the agent's loop. The ledger has a thread of its own, because it waits for the disk.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import numpy as np

from dpu_agent.base.environment import Environment
from dpu_agent.base.tenant_names import names_of
from dpu_agent.config import AgentConfig
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.core.other_writers import WriterPatience
from dpu_agent.features.conversations.absent_rows import (
    require_lengths,
    unfinished_write,
)
from dpu_agent.features.conversations.ancestry import stamp_of
from dpu_agent.features.conversations.caller import SessionCaller
from dpu_agent.features.conversations.clock import ConversationClock
from dpu_agent.features.conversations.collection import Collected, Collection
from dpu_agent.features.conversations.counters import COUNTERS
from dpu_agent.features.conversations.drafts import Draft, Drafts
from dpu_agent.features.conversations.holds import Holds
from dpu_agent.features.conversations.joining import join_blocks
from dpu_agent.features.conversations.ledger import (
    Ledger,
    is_cold,
    new_record,
    require_base,
    tip_of,
)
from dpu_agent.features.conversations.members import Members, out_of_reach, unconfirmed_drop
from dpu_agent.features.conversations.opening import open_catalogue
from dpu_agent.features.conversations.order import Order
from dpu_agent.features.conversations.tree import StoredBlock
from dpu_agent.features.conversations.windows import Windows, split_by_window
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import KeyArray
from kvlane.control.conversations import (
    blocks_message,
    blocks_of,
    conversation_id,
    incomplete_hold,
    version_made_by,
)
from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.control.v1.conversations_pb2 import Conversation, ConversationRecord
from kvlane.errors import (
    ConfigError,
    ConversationExistsError,
    ConversationUnavailableError,
    KvlaneError,
    StaleVersionError,
    StorageError,
)
from kvlane.key_names import key_names

T = TypeVar("T")
_STAMP_BYTES = 8
_LOOK_EVERY_S = 0.25
_REST_FACTOR = 9
"""After a step, collection rests so many times as long."""
_USE_GRAIN_MS = 100
"""A use that follows another within this time is not written down."""


def keys_of(blocks: Sequence[StoredBlock]) -> KeyArray:
    """Return the stored keys of the blocks that have bytes."""
    return key_rows([block.stored_key for block in blocks if block.length])


class Keeper:
    """Serves the conversations that are here, and brings others here for their writers."""

    def __init__(
        self,
        config: AgentConfig,
        blocks: LocalBlocks,
        environment: Environment,
        *,
        destroyed_ids: Callable[[], frozenset[bytes]],
    ) -> None:
        """Raise ``StorageError`` if the catalogue is unusable."""
        self.blocks, self.members = blocks, Members()
        self._random = environment.random
        files, lowest = blocks.files, blocks.stores[-1]
        holds = Holds(lowest, (files or lowest.shape).capacity_bytes, config)
        drafts = Drafts(holds, files.cold_keys if files else Counter())
        catalogue = open_catalogue(files.log if files else None, environment)
        self.ledger = Ledger(
            catalogue,
            holds,
            drafts,
            config.conversations,
            tier_bytes=files.capacity_bytes if files else 0,
            destroyed_ids=destroyed_ids,
        )
        self._clock = ConversationClock(environment, self.ledger, self.run)
        self.now_ms = self._clock.now_ms
        self.collection = Collection(self.ledger, self.blocks.discard)
        self._windows = Windows(self.ledger.tree)
        self._thread = environment.threads(1, "kvlane-conversations")
        self._failure = ""
        self.on_outside: dict[str, Callable[[KeyArray], None]] = {}
        """By a tenant's name, the function that is told of its blocks outside a window."""
        self.is_used = catalogue.has_file
        """Until a conversation may exist, collection wakes no thread."""

    def join(
        self,
        members: Members,
        *,
        now_ms: Callable[[], int],
        order: Order,
        commits_alone: Callable[[], bool],
        has_original: Callable[[ConversationRecord], bool],
    ) -> None:
        """Keep conversations with other members from now on. A restore at the start comes first."""
        self.members = members
        self._clock.join(now_ms)
        self.ledger.join(order, commits_alone=commits_alone)
        self.collection.join(has_original=has_original)

    def note_use(self) -> None:
        """Note that a conversation may exist from now on."""
        self.is_used = True

    def close(self) -> None:
        """Wait for the ledger, and close it. The tiers must still be open."""
        self._thread.shutdown(cancel_futures=True)
        self.ledger.catalogue.close()

    async def run(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in the ledger's thread."""

        def explained() -> T:
            with self.ledger.catalogue.explained():
                return function(*arguments)

        return await asyncio.get_running_loop().run_in_executor(self._thread, explained)

    async def load(self, conversation: bytes) -> ConversationRecord | None:
        """Return a conversation's record, if it is here."""
        return await self.run(self.ledger.catalogue.load, conversation)

    async def reconfigure(self, config: AgentConfig) -> None:
        """Apply reloaded limits."""
        self.ledger.reconfigure(config.conversations)
        await self.run(self.ledger.holds.reconfigure, config)

    def shown(self, record: ConversationRecord) -> Conversation:
        """Return a record's facts for a host."""
        facts = self.ledger.shown(record)
        facts.member = self.members.address
        return facts

    # Reading

    async def read(
        self, conversation: bytes, request: messages.ReadConversationRequest
    ) -> messages.ReadConversationResponse | None:
        """List a version with its tokens as they rest; None if the conversation is not here.

        One that arrives during the call counts as absent, so that the next call checks it.
        """
        is_fresh = await self.members.require_fresh(conversation)

        def listed() -> messages.ReadConversationResponse | None:
            record = self.ledger.catalogue.load(conversation)
            if record is None or not is_fresh(record):
                return None
            blocks = []
            if record.tips or request.version:
                tip, tree = tip_of(record, request.version), self.ledger.tree
                last = request.last_tokens
                blocks = tree.listed(tip, tree.measure(tip)[1] - last if last else -1)
            self._use(record)
            if not request.last_tokens:
                self._windows.forget(conversation)
            columns = blocks_message(blocks)
            return messages.ReadConversationResponse(
                conversation=self.shown(record), blocks=columns
            )

        return await self.run(listed)

    def _use(self, record: ConversationRecord) -> None:
        if abs(self.now_ms() - record.facts.used_ms) >= _USE_GRAIN_MS:
            self.ledger.use(record, self.now_ms())
            if self.ledger.has_uncopied_use(record):
                self.members.note_use(record.facts.id)

    async def find(self, request: messages.FindConversationsRequest) -> list[Conversation]:
        """Return one page of the conversations here. With a name, it counts their blocks."""
        asked, page = request.conversation, []
        records = await self.run(
            self.ledger.catalogue.page, asked.tenant, asked.name, request.after
        )
        for record in records:
            page.append(facts := self.shown(record))
            if asked.name:
                blocks = [each for each in await self._newest(facts.id) if each.length]
                facts.blocks, facts.bytes = len(blocks), sum(each.length for each in blocks)
                facts.blocks_by_tier[:] = self.blocks.count_by_tier(keys_of(blocks))
                facts.tiers[:] = self.blocks.tier_names
        return page

    async def _newest(self, conversation: bytes) -> list[StoredBlock]:
        def listed() -> list[StoredBlock]:
            record = self.ledger.catalogue.load(conversation)
            return self.ledger.tree.path(record.tips[-1]) if record and record.tips else []

        return await self.run(listed)

    # Writing

    async def write(
        self, caller: SessionCaller, request: messages.WriteConversationRequest
    ) -> messages.WriteConversationResponse:
        """Add blocks to a draft, and commit it if the request says so."""
        named, self.is_used = request.conversation, True
        conversation = conversation_id(caller.namespace, named.scope, named.name)
        may_exist = request.base or (request.overwrites and not request.commits)
        if may_exist and not request.offset and self.members.address:
            async with self.members.alone_with(conversation, takes=True):
                pass  # its hold and its unfinished block are here now
        draft, blocks = await self.run(self._claim, caller, conversation, request)
        if request.HasField("join"):
            await self._join(caller, blocks[0], request.join)
        has_bytes = np.flatnonzero([block.length for block in blocks])
        keys = keys_of(blocks)
        missing = has_bytes[~self.blocks.is_readable(keys)].tolist()
        if request.row_bytes:
            lengths = [blocks[at].length for at in has_bytes]
            await require_lengths(self.blocks, keys, lengths, has_frames=bool(caller.pipeline.text))
        if request.overwrites and request.commits and request.needs_all:
            missing = await self._missing_in(draft)
        if not request.commits or (missing and request.needs_all):
            return messages.WriteConversationResponse(missing=missing)
        starts = (block.start for block in draft.blocks)
        kept_tokens = 0 if request.overwrites else min([request.kept_tokens, *starts])
        try:
            record = await self._commit(draft, request)
        except StaleVersionError:
            self.ledger.counts["stale_commits_total"] += 1
            await self.run(self.ledger.drafts.discard, draft)
            raise
        if record.facts.terms.window_tokens:
            await self._follow_window(record.facts, request.base, kept_tokens)
        return messages.WriteConversationResponse(conversation=self.shown(record))

    async def _missing_in(self, draft: Draft) -> list[int]:
        """Return the positions of the blocks that neither a writer nor another member brings."""
        has_bytes = np.flatnonzero([block.length for block in draft.blocks])
        keys = keys_of(draft.blocks)
        if not len(absent := await self._absent(keys)):
            return []
        await WriterPatience(self.blocks.store).await_writers(absent)
        self.members.require_clock()
        if await self.secure(absent, draft.namespace, is_held=draft.is_held):
            return []
        missing: list[int] = has_bytes[~self.blocks.is_readable(keys)].tolist()
        return missing

    async def _follow_window(self, facts: Conversation, base: bytes, kept_tokens: int) -> None:
        told = [self.on_outside[e] for e in names_of(facts.namespace) if e in self.on_outside][:1]
        if not (told or len(self.blocks.stores) > 1):
            return

        def split() -> tuple[list[StoredBlock], list[StoredBlock]]:
            record = self.ledger.catalogue.load(facts.id)
            if not (record and record.tips):
                return [], []
            is_next = stamp_of(record) == facts.versions[-1].stamp
            return self._windows.split(record, base, kept_tokens * is_next)

        ends, middle = await self.run(split)
        if len(self.blocks.stores) > 1:
            await self.blocks.keep(keys_of(middle if not self.blocks.has_files else []))
            self.blocks.demote(keys_of(middle))
            await self.blocks.prefetch(keys_of(ends))
        for tell in told:
            tell(keys_of(middle))

    def _claim(
        self, caller: SessionCaller, conversation: bytes, request: messages.WriteConversationRequest
    ) -> tuple[Draft, list[StoredBlock]]:
        self.ledger.require_room()
        blocks = caller.stored(blocks_of(request.blocks))
        if request.row_bytes and blocks and self.ledger.tree.has_other_length(blocks[0]):
            raise ConfigError(
                "another conversation has these tokens with rows of another length; give each "
                "kind of rows its own namespace"
            )
        if (record := self.ledger.catalogue.load(conversation)) and not request.commits:
            self._use(record)
        facts = (record or ConversationRecord()).facts
        facts.terms.MergeFrom(request.terms)
        names = caller.session, request.draft, conversation, caller.namespace
        new = Draft(*names, bool(facts.leases), is_cold(facts))
        return self.ledger.drafts.write(new, request.offset, blocks), blocks

    async def _join(
        self, caller: SessionCaller, block: StoredBlock, join: messages.BlockJoin
    ) -> None:
        sources = key_rows(names := caller.stored_keys(join.sources))
        await self.members.fetch(sources, caller.namespace)
        has_last = self.blocks.is_readable(sources[-1:]).any()  # or its writer still needs it
        await join_blocks(self.blocks, block, sources, caller.pipeline, caller.owner)
        if join.deletes_last and (has_last or self.blocks.is_readable(keys_of([block])).any()):
            await self.run(self.collection.free, names[-1:])

    async def secure(self, keys: KeyArray, namespace: str, *, is_held: bool) -> bool:
        """Give blocks a copy here that lasts as promised; return whether none is lost."""
        blocks = self.blocks
        keeps = blocks.has_files or is_held

        async def keep(some: KeyArray) -> KeyArray:
            async with self.members.unreplaced(some):
                self.members.stamp(some)
                await blocks.keep(some if keeps else some[:0])
                return some[~blocks.is_readable(some)]

        absent = await keep(keys)
        for first in range(0, len(absent) if self.members.address else 0, blocks.piece_blocks):
            await self.members.fetch(piece := absent[first:][: blocks.piece_blocks], namespace)
            await keep(piece)
        return not len(await self._absent(absent))

    async def _absent(self, keys: KeyArray) -> KeyArray:
        """Return the keys without a readable block."""
        if len(keys) and len(keys := keys[~self.blocks.is_readable(keys)]):
            async with self.members.unreplaced(keys):
                keys = keys[~self.blocks.is_readable(keys)]
        return keys

    async def _commit(
        self, draft: Draft, request: messages.WriteConversationRequest
    ) -> ConversationRecord:
        self.members.require_clock()  # before the rows get their stamps
        keys = keys_of(draft.blocks)
        contested = keys[self.blocks.store.being_written(keys)]
        contested = contested[~self.blocks.is_readable(contested)]
        await WriterPatience(self.blocks.store).await_writers(contested)
        is_whole = await self.secure(keys, draft.namespace, is_held=draft.is_held)
        if len(await self._absent(contested)):
            raise unfinished_write()
        if draft.is_held and request.row_bytes and not is_whole:
            raise StaleVersionError(
                "the appends follow rows that were lost, or are lost themselves; read the "
                "conversation, and append again"
            )
        async with self.members.alone_with(draft.conversation, takes=True) as found:
            if found.unheard and request.base:
                raise out_of_reach(request.conversation.name, found.unheard)
            record = await self._commit_in_turn(draft, request)
            # A keeper passes over the blocks that are gone, since older ones may be evicted.
            has_copies = is_whole and not self.ledger.commits_alone()
            if has_copies and await self._has_lost_rows(record, keys):
                raise ConversationUnavailableError(
                    "rows were lost before they had their copies, so the commit may or may not "
                    "last; see `kvlane status`, then commit again"
                )
            return record

    async def _has_lost_rows(self, committed: ConversationRecord, keys: KeyArray) -> bool:
        """Return whether a committed version lacks a block of its draft.

        Blocks that a longer one or a window has replaced do not count, since they are collected.
        """
        if not (gone := set(key_names(await self._absent(keys)))):
            return False

        def blocks_of_version() -> list[StoredBlock]:
            record = self.ledger.catalogue.load(committed.facts.id) or ConversationRecord()
            for version, tip in zip(record.facts.versions, record.tips, strict=True):
                if version.stamp == stamp_of(committed):
                    return self.ledger.tree.path(tip)
            return []

        listed = key_names(keys_of(await self.run(blocks_of_version)))
        return not (listed and gone.isdisjoint(listed))

    async def _commit_in_turn(
        self, draft: Draft, request: messages.WriteConversationRequest
    ) -> ConversationRecord:
        stamp = self._random.randbytes(_STAMP_BYTES)
        if request.HasField("repeated_tokens") and (made := await self._confirm(draft, request)):
            return made

        def commit(heads: Sequence[bytes] = ()) -> ConversationRecord:
            record = self._base(draft, request)
            record.heads[:] = heads
            self.ledger.commit(record, draft, request, stamp, self.now_ms())
            return record

        if not self.members.address:
            return await self.run(commit)
        former = await self.run(self._base, draft, request)
        async with self.members.committing(former, stamp) as heads:
            return await self.run(commit, heads)

    async def _confirm(
        self, draft: Draft, request: messages.WriteConversationRequest
    ) -> ConversationRecord | None:
        """Finish a commit whose version an earlier try has saved; None if there is no such one.

        The returned record ends with that version, on which the writer then stands.
        """
        record = await self.load(draft.conversation) or ConversationRecord()
        made = version_made_by(record.facts, request.commit_id)
        if made is None or made.tokens != request.repeated_tokens:
            return None
        async with self.members.committing(record, stamp_of(record)):
            await self.run(self.ledger.drafts.end, draft)
        while record.facts.versions[-1].number > made.number:
            del record.facts.versions[-1]
        return record

    def _base(self, draft: Draft, request: messages.WriteConversationRequest) -> ConversationRecord:
        record, named = self.ledger.catalogue.load(draft.conversation), request.conversation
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
        return record or new_record(draft.namespace, named.scope, named.name, self.now_ms())

    # Other changes

    async def change(
        self, conversation: bytes, request: messages.ChangeConversationRequest
    ) -> Conversation | None:
        """Change a conversation; return None if it is not here."""
        async with self.members.turn(conversation):
            if (record := await self.load(conversation)) is None:
                return None
            # Neither moves its head in etcd.
            if request.HasField("fork") or (request.hold.ttl_ms and self.members.has_heads()):
                is_fresh = await self.members.require_fresh(conversation)
                if not is_fresh(record):
                    return None
            match request.WhichOneof("change"):
                case "hold":
                    await self.hold(record, request.hold)
                case "fork":
                    record = await self._fork(record, request.fork)
                case "revert":
                    require_base(record, request.revert.base)
                    await self._branch(record, record, tip_of(record, request.revert.version))
                case "drop":
                    await self.drop(record)
                case _:
                    await self.run(self._use, record)
        if request.prefetch:
            await self.run(self._windows.forget, conversation)
            ends, middle = split_by_window(await self._newest(conversation), record.facts.terms)
            await self.blocks.prefetch(keys_of(ends + middle))
        return self.shown(record)

    async def hold(self, record: ConversationRecord, asked: messages.ConversationHold) -> None:
        """Change a lease of a locked conversation, which may be new."""
        if asked.ttl_ms:
            self.members.require_clock()
            await self.members.require_known(record)
        self.is_used = True
        keys = await self.run(self.ledger.hold, record, asked, self.now_ms())
        if asked.ttl_ms:
            await self._secure_held(record, key_rows(keys))
        if not await self.members.copy(record) and asked.ttl_ms:
            raise ConversationUnavailableError(
                "too few nodes have synced the hold, so it may or may not last; see `kvlane "
                "cluster status`, then hold again"
            )
        if asked.ttl_ms and (lost_blocks := await self._count_lost(record)):
            raise incomplete_hold(record.facts, lost_blocks)

    async def _count_lost(self, record: ConversationRecord) -> int:
        """Count the newest version's absent blocks, unless an engine is about to replace it."""

        def listed() -> list[bytes]:
            is_replaced = not record.facts.row_bytes and self.ledger.drafts.of(record.facts.id)
            return [] if is_replaced else self.ledger.tree.keys(record.tips[-1:])

        return len(await self._absent(key_rows(await self.run(listed))))

    async def _secure_held(self, record: ConversationRecord, keys: KeyArray) -> None:
        """Secure the newly held blocks, and those that a failed hold has left outside the files."""
        blocks, namespace = self.blocks, record.facts.namespace
        if blocks.has_files:
            listed = key_rows(await self.run(self.ledger.tree.keys, record.tips))
            unsynced = listed[~blocks.is_in_files(listed)]
            keys = key_rows([*dict.fromkeys([*key_names(keys), *key_names(unsynced)])])
        if await self.secure(keys, namespace, is_held=True):
            return
        missing = keys[~blocks.is_readable(keys)][:1]
        if await self.members.fetch(missing, namespace) or blocks.is_readable(missing).any():
            await self.members.copy(record)  # the lease protects the other blocks
            raise ConversationUnavailableError(
                "a node that may have blocks of the conversation does not send them; see "
                "`kvlane cluster status`, then hold again"
            )

    async def _fork(
        self, source: ConversationRecord, asked: messages.ConversationFork
    ) -> ConversationRecord:
        tip, facts = tip_of(source, asked.version), source.facts
        if asked.stamp and all(each.stamp != asked.stamp for each in facts.versions):
            raise StaleVersionError(
                "the conversation was dropped and begun anew; read it, and fork again"
            )
        fork = new_record(facts.namespace, source.scope, asked.name, self.now_ms())
        fork.facts.row_bytes = facts.row_bytes
        fork.facts.terms.CopyFrom(facts.terms)

        def is_taken() -> bool:
            self.ledger.require_room()
            return self.ledger.catalogue.load(fork.facts.id) is not None

        # The first look keeps two forks of each other's names from waiting for each other.
        if not await self.run(is_taken):
            async with self.members.alone_with(fork.facts.id, takes=False) as found:
                if not (found.is_elsewhere or await self.run(is_taken)):
                    await self._branch(fork, source, tip)
                    return fork
        raise ConversationExistsError(
            f"conversation {asked.name!r} exists; drop it, or give the fork another name"
        )

    async def _branch(
        self, record: ConversationRecord, source: ConversationRecord, tip: int
    ) -> None:
        stamp = self._random.randbytes(_STAMP_BYTES)

        def branch() -> None:
            self.ledger.require_admitted(source)  # a deletion does not wait for its lock
            self.ledger.branch(record, tip, stamp, self.now_ms())

        async with self.members.committing(record, stamp) as heads:
            record.heads[:] = heads
            await self.run(branch)

    async def drop(self, record: ConversationRecord) -> None:
        """Remove a locked conversation, and wait until its blocks are free. A record with only an
        id stands for one that has nothing but drafts."""
        silent = await self.members.drop_everywhere(record)
        if record.facts.name:
            await self.run(self.ledger.remove, [record])
            self.ledger.counts["dropped_total"] += 1
        drafted = await self.run(self.ledger.drafts.end_all, [record.facts.id])
        keys = await self.run(self.collection.free, drafted)
        while (step := await self.run(self.collection.take_garbage)).has_more:
            keys += step.keys
        await self.run(self.ledger.catalogue.wipe_journal)
        await self.members.release(keys, [record])
        if silent:
            raise unconfirmed_drop(silent)

    # Upkeep

    async def keep_collecting(self, is_open: Callable[[int], bool]) -> None:
        """Collect beside the data path. ``is_open(session)`` says whether a draft has a writer."""
        loop, has_worked = asyncio.get_running_loop(), False

        def collect() -> Collected:
            self.ledger.catalogue.follow_directories()
            self.ledger.drafts.end_orphans(is_open)
            return self.collection.step(self.members.turns, self.now_ms())

        while True:
            began_s, rest_s = loop.time(), _LOOK_EVERY_S
            try:
                await self._clock.follow(self.members)
                if (self.is_used or self.members.turns) and self.members.may_expire():
                    self.is_used = True
                    step = await self.run(collect)
                    if (copy := step.crowded_out) and await self.members.replace_copy(copy.copy_of):
                        step = await self.run(self.collection.displace, copy)
                    if step.has_more:
                        rest_s = 0 if step.is_urgent else _REST_FACTOR * (loop.time() - began_s)
                        await self.members.release(step.keys, step.removed)
                    elif has_worked:
                        await self.run(self.ledger.catalogue.wipe_journal)
                    has_worked = bool(step.removed) or (has_worked and step.has_more)
                self._failure = ""
            except KvlaneError as error:
                self._failure = error.cause
            await asyncio.sleep(rest_s)

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        causes = {"conversations_failed": self._failure} if self._failure else {}
        causes |= self.ledger.catalogue.causes()
        if rivals := ", ".join(map(repr, self.ledger.rivals)):
            causes["conversation_forked"] = f"nodes have committed apart, as in {rivals}"
        return causes

    async def figures(self) -> dict[str, int]:
        """Return the figures of ``counters.py``, without those by tenant."""
        return await self.run(self._figures)

    def figures_from_thread(self) -> tuple[dict[str, int], Counter[str]]:
        """Return the same, and the held bytes by tenant, to a scrape's thread."""
        both = self._thread.submit(lambda: (self._figures(), self.ledger.holds.by_tenant()))
        return both.result()

    def _figures(self) -> dict[str, int]:
        ledger = self.ledger
        gauges = {"drafts": len(ledger.drafts), "held_bytes": ledger.holds.by_tenant().total()}
        with suppress(StorageError), ledger.catalogue.explained():  # a condition tells of it
            gauges["catalogue_bytes"] = ledger.catalogue.nbytes
            gauges |= ledger.catalogue.counts()
        return COUNTERS.zeros() | dict(ledger.counts) | gauges
