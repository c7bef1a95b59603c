"""A restore adds a backup's blocks and conversations to a running agent, and removes nothing.

Blocks pass the top tier as stored ones do, so the agent's sizes and layout do not matter.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Collection, Container, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.backup.checkpoint import split_key_ids, tenant_settings
from dpu_agent.backup.exposed_blocks import ExposedBlocks, count_evicted, find_exposed
from dpu_agent.backup.kept_tables import restore_tables
from dpu_agent.backup.packs import PackWorkers, by_pack, decoded_blocks, read_pack
from dpu_agent.backup.parts import BackupParts
from dpu_agent.backup.repository import SPARED, Repository
from dpu_agent.backup.restored_conversations import RestoredConversations
from dpu_agent.backup.restored_keys import adopt_keys, ids_of_tenant
from dpu_agent.backup.restored_room import RoomPlan, Wanted
from dpu_agent.base.key_set import KeySet
from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.stamps import Stamps
from dpu_agent.cluster.protocol.stamps import OLDEST
from dpu_agent.core.block_ages import AgeLimits
from dpu_agent.core.block_entries import (
    Bytes,
    Entries,
    are_persistent,
    are_right,
    key_array,
)
from dpu_agent.core.local_blocks import LocalBlocks, NewBlocks, Positions
from dpu_agent.core.value_rules import HaveOvertaken
from dpu_agent.offload.frames import data_key_id
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask, key_rows
from kvlane.capsule import KeyArray
from kvlane.control.v1.backups_pb2 import BackupContents
from kvlane.control.v1.durability_pb2 import RunTaskRequest, TaskOutcome
from kvlane.errors import CapacityError, ConfigError, StorageError, StorageFormatError

_KEPT_AT_ONCE, _MOST_TOLD = 1024, 8
_NO_ACCOUNT = -1
_LACKS_OF_ROOM = {
    "skipped_conversations": "conversations are not restored, because the catalogue would "
    "displace others for them; raise conversations.catalogue_bytes, and restore again.",
    "evicted_conversation_blocks": "blocks of present conversations were evicted for persistent "
    "or held ones; raise the capacity, and hold the conversations that must stay.",
}
_FIGURES = "blocks", "present_blocks", "skipped_blocks"


class _Holds(NamedTuple):
    keys: KeyArray
    rooms: NDArray[np.int64]


def _are_wanted(parts: BackupParts, entries: Entries, overtaken: HaveOvertaken) -> Mask:
    """Return which blocks are not expired, nor deleted or overwritten since the restore began."""
    is_admitted = parts.agent.replicas.admit(key_array(entries), entries["stamp"])
    if entries["stored_s"].any():
        limits = AgeLimits(parts.sources, parts.config().max_ages_s())
        owners = parts.sources.owners_of_saved(key_array(entries), entries["tenant"])
        is_admitted &= ~parts.blocks.ages.are_expired(entries["stored_s"], limits.of_owners(owners))
    return is_admitted & ~overtaken(entries)


async def _put(
    parts: BackupParts, entries: Entries, contents: Sequence[Bytes], overtaken: HaveOvertaken
) -> None:
    """Store blocks, move them to the lowest tier, and leave the upper ones as they were."""
    blocks, keys = parts.blocks, key_array(entries)

    def are_wanted(rows: Positions) -> Mask:
        return _are_wanted(parts, entries[rows], overtaken)

    async def move_on(rows: Positions) -> None:
        blocks.stamp(keys[rows], entries["stamp"][rows])
        await _secure(blocks, entries[rows])
        if blocks.has_files:
            # A block without room goes too, because its demotion could evict a persistent one.
            blocks.evict_from_upper_tiers(keys[rows])
        else:
            blocks.demote(keys[rows])

    owners = parts.sources.owners_of_saved(keys, entries["tenant"])
    rooms = blocks.stores[-1].shape.rooms_of(np.array([*map(len, contents)], np.int64))
    owners = parts.sources.customers.with_shares(keys, owners, rooms)
    with blocks.sparing(keys):
        new = NewBlocks(keys, contents, entries["checksum"], owners, are_wanted, move_on)
        await blocks.put(new._replace(stored_s=entries["stored_s"]))


async def _secure(blocks: LocalBlocks, entries: Entries) -> None:
    """Copy present blocks to the lowest tier, as persistent ones if they were that."""
    for first in range(0, len(entries) if len(blocks.stores) > 1 else 0, _KEPT_AT_ONCE):
        some = entries[first : first + _KEPT_AT_ONCE]
        is_persistent = are_persistent(some) & blocks.has_files
        if is_persistent.any():
            await blocks.persist(key_array(some[is_persistent]))
        if not is_persistent.all():
            await blocks.try_to_keep(key_array(some[~is_persistent]))


def restore(
    parts: BackupParts, repository: Repository, request: RunTaskRequest, advance: Advance
) -> TaskOutcome:
    """Restore a backup, or one tenant of it. Before the first change, all that can is checked."""
    return _Restore(parts, repository, request, advance).run()


class _Restore:
    """Walks a backup twice, part by part: to check it and plan its room, and to copy it."""

    def __init__(
        self, parts: BackupParts, repository: Repository, request: RunTaskRequest, advance: Advance
    ) -> None:
        self._parts, self._repository, self._advance = parts, repository, advance
        self._name = repository.chosen(request.backup)
        self._tenant, self._backup = request.tenant, repository.read(self._name)
        saved, contents = repository.blocks_of(self._name, self._backup), self._backup.contents
        self._ids = ids_of_tenant(self._tenant, contents, saved) if self._tenant else None
        self._began = parts.agent.replicas.latest_stamp()
        self._values = parts.values.begin_restore(
            self._backup.contents.value_marks,
            map(key_array, repository.blocks_of(self._name, self._backup)),
            advance,
            undoes_stores=request.overwritten_values,
        )
        directory = parts.offload.key_directory
        self._destroyed_ids = directory.destroyed_ids() if directory else frozenset()
        self._listed, self._held = KeySet(), KeySet()
        self._holds: list[_Holds] = []
        self._counts = Counter(dict.fromkeys(_FIGURES, 0))
        self._lost = self._hidden = self._locked_chats = 0
        """The needed blocks without room, and the conversations that stay out."""
        self._lacks = Counter[str]()
        """The figures of ``_LACKS_OF_ROOM``."""

    def run(self) -> TaskOutcome:
        parts, contents, tenant = self._parts, self._backup.contents, self._tenant
        plan, total_bytes = self._plan()
        exposed = self._spare_conversations(plan)
        lacking_ids = _adopt_key_ids(parts, contents, tenant)
        adopt_keys(parts, contents, self._wanted)
        self._values.adopt_namespaces()
        lost_tables = restore_tables(self._repository, contents.tables, parts.offload.tables)
        self._counts["policies"] = 0 if tenant else parts.learnt.adopt(contents.learnt)
        copier = _Copier(parts, self._repository, lacking_ids, total_bytes, self._advance)
        sparing = parts.files.sparing() if parts.files else nullcontext()
        with parts.without_collection(self._listed), _protected(parts, self._holds), sparing:
            with closing(copier):
                for number, wanted in enumerate(self._wanted(persists=parts.blocks.has_files)):
                    self._copy(wanted, plan.choose(number, wanted), copier)
            self._add_conversations(copier.locked, lacking_ids)
        self._lacks["evicted_conversation_blocks"] = count_evicted(parts, exposed)
        parts.in_ledger(parts.keeper.ledger.catalogue.wipe_journal)  # this syncs them all
        parts.loop.call_soon_threadsafe(parts.agent.replicas.ask_for_repair)
        if lost_tables:
            raise StorageFormatError.because(
                f"{lost_tables[0].cause}, and all else is restored", remedy=lost_tables[0].remedy
            )
        self._require_whole(copier)
        self._counts["present_blocks"] += self._values.present
        if not (tenant or self._hidden or self._values.outdated or self._lacks.total()):
            with suppress(StorageError):  # the target may be read-only
                self._repository.target.delete(SPARED, self._name)
        figures = dict(self._counts)
        notes = [*_notes(parts, contents, tenant, figures)]
        if self._hidden:
            figures["outdated_conversations"] = self._hidden
            notes.append(
                f"{self._hidden} of the existing conversations are older than the backup's, or "
                f"were begun anew; a spared backup stays spared for them."
            )
        if outdated := self._values.outdated:
            figures["outdated_values"] = outdated
            notes.append(
                f"However, {outdated} NVMe values are not restored, because their keys have "
                f"changed since this backup. {self._values.remedy}"
            )
        for name, text in _LACKS_OF_ROOM.items():
            if count := self._lacks[name]:
                figures[name] = count
                notes.append(f"However, {count} {text}")
        is_flawed = bool(outdated or self._lacks.total())
        return TaskOutcome(backup=self._name, figures=figures, notes=notes, is_flawed=is_flawed)

    def _spare_conversations(self, plan: RoomPlan) -> list[ExposedBlocks]:
        """Return the blocks that present conversations could lose, and protect them if all fit."""
        if not plan.may_evict():
            return []
        exposed = list(find_exposed(self._parts, self._advance))
        if plan.can_spare(page.lengths for page in exposed):
            shape = self._parts.blocks.stores[-1].shape
            self._holds += [_Holds(keys, shape.rooms_of(lengths)) for keys, lengths in exposed]
        elif len(self._held) and any(len(page.keys) for page in exposed):
            self._require_catalogue_room()
        return exposed

    def _require_catalogue_room(self) -> None:
        if self._parts.in_ledger(self._parts.keeper.collection.is_full_for_restores):
            raise CapacityError(
                "the backup's held conversations do not fit the catalogue, and their blocks would "
                "evict those of present ones; raise conversations.catalogue_bytes and the capacity"
            )

    def _plan(self) -> tuple[RoomPlan, int]:
        """Return the plan, and the bytes of the blocks that the agent lacks."""
        found, lowest = 0, self._parts.blocks.stores[-1]
        for chats in self._conversations():
            self._listed.add(chats.blocks(only_held=False)[0])
            keys, lengths = chats.blocks(only_held=True)
            self._held.add(keys)
            self._holds.append(_Holds(keys, lowest.shape.rooms_of(lengths)))
            found += len(chats.records)
        plan, total_bytes = RoomPlan(self._parts), 0
        for wanted in self._wanted():
            plan.count(wanted)
            is_lacking = ~self._parts.blocks.is_readable(key_array(wanted.entries))
            total_bytes += int(wanted.entries["stored_length"][is_lacking].sum(dtype=np.uint64))
            found += len(wanted.entries)
        if self._tenant and not (found or self._values.present or self._values.outdated):
            raise ConfigError(
                f"backup {self._name} has nothing of tenant {self._tenant!r}; check the name"
            )
        plan.settle()
        return plan, total_bytes

    def _conversations(self) -> Iterator[RestoredConversations]:
        keeper = self._parts.keeper
        for part in self._repository.conversations_of(self._name, self._backup):
            will_join = bool(self._parts.config().cluster.listen and not keeper.members.address)
            yield RestoredConversations(
                part, self._tenant, keeper, self._destroyed_ids, keeps_copies=will_join
            )
            self._advance(0, 0)

    def _wanted(self, *, persists: bool = False) -> Iterator[Wanted]:
        """With ``persists``, the present values of persistent keys become persistent too."""
        self._values.begin_walk()
        for saved in self._repository.blocks_of(self._name, self._backup):
            entries = saved
            if self._ids is not None:
                entries = saved[
                    self._listed.has(key_array(saved)) | np.isin(saved["tenant"], self._ids)
                ]
            entries = self._values.choose(entries, self._stamps_of, persists=persists)
            keys = key_array(entries)
            yield Wanted(
                entries, are_persistent(entries) | self._held.has(keys), self._listed.has(keys)
            )
            self._advance(0, 0)

    def _stamps_of(self, entries: Entries) -> Stamps:
        """A member that restores before it joins keeps the backup's, and so undoes nothing."""
        stamps: Stamps = entries["stamp"]
        if not self._parts.config().cluster.listen:
            return stamps
        return self._parts.agent.replicas.restored_stamps(
            key_array(entries), np.maximum(stamps, OLDEST), self._began
        )

    def _copy(self, wanted: Wanted, is_chosen: Mask, copier: _Copier) -> None:
        parts, blocks, chosen = self._parts, self._parts.blocks, wanted.entries[is_chosen]
        overtaken = self._values.watch(wanted.entries)
        is_present = blocks.is_readable(key_array(chosen))
        parts.on_loop(_secure(blocks, chosen[is_present]))
        copier.copy(chosen[~is_present], overtaken)
        if parts.files is None:
            parts.once_persistent.add(key_array(chosen[are_persistent(chosen)]))
        is_wanted = _are_wanted(parts, wanted.entries, overtaken)
        keys = key_array(wanted.entries[is_wanted])
        is_kept = blocks.is_in_files if blocks.has_files else blocks.is_readable
        self._lost += int(np.count_nonzero(~is_kept(keys[wanted.is_needed[is_wanted]])))
        there, present = int(blocks.is_readable(keys).sum()), int(is_present.sum())
        self._counts.update(present_blocks=present, skipped_blocks=len(keys) - there)
        self._counts["blocks"] += max(there - present, 0)

    def _add_conversations(self, locked: KeySet, lacking_ids: Collection[bytes]) -> None:
        part = self._parts.in_ledger(self._parts.keeper.collection.restorable_part)
        for chats in self._held_conversations_first():
            self._locked_chats += chats.leave_out(locked, lacking_ids)
            for record in chats.records:
                self._parts.on_loop(chats.add(record, part))
                self._advance(0, 0)
            self._counts.update(chats.counts)
            self._hidden += chats.hidden
            self._lacks["skipped_conversations"] += chats.without_room

    def _held_conversations_first(self) -> Iterator[RestoredConversations]:
        if not len(self._held):
            yield from self._conversations()
            return
        now_ms = self._parts.keeper.now_ms()
        for wants_held in (True, False):
            for chats in self._conversations():
                chats.retain(held=wants_held, now_ms=now_ms)
                yield chats

    def _require_whole(self, copier: _Copier) -> None:
        name = self._name
        if len(copier.locked) or self._locked_chats:
            raise StorageFormatError(
                f"{len(copier.locked)} blocks and {self._locked_chats} conversations of backup "
                f"{name} need data keys that this agent lacks, and all else is restored; run "
                f"`kvlane keys merge COPY` with a later copy of the key directory, and `kvlane "
                f"backup restore {name}`. Do not copy its files over the present ones, which may "
                f"have new keys"
            )
        if copier.damaged_blocks:
            raise StorageFormatError(
                f"{copier.damaged_blocks} blocks of backup {name} are missing or damaged, and all "
                f"else is restored; restore an older backup too, which may have them"
            )
        if self._lost:
            raise CapacityError(
                f"{self._lost} persistent or held blocks have found no room, and all else is "
                f"restored; see `kvlane status`, raise the capacity or the tenant's share, and "
                f"restore again"
            )
        if cached := self._values.only_cached:
            raise CapacityError(
                f"{cached} persistent NVMe values exist only as cache, and all else is "
                f"restored; see `kvlane status` for full disks or silent nodes, and restore again"
            )


