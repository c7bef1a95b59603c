"""The copies of conversations: members with files keep them, and one takes over after a loss.

A copy is a record in the catalogue under an id of its own, so it holds and shares blocks as the
conversation does. No host reaches it until it is promoted.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from itertools import filterfalse

import numpy as np

from dpu_agent.cluster.conversations.calls import LONG_CALL_S, ask, ask_each, others
from dpu_agent.cluster.conversations.heads import Head, Heads, has_seen
from dpu_agent.cluster.protocol.limits import FINGERPRINT_BITS
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.placement.copies import Copying
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.protocol.stamps import Versions, versions_in
from dpu_agent.cluster.replication.intake import Intake
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.cluster.transport.sockets import PEER_ERRORS
from dpu_agent.conversations import parcels
from dpu_agent.conversations.ancestry import (
    continues,
    has_commits_of,
    has_ended,
    number_of,
    outranks,
    supersedes,
    without_failed,
)
from dpu_agent.conversations.drafts import NO_SESSION, Draft, is_mere_list
from dpu_agent.conversations.keeper import Keeper, keys_of
from dpu_agent.conversations.leases import unseen_leases
from dpu_agent.conversations.ledger import Ledger, is_cold
from dpu_agent.conversations.tree import token_key_ids
from dpu_agent.core.other_writers import WriterPatience
from dpu_agent.core.replicas import Replicas
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.v1.conversation_calls_pb2 import (
    ConversationAnswer,
    ConversationCall,
    ConversationParcel,
)
from kvlane.cluster.v1.gossip_pb2 import Deletion
from kvlane.control.conversations import ID_BYTES
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import ConversationUnavailableError, KvlaneError
from kvlane.keys import key_names

_COMPARED_AT_ONCE = 1024
_USES_EVERY_S = 1.0
FETCH_PAUSES_S = 0, 0, 0.05, 0.5
"""A block may be on its way for another command, or wait for room."""
_NOT_COME = KeyStatus.NO_SPACE, KeyStatus.ABORTED
Found = Sequence[tuple[Rumor, ConversationRecord]]


class ConversationCopies:
    """Lives on the agent's loop."""

    def __init__(
        self,
        edge: Edge,
        *,
        keeper: Keeper,
        intake: Intake,
        sources: Sources,
        heads: Heads | None,
        replicas: Replicas,
        on_untold_loss: Callable[[], None],
    ) -> None:
        self._edge = edge
        self._node = edge.node
        self._keeper = keeper
        self._ledger = keeper.ledger
        self._intake = intake
        self.key_turns = intake.turns
        self._sources = sources
        self.heads = heads
        self._replicas = replicas
        self.on_untold_loss = on_untold_loss
        """Is called when a copy is displaced, and its conversation's member does not answer."""
        self.uncompared: set[str] = set()
        """The members that may have a second side of a conversation that is here."""
        self._used: dict[bytes, None] = {}
        self._watchers: list[Callable[[Sequence[ConversationRecord]], None]] = []

    def watch_ended(self, watcher: Callable[[Sequence[ConversationRecord]], None]) -> None:
        """Tell a function of the records that deletions remove."""
        self._watchers.append(watcher)

    @property
    def are_wanted(self) -> bool:
        """True if the cluster keeps more than one copy."""
        return self._node.settings.copies > 1

    async def records(self, where: str) -> AsyncIterator[list[ConversationRecord]]:
        """Yield the ``OWN`` conversations or the ``COPIES``, page by page."""
        page, after = f"{where} AND id > ? ORDER BY id LIMIT {_COMPARED_AT_ONCE}", b""
        while records := await self._keeper.run(self._ledger.catalogue.records, page, after):
            after = records[-1].facts.id
            yield records

    # The member that has the conversation

    def require_members(self) -> bool:
        """Raise before a commit that too few members could keep; else return True."""
        plan = self._node.around().copies
        if not plan.is_enough(plan.members):
            raise ConversationUnavailableError(
                f"cluster.shared.copies is {plan.copies}, but only {len(plan.members)} nodes "
                f"keep copies, so nothing is committed; start nodes with SSDs"
            )
        return True

    async def require_copies(self, conversation: bytes) -> None:
        """Give a locked conversation's newest version its copies, or raise."""
        if not await self.spread(conversation, is_commit=True):
            raise ConversationUnavailableError(
                "too few nodes have synced the version; see `kvlane cluster status`"
            )

    async def spread(
        self, conversation: bytes, *, is_commit: bool = False, is_repair: bool = False
    ) -> bool:
        """Copy a locked conversation, and remove surplus copies; return whether it has enough.

        Other callers ask for a repair of what is left to do. A repair gets False, and backs off.
        """
        keeper, node, me = self._keeper, self._node, self._node.roster.me
        if (record := await keeper.load(conversation)) is None:
            return True
        plan, former = node.around().copies, list(record.keepers)
        fingerprint = int.from_bytes(conversation, "big") % (1 << FINGERPRINT_BITS)
        ranked = list(node.copy_takers(plan, fingerprint))
        files = {boot: plan.members[boot].member.files_id for boot in ranked}
        places = {files_id: place for place, files_id in enumerate(former)}
        ranked.sort(key=lambda boot: places.get(files[boot], len(places)))
        record.sender, rivals = me.identity, list[ConversationRecord]()
        if is_commit and (newest := record.facts.versions[-1]).unacknowledged:
            newest.is_in_doubt = True  # for the copies, which do not learn the outcome
        if is_repair and not {*former}.issubset(record.former_keepers):
            # A keeper that lacks its copy may have taken over, and passed the conversation on.
            await keeper.run(self.note_former_keepers, conversation, former)

        def is_unreachable(boot: int) -> bool:
            return self._edge.is_unreachable(plan.members[boot].address)

        copying = Copying(plan, ranked, [{me.boot}], is_unreachable)

        async def offer(boot: int) -> None:
            has_former = is_commit and len(record.tips) > 1 and files[boot] in former
            answer = await self._offer(plan.members[boot], record, has_former)
            rivals.extend(answer.records)
            copying.note(boot, [0], [answer.has])
            if not (answer.has or is_unreachable(boot)):
                copying.allow_another()

        while offers := copying.offers():
            await asyncio.gather(*map(offer, offers))
            if is_commit and self.heads is None and any(outranks(each, record) for each in rivals):
                self.uncompared.update(node.roster.peers)
                raise ConversationUnavailableError(
                    "another node has a commit that this one lacks; read the conversation"
                )
        keepers = [files[boot] for boot in ranked if boot in copying.keepers[0]]
        if not (are_apart := copying.are_enough()[0]):
            if is_repair:
                return False
            node.repairs.ask(self._edge.now_ns())
            if not copying.have_count()[0]:
                return False
        if keepers != former:
            await keeper.run(self.note_keepers, conversation, keepers)
        if keepers != former and are_apart:  # or else the older copy in another place stays
            surplus = [plan.members[b] for b in ranked if files[b] in {*former} - {*keepers}]
            # A surplus copy may have the last sound block of a held conversation.
            if surplus and not await self._is_whole_everywhere(conversation, surplus):
                if is_repair:
                    return False
                node.repairs.ask(self._edge.now_ns())
                return True
            call = ConversationCall(discard=b"", originals=[record])
            await ask_each(self._edge, surplus, call, self._edge.call_timeout_s)
        return True

    async def take_holds(self, copy: ConversationRecord) -> None:
        """Give a conversation the holds that only a copy has."""
        keeper = self._keeper
        async with keeper.members.turn(copy.copy_of):
            if (record := await keeper.load(copy.copy_of)) is None:
                return
            keys = await keeper.run(self._ledger.take_holds, record, copy)
            await keeper.secure(key_rows(keys), record.facts.namespace, is_held=True)
            await keeper.members.copy(record)
        self._node.repairs.ask(self._edge.now_ns())  # that copy may be surplus now

    def note_use(self, conversation: bytes) -> None:
        """Queue a conversation for ``keep_copying_uses``. Any thread may call."""
        if len(self._used) < _COMPARED_AT_ONCE:  # or else its next read does
            self._used[conversation] = None

    async def keep_copying_uses(self) -> None:
        """Send the conversations that are only read to their copies."""
        while True:
            await asyncio.sleep(_USES_EVERY_S)
            for conversation in list(self._used):
                del self._used[conversation]
                with contextlib.suppress(KvlaneError):  # the conditions tell of the disk
                    await self._copy_use(conversation)

    async def _copy_use(self, conversation: bytes) -> None:
        keeper = self._keeper
        async with keeper.members.turn(conversation):
            record = await keeper.load(conversation)
            if record is not None and self._ledger.has_uncopied_use(record):
                await keeper.run(self._ledger.stamp_use, record)
                await keeper.members.copy(record)

    def note_keepers(self, conversation: bytes, keepers: Sequence[int]) -> None:
        """Save which files have a conversation's copies. It runs in the ledger's thread."""
        if (record := self._ledger.catalogue.load(conversation)) is not None:
            parcels.note_former_keepers(record, added={*record.keepers} - {*keepers})
            record.keepers[:] = keepers
            self._ledger.save(record, durable=False)

    def note_former_keepers(
        self, conversation: bytes, added: Collection[int], cleared: Collection[int] = ()
    ) -> None:
        """Save at which members another side may begin. It runs in the ledger's thread."""
        if (record := self._ledger.catalogue.load(conversation)) is not None:
            parcels.note_former_keepers(record, added=added, cleared=cleared)
            self._ledger.save(record, durable=bool(added))

    async def _offer(
        self, taker: Rumor, record: ConversationRecord, has_former: bool
    ) -> ConversationAnswer:
        answer = ConversationAnswer()
        try:
            for pack in (parcels.pack_newest, parcels.pack)[not has_former :]:
                call = ConversationCall(copy=await self.pack(pack, record))
                if (answer := await ask(self._edge, taker, call, LONG_CALL_S)).has:
                    break
        except KvlaneError as error:
            self._edge.warn("%s keeps no copy of a conversation: %s", taker.address, error)
        return answer

    async def pack(
        self,
        pack: Callable[[Ledger, ConversationRecord], ConversationParcel],
        record: ConversationRecord,
    ) -> ConversationParcel:
        """Return a record's parcel, with the versions of its blocks."""

        def packed() -> ConversationParcel:
            self._ledger.require_admitted(record)  # a deletion does not wait for its lock
            return pack(self._ledger, record)

        parcel = await self._keeper.run(packed)
        parcel.versions = self._keeper.blocks.versions(keys_of(parcels.blocks_in(parcel))).tobytes()
        if self._ledger.order is not None:
            parcel.record.born = self._ledger.order.born(record)
        return parcel

    # A member that keeps a copy

    async def keep(self, parcel: ConversationParcel, sender: Rumor) -> bool:
        """Sync a copy with its blocks; return False if that is refused."""
        keeper, me = self._keeper, self._node.roster.me.member
        if me.draining or await keeper.run(keeper.collection.would_displace, parcel.record):
            return False
        if not await keeper.run(parcels.takes_copy, self._ledger, parcel):
            if not parcel.HasField("shared_blocks"):  # the copy here has commits of its own
                self._node.repairs.ask(self._edge.now_ns())
            return False
        keeper.note_use()
        async with self.blocks_of(parcel, sender, is_copy=True):
            copy = await keeper.run(parcels.keep_copy, self._ledger, parcel)
        if copy is not None and unseen_leases(parcel.record, copy):
            self._node.repairs.ask(self._edge.now_ns())
        return copy is not None

    def has_original(self, copy: ConversationRecord) -> bool:
        """Return whether the member that has sent a copy serves. Any thread may call."""
        present = list(self._node.roster.by_boot.values())
        return copy.sender in {0, *(each.identity for each in present if not each.member.withholds)}

    @contextlib.asynccontextmanager
    async def blocks_of(
        self, parcel: ConversationParcel, holder: Rumor, *, is_copy: bool = False
    ) -> AsyncIterator[None]:
        """Fetch and keep a parcel's blocks, which nothing collects until the end.

        Those of a mere list stay cache: a copy needs none, and a move brings them into memory.
        """
        keeper, facts, blocks = self._keeper, parcel.record.facts, parcels.blocks_in(parcel)
        names = parcels.copy_id(facts.id), facts.namespace
        draft = Draft(
            NO_SESSION,
            self._edge.random.getrandbits(63),
            *names,
            bool(facts.leases),
            is_cold(facts),
        )
        try:
            await keeper.run(self._ledger.drafts.write, draft, 0, blocks)
            if await self._intake.data_keys.secure(token_key_ids(blocks), holder):
                raise self._lack_of_key()
            keys = keys_of(blocks)
            is_cache = is_mere_list(facts.row_bytes, blocks, is_held=draft.is_held)
            if not (is_cache and is_copy):
                offered = versions_in(parcel.versions, len(keys))
                await self._fetch(keys, offered, holder, draft, is_cache)
            yield
        finally:
            await keeper.run(self._ledger.drafts.end, draft)

    async def _fetch(
        self, keys: KeyArray, offered: Versions, holder: Rumor, draft: Draft, is_cache: bool
    ) -> None:
        """The blocks that are here already come first, so that one call stamps them all."""
        blocks, owner = self._keeper.blocks, self._sources.owner_of_name(draft.namespace)
        is_here = blocks.is_in_files(keys)
        is_here &= blocks.versions(keys)["checksum"] == offered["checksum"]
        rest, size = np.flatnonzero(~is_here), blocks.piece_blocks
        pieces = [rest[first : first + size] for first in range(0, len(rest), size)]
        for piece in filter(len, [np.flatnonzero(is_here), *pieces]):
            left, patience = piece, WriterPatience(blocks.store)
            for pause_s in FETCH_PAUSES_S:
                await asyncio.sleep(pause_s)
                with contextlib.suppress(*PEER_ERRORS):
                    statuses = await self._intake.take(
                        holder, owner, keys[left], offered[left], patience=patience
                    )
                    if not len(left := left[np.isin(statuses, _NOT_COME)]):
                        break
            if len(left):
                raise ConversationUnavailableError(
                    f"the conversation's blocks do not come from {holder.address}, where it stays; "
                    f"see the conditions of both nodes, and call again"
                )
            if not await self._has_data_keys(keys[piece], holder, were_here=is_here[piece[0]]):
                raise self._lack_of_key()
            if draft.is_held or (blocks.has_files and not is_cache):
                async with self.key_turns.on(keys[piece]):
                    await blocks.keep(keys[piece])

    def _lack_of_key(self) -> ConversationUnavailableError:
        return ConversationUnavailableError(
            f"{self._node.mail.address} lacks the data key of the conversation's blocks; "
            f"give all nodes the same master key"
        )

    async def _has_data_keys(self, keys: KeyArray, holder: Rumor, *, were_here: bool) -> bool:
        """The blocks that a conversation here lists were checked before, unlike mere cache."""
        if were_here:
            unlisted = filterfalse(self._ledger.tree.has, key_names(keys))
            keys = key_rows(await self._keeper.run(lambda: list(unlisted)))
        return not len(keys) or bool((await self._intake.are_usable(keys, holder)).all())

    async def discard_superseded(self, originals: Sequence[ConversationRecord]) -> None:
        """Remove the copies of these records. A repair decides on those that have more."""

        def remove() -> bool:
            load = self._ledger.catalogue.load
            pairs = [(each, load(parcels.copy_id(each.facts.id))) for each in originals]
            present = [(original, copy) for original, copy in pairs if copy is not None]
            old = [copy for original, copy in present if parcels.replaces(original, copy)]
            self._remove_records(old)
            return len(old) == len(present)

        if not await self._keeper.run(remove):
            self._node.repairs.ask(self._edge.now_ns())

    async def remove_ended(self, deletions: Sequence[Deletion]) -> None:
        """Remove the conversations and copies that these deletions name, unless they are newer."""
        ledger, drops = self._ledger, dict[bytes, int]()
        for deletion in deletions:
            for conversation in _ids_in(deletion.conversations):
                drops[conversation] = max(drops.get(conversation, 0), deletion.stamp)
            drops |= {each.id: drops.get(each.id, 0) for each in deletion.expiries}

        def remove() -> list[ConversationRecord]:
            assert ledger.order is not None
            ended = []
            for conversation, stamp in drops.items():
                ids = conversation, parcels.copy_id(conversation)
                for record in filter(None, map(ledger.catalogue.load, ids)):
                    if ledger.order.born(record) < stamp or not ledger.admits(record):
                        ended.append(record)
            self._remove_records(ended)
            return ended

        if drops:
            ended = await self._keeper.run(remove)
            for watcher in self._watchers:
                watcher(ended)

    async def remove_all_ended(self) -> None:
        """Remove all that the journal's deletions have ended, since the catalogue may be older."""
        async for records in self.records("1"):
            await self._remove([each.facts.id for each in records if not self._ledger.admits(each)])

    async def remove_all(self) -> None:
        """Remove all conversations and copies from here, and tell no other member."""
        async for records in self.records("1"):
            await self._remove([each.facts.id for each in records])
        while (await self._keeper.run(self._keeper.collection.take_garbage)).has_more:
            pass

    async def _remove(self, ids: Sequence[bytes]) -> None:
        def remove() -> None:
            self._remove_records(list(filter(None, map(self._ledger.catalogue.load, ids))))

        await self._keeper.run(remove)

    def _remove_records(self, records: Sequence[ConversationRecord]) -> None:
        if records:
            self._ledger.remove(records)
            self._ledger.catalogue.wipe_journal()

    # After a loss

    async def take_over(self, conversation: bytes, copies: Found, *, is_final: bool) -> bool:
        """Promote the best copy of a conversation that no present member has; False for none.

        With etcd it must have the head, unless the loss ``is_final`` because no member is away.
        """
        me = self._node.roster.me
        head = await self.head_of(conversation)

        def rank(copy: tuple[Rumor, ConversationRecord]) -> tuple[bool, int, int, bool]:
            member, record = copy
            has_head = not head or has_seen(record, head)
            return has_head, record.moves, number_of(record), member.boot == me.boot

        alive = [each for each in copies if not any(has_ended(c, each[1]) for _, c in copies)]
        member, _ = best = max(alive, key=rank)
        if not ((has_head := rank(best)[0]) or is_final):
            return False
        if member.boot == me.boot:
            await self.promote(conversation, is_restored=not has_head)
        else:
            await ask(self._edge, member, ConversationCall(id=conversation, promote=not has_head))
        return True

    async def head_of(self, conversation: bytes) -> bytes:
        """Return the version that etcd names; empty for none."""
        head = await self.heads.get(conversation) if self.heads else Head()
        return b"" if head.dropped_at else head.stamp

    async def has_newer_copy(self, record: ConversationRecord) -> bool:
        """Return whether another member's conversation is an old side of the copy here."""
        copy = await self._keeper.load(parcels.copy_id(record.facts.id))
        if copy is None or not self._ledger.admits(copy) or has_commits_of(record, copy):
            return False
        head = await self.head_of(record.facts.id)
        has_head = has_seen(copy, head) and not has_seen(record, head)
        return has_head or supersedes(copy, record)

    async def promote(self, conversation: bytes, *, is_restored: bool) -> None:
        """Make the copy here the conversation."""
        await self._keeper.run(
            parcels.promote, self._ledger, conversation, is_restored, self._keeper.now_ms()
        )
        self._node.repairs.ask(self._edge.now_ns())

    async def _is_whole_everywhere(self, conversation: bytes, discarding: Sequence[Rumor]) -> bool:
        """Return whether this member and the keepers have a locked conversation's held blocks."""
        if (record := await self._keeper.load(conversation)) is None or not record.facts.leases:
            return True
        if await self.lacks_held(record, [each.boot for each in discarding]):
            return False
        if not self.are_wanted:
            return True
        keepers = [each for each in others(self._edge) if each.member.files_id in record.keepers]
        call = ConversationCall(compare=parcels.copy_id(conversation), needs_blocks=True)
        answers, _ = await ask_each(self._edge, keepers, call, TCP_TIMEOUT_S)
        whole = {each.member.files_id for each, answer in answers if answer.records}
        return whole.issuperset(record.keepers)

    async def lacks_held(
        self, record: ConversationRecord, discarding: Collection[int] = ()
    ) -> bool:
        """Fetch the lost blocks of a held record; return whether some may be only with others."""
        if not record.facts.leases:
            return False
        keys = await self._keeper.run(self._ledger.tree.keys, record.tips)
        held = [(key, record.facts.namespace) for key in keys]
        return await self.rescue(held, discarding) > 0

    async def rescue(
        self, held: Sequence[tuple[bytes, str]], discarding: Collection[int] = ()
    ) -> int:
        """Fetch the blocks, each with its namespace, that the files lack; count those that fail."""
        blocks = self._keeper.blocks
        if not (held and blocks.has_files):
            return 0
        keys = key_rows([key for key, _ in held])
        lost = np.flatnonzero(~blocks.is_in_files(keys))
        names = [held[row][1] for row in lost.tolist()]
        owners = np.array([*map(self._sources.owner_of_name, names)], np.int64)
        are_persistent = np.zeros(len(lost), np.bool_)
        return await self._replicas.rescue(keys[lost], owners, are_persistent, discarding)

    async def settle(
        self, ours: ConversationRecord, theirs: ConversationRecord, *, is_first: bool
    ) -> bool:
        """Apply ``parcels.settle`` to a locked conversation; return whether it keeps its name."""
        head = await self.head_of(ours.facts.id)
        is_head = [has_seen(each, head) for each in (ours, theirs)]
        has_own_commits = not (continues(theirs, ours) or continues(theirs, without_failed(ours)))
        discard = ConversationCall(discard=b"", originals=[ours])
        # The winner may lack copies or held blocks, and its member removes ours once it has them.
        stays = self.are_wanted and self._keeper.blocks.has_files and not theirs.copy_of
        stays &= not has_ended(theirs, ours)
        sides, (fork, _) = (ours, theirs, is_head, is_first, stays), parcels.fork_of(ours)
        wins = await self._keeper.run(parcels.settle, self._ledger, *sides)
        if has_own_commits and not wins:
            members = others(self._edge)
            # The former copies are all that the fork has, until it gets some under its new name.
            async with self._keeper.members.turn(fork):
                has_copies = not self.are_wanted or await self.spread(fork)
                has_copies = has_copies and await self._is_whole_everywhere(fork, members)
            if has_copies:
                await ask_each(self._edge, members, discard, self._edge.call_timeout_s)
            self.uncompared.update(member.address for member in members)
        self._node.repairs.ask(self._edge.now_ns())
        return wins


def _ids_in(joined: bytes) -> list[bytes]:
    return list(map(bytes, rows_of(joined, ID_BYTES)))
