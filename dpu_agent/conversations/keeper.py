"""The keeper, which carries out the calls on an agent's conversations.

It runs on the agent's loop. The ledger has a thread of its own, because it waits for the disk.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from typing import Any

from dpu_agent.base.environment import Environment
from dpu_agent.config import AgentConfig
from dpu_agent.conversations.ages import (
    MaxAges,
    lost_blocks,
    oldest_ms_of,
    outlasting_hold,
)
from dpu_agent.conversations.clock import ConversationClock
from dpu_agent.conversations.collection import Collected, Collection
from dpu_agent.conversations.counters import COUNTERS
from dpu_agent.conversations.drafts import Drafts
from dpu_agent.conversations.holds import Holds
from dpu_agent.conversations.ledger import Ledger, new_record, require_base, version_of
from dpu_agent.conversations.members import Members, unconfirmed_drop
from dpu_agent.conversations.opening import open_catalogue
from dpu_agent.conversations.order import Order
from dpu_agent.conversations.tree import StoredBlock
from dpu_agent.conversations.windows import Windows, split_by_window
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import KeyArray
from kvlane.control.conversations import blocks_message, incomplete_hold
from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.control.v1.conversations_pb2 import Conversation, ConversationRecord
from kvlane.errors import (
    ConversationExistsError,
    ConversationUnavailableError,
    KvlaneError,
    StaleVersionError,
    StorageError,
)
from kvlane.keys import key_names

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
    """Serves the conversations that are here. ``Writes`` adds their drafts and commits."""

    def __init__(
        self,
        config: AgentConfig,
        blocks: LocalBlocks,
        environment: Environment,
        *,
        destroyed_ids: Container[bytes],
    ) -> None:
        """Raise ``StorageError`` if the catalogue is unusable."""
        self.blocks, self.members = blocks, Members()
        self._random, self.ages = environment.random, MaxAges(config.max_ages_s())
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
        self.collection = Collection(self.ledger, self.ages, self.blocks.discard)
        self.windows = Windows(self.ledger.tree)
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

    async def run[T](self, function: Callable[..., T], *arguments: Any) -> T:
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

    def new_stamp(self) -> bytes:
        """Return the stamp of a new version."""
        return self._random.randbytes(_STAMP_BYTES)

    def shown(self, record: ConversationRecord) -> Conversation:
        """Return a record's facts for a host. Nothing lasts beyond its tenant's ``max_age_s``."""
        facts = self.ledger.shown(record)
        if facts.versions and (end_ms := self.ages.end_ms(facts, facts.versions[-1])):
            facts.expires_ms = min(facts.expires_ms or end_ms, end_ms)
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
                version, tip = version_of(record, request.version)
                if self.ages.has_expired(record.facts, version, self.now_ms()):
                    blocks = [each.listed for each in lost_blocks(version)]
                else:
                    last = request.last_tokens
                    blocks = self.ledger.tree.listed(tip, version.tokens - last if last else -1)
            self.use(record)
            if not request.last_tokens:
                self.windows.forget(conversation)
            columns = blocks_message(blocks)
            return messages.ReadConversationResponse(
                conversation=self.shown(record), blocks=columns
            )

        return await self.run(listed)

    def use(self, record: ConversationRecord) -> None:
        """Write down that a conversation is used. Only the ledger's thread may call."""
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

    # Blocks

    async def secure(
        self, keys: KeyArray, namespace: str, *, is_held: bool, is_cache: bool = False
    ) -> bool:
        """Give blocks a copy here that lasts as promised; return whether none is lost."""
        blocks = self.blocks
        keeps = is_held or (blocks.has_files and not is_cache)

        async def keep(some: KeyArray) -> KeyArray:
            async with self.members.unreplaced(some):
                self.members.stamp(some)
                await blocks.keep(some if keeps else some[:0])
                return some[~blocks.is_readable(some)]

        absent = await keep(keys)
        for first in range(0, len(absent) if self.members.address else 0, blocks.piece_blocks):
            await self.members.fetch(piece := absent[first:][: blocks.piece_blocks], namespace)
            await keep(piece)
        return not len(await self.absent(absent))

    async def absent(self, keys: KeyArray) -> KeyArray:
        """Return the keys without a readable block."""
        if len(keys) and len(keys := keys[~self.blocks.is_readable(keys)]):
            async with self.members.unreplaced(keys):
                keys = keys[~self.blocks.is_readable(keys)]
        return keys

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
                    await self._branch(record, record, request.revert.version)
                case "drop":
                    await self.drop(record)
                case _:
                    await self.run(self.use, record)
        if request.prefetch:
            await self.run(self.windows.forget, conversation)
            ends, middle = split_by_window(await self._newest(conversation), record.facts.terms)
            await self.blocks.prefetch(keys_of(ends + middle))
        return self.shown(record)

    async def hold(self, record: ConversationRecord, asked: messages.ConversationHold) -> None:
        """Change a lease of a locked conversation, which may be new."""
        if asked.ttl_ms:
            self.members.require_clock()
            await self.members.require_known(record)
            await self._require_lasting_hold(record, asked.ttl_ms)
        self.is_used = True
        keys = await self.run(self.ledger.hold, record, asked, self.now_ms())
        if asked.ttl_ms:
            await self._secure_held(record, key_rows(keys))
        if not await self.members.copy(record) and asked.ttl_ms:
            raise ConversationUnavailableError(
                "too few nodes have synced the hold, so it may or may not last; see `kvlane "
                "cluster status`, then hold again"
            )
        if asked.ttl_ms and (lost_count := await self._count_lost(record)):
            raise incomplete_hold(record.facts, lost_count)

    def _needed_tips(self, record: ConversationRecord) -> Sequence[int]:
        """Return the newest version's tip, unless an engine is about to replace that."""
        is_replaced = not record.facts.row_bytes and self.ledger.drafts.of(record.facts.id)
        return [] if is_replaced else record.tips[-1:]

    async def _count_lost(self, record: ConversationRecord) -> int:
        keys = await self.run(lambda: self.ledger.tree.keys(self._needed_tips(record)))
        return len(await self.absent(key_rows(keys)))

    async def _require_lasting_hold(self, record: ConversationRecord, ttl_ms: int) -> None:
        """Raise if the newest version or a draft would expire during a hold."""
        facts, now_ms = record.facts, self.now_ms()
        if not (max_age_s := self.ages.of(facts)):
            return

        def needs() -> tuple[KeyArray, int]:
            tips, drafts = self._needed_tips(record), self.ledger.drafts.of(facts.id)
            blocks = [each for tip in tips for each in self.ledger.tree.path(tip)]
            blocks += [each for draft in drafts for each in draft.blocks]
            oldest_ms = oldest_ms_of(facts, facts.versions[-1]) if tips else now_ms
            return keys_of(blocks), oldest_ms + 1000 * max_age_s

        keys, end_ms = await self.run(needs)
        if now_ms + ttl_ms > end_ms:
            raise outlasting_hold(max_age_s, end_ms - now_ms)
        await self.secure(keys, facts.namespace, is_held=False, is_cache=True)
        self.require_lasting(keys, max_age_s, now_ms + ttl_ms)

    def require_lasting(self, keys: KeyArray, max_age_s: int, until_ms: int) -> None:
        """Raise if blocks expire before a hold ends. Shared ones may be older than their tokens."""
        ends_ms = 1000 * self.blocks.ages.ends_s(keys, max_age_s)
        if (end_ms := int(ends_ms[ends_ms > 0].min(initial=until_ms))) < until_ms:
            raise outlasting_hold(max_age_s, end_ms - self.now_ms())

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
        (version, _), facts = version_of(source, asked.version), source.facts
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
                    await self._branch(fork, source, version.number)
                    return fork
        raise ConversationExistsError(
            f"conversation {asked.name!r} exists; drop it, or give the fork another name"
        )

    async def _branch(
        self, record: ConversationRecord, source: ConversationRecord, number: int
    ) -> None:
        (version, tip), stamp = version_of(source, number), self.new_stamp()
        oldest_ms = oldest_ms_of(source.facts, version)

        def branch() -> None:
            self.ledger.require_admitted(source)  # a deletion does not wait for its lock
            self.ledger.branch(record, tip, stamp, self.now_ms(), oldest_ms)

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
                    has_worked = has_worked and step.has_more
                    has_worked |= bool(step.removed) or step.has_erased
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