def _adopt_key_ids(parts: BackupParts, contents: BackupContents, tenant: str) -> set[bytes]:
    """Note the backup's data keys that are here or destroyed, and return the ids of the others.

    A backup lists every key that was ever used, so a lacking one may have no block. Raise
    ``ConfigError`` if all are lacking, because the key directory is then not restored yet.
    """
    directory = parts.offload.key_directory
    known: dict[str, set[bytes]] = {}
    lacking: set[bytes] = set()
    for namespace, raw in sorted(contents.key_ids.items()):
        if not tenant or tenant in names_of(namespace):
            ids = split_key_ids(raw)
            keys = directory.read(namespace) if directory else None
            known[namespace] = ids & {*keys.wrapped, *keys.destroyed} if keys else set()
            lacking |= ids - known[namespace]
    if lacking and not any(known.values()):
        raise ConfigError(
            f"the backup has encrypted blocks of {min(known)!r}, whose data keys this agent "
            f"lacks; add them with `kvlane keys merge COPY` from a copy of its key directory, or "
            f"restore other tenants only"
        )
    parts.offload.needed_keys.add(known)
    return lacking


@contextmanager
def _protected(parts: BackupParts, holds: Sequence[_Holds]) -> Iterator[None]:
    """Hold blocks until their conversations do, without counting against a tenant's limit."""
    held = parts.blocks.stores[-1].held
    assert held is not None
    with ExitStack() as undo:
        for keys, rooms in holds:
            parts.in_ledger(held.change, keys, rooms, _NO_ACCOUNT, 1)
            undo.callback(parts.in_ledger, held.change, keys, rooms, _NO_ACCOUNT, -1)
        yield


class _Copier:
    """Stores the sound blocks of a backup that the agent's keys open."""

    def __init__(
        self,
        parts: BackupParts,
        repository: Repository,
        lacking_ids: Container[bytes],
        total_bytes: int,
        advance: Advance,
    ) -> None:
        self._parts, self._repository, self._lacking_ids = parts, repository, lacking_ids
        self._done_bytes, self._total_bytes, self._advance = 0, total_bytes, advance
        self._workers, self._counting = PackWorkers(parts.environment), threading.Lock()
        self._damaged_packs: set[str] = set()
        self.damaged_blocks = 0
        self.locked = KeySet()
        """The blocks whose data key is lacking."""

    def copy(self, entries: Entries, overtaken: HaveOvertaken) -> None:
        """Store the blocks of these entries, and mark the damaged packs."""
        for name, nbytes, some in by_pack(entries):
            memory = self._workers.memory(nbytes)
            self._workers.start(partial(self._copy_pack, name, some, overtaken, memory), memory)
            self._done_bytes += int(some["stored_length"].sum(dtype=np.uint64))
            self._advance(self._done_bytes, max(self._total_bytes, self._done_bytes))
        self._workers.wait()
        if self._damaged_packs:
            self._repository.distrust(self._damaged_packs)
            self._damaged_packs.clear()

    def close(self) -> None:
        """Wait for the work that has begun."""
        self._workers.close()

    def _copy_pack(
        self, name: str, entries: Entries, overtaken: HaveOvertaken, memory: Bytes
    ) -> None:
        pack = read_pack(self._repository, name, int(entries["pack_bytes"][0]), memory)
        sound = entries[are_right(entries, pack)]
        damaged, rows, blocks, locked = len(entries) - len(sound), [], [], []
        for row, block in enumerate(decoded_blocks(sound, pack)):
            key = sound["key"][row].tobytes()
            if block is None:
                damaged += 1
            elif self._lacking_ids and data_key_id(key, block) in self._lacking_ids:
                locked.append(key)
            else:
                rows.append(row)
                blocks.append(block)
        with self._counting:
            self.locked.add(key_rows(locked))
            self.damaged_blocks += damaged
            self._damaged_packs.update([name] if damaged else ())
        self._parts.on_loop(_put(self._parts, sound[rows], blocks, overtaken))


def _notes(
    parts: BackupParts, contents: BackupContents, tenant: str, figures: dict[str, int]
) -> Iterator[str]:
    if count := figures["present_conversations"]:
        yield f"{count} conversations exist and stay as they are; drop one to restore it."
    if count := figures["skipped_blocks"]:
        yield f"{count} blocks that are neither persistent nor held have found no room."
    config = parts.config()
    if contents.has_policy != bool(config.security.policy_file):
        yield "Only one of both agents has security.policy_file, so hosts will miss the blocks."
    own = tenant_settings(config)
    names = [n for n in sorted({*contents.tenants, *own}) if not tenant or tenant in names_of(n)]
    former = {name: contents.tenants.get(name, "{}") for name in names}
    for name in [name for name in names if own.get(name, "{}") != former[name]][:_MOST_TOLD]:
        yield f"Tenant {name!r} had other settings: {former[name]}."
