"""A restore adds a backup's blocks and conversations to a running agent, and removes nothing.

Blocks pass the top tier as stored ones do, so the agent's sizes and layout do not matter.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.tenant_names import names_of
from dpu_agent.core.block_entries import (
    Bytes,
    Entries,
    are_persistent,
    are_right,
    key_array,
    keys_in,
)
from dpu_agent.core.local_blocks import LocalBlocks, NewBlocks
from dpu_agent.features.backup.checkpoint import split_key_ids, tenant_settings
from dpu_agent.features.backup.kept_tables import restore_tables
from dpu_agent.features.backup.manifests import Backup
from dpu_agent.features.backup.packs import PackWorkers, by_pack, read_pack
from dpu_agent.features.backup.parts import BackupParts
from dpu_agent.features.backup.repository import SPARED, Repository
from dpu_agent.features.backup.restored_conversations import RestoredConversations
from dpu_agent.features.backup.restored_room import fitting
from dpu_agent.features.nvmeof.keys import KeyMap
from dpu_agent.offload.frames import data_key_id
from dpu_agent.segments.requests import Advance
from dpu_agent.tenants.sources import tenant_id
from dpu_agent.tiers.access import Positions
from dpu_agent.tiers.block_codec import BlockCodec
from dpu_agent.tiers.lower_tier import Mask, key_rows
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.stamps import OLDEST
from kvlane.control.v1.backups_pb2 import BackupContents
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import CapacityError, ConfigError, StorageError, StorageFormatError

_KEPT_AT_ONCE, _MOST_TOLD = 1024, 8
_NO_ACCOUNT = -1
_UNDOES = "Blocks and conversations that were deleted after this backup are back."
Sized = dict[str, list[tuple[bytes, int]]]


class NewerValues:
    """Finds the NVMe values of a backup that would hide present ones. Any thread may call."""

    def __init__(self, parts: BackupParts, entries: Entries) -> None:
        self._parts, self._tiers = parts, parts.blocks
        self._maps = [KeyMap(each) for each in parts.config().nvmeof.served()]
        saved = keys_in(entries)
        is_twin = self._in_other_place(
            entries, lambda keys: np.isin(keys.view(saved.dtype).ravel(), saved)
        )
        self._twins = saved[is_twin]
        """A backup from the middle of an overwrite has two values of one key."""

    def supersede(self, entries: Entries) -> Mask:
        """Return which values have another in the agent, even one whose last read has failed."""
        return self._in_other_place(entries, lambda keys: self._tiers.exist(keys) == KeyStatus.OK)

    def are_elsewhere(self, entries: Entries) -> Mask:
        """Return which values are of keys that have a value on other members, or may have one."""
        found, parts = np.zeros(len(entries), np.bool_), self._parts
        for each in self._maps:
            rows, places = each.places_among(key_array(entries))
            found[rows] = ~parts.on_loop(parts.agent.replicas.are_absent(places))
        return found

    def have_overtaken(self, entries: Entries) -> Mask:
        """Return which values a host has superseded, while the restore itself adds others."""
        return self.supersede(entries) & ~np.isin(keys_in(entries), self._twins)

    def _in_other_place(self, entries: Entries, are_present: Callable[[KeyArray], Mask]) -> Mask:
        found = np.zeros(len(entries), np.bool_)
        for each in self._maps:
            found |= each.are_superseded(key_array(entries), are_present)
        return found


def _stamped(parts: BackupParts, entries: Entries) -> Entries:
    """Give entries the stamps with which they come back.

    A member that restores before it joins keeps the backup's, and so undoes nothing.
    """
    if parts.config().cluster.listen:
        stamps = np.maximum(entries["stamp"], OLDEST)
        entries["stamp"] = parts.agent.replicas.restored_stamps(key_array(entries), stamps)
    return entries


def _are_wanted(parts: BackupParts, entries: Entries, newer: NewerValues) -> Mask:
    """Return which blocks no host has deleted or overwritten since the restore began."""
    is_admitted = parts.agent.replicas.admit(key_array(entries), entries["stamp"])
    return is_admitted & ~newer.have_overtaken(entries)


async def _put(
    parts: BackupParts, entries: Entries, contents: Sequence[Bytes], newer: NewerValues
) -> None:
    """Store blocks, move them to the lowest tier, and leave the upper ones as they were."""
    blocks, keys = parts.blocks, key_array(entries)

    def are_wanted(rows: Positions) -> Mask:
        return _are_wanted(parts, entries[rows], newer)

    async def move_on(rows: Positions) -> None:
        blocks.stamp(keys[rows], entries["stamp"][rows])
        await _secure(blocks, entries[rows])
        if blocks.has_files:
            # A block without room goes too, because its demotion could evict a persistent one.
            blocks.evict_from_upper_tiers(keys[rows])
        else:
            blocks.demote(keys[rows])

    owners = np.array([*map(parts.sources.owner_of_id, entries["tenant"].tolist())], np.int64)
    await blocks.put(NewBlocks(keys, contents, entries["checksum"], owners, are_wanted, move_on))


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
    parts: BackupParts, repository: Repository, asked: str, tenant: str, advance: Advance
) -> TaskOutcome:
    """Restore a backup, or one tenant of it. Before the first change, all that can is checked."""
    backup = repository.read(name := repository.chosen(asked))
    directory = parts.offload.key_directory
    destroyed_ids = directory.destroyed_ids() if directory else frozenset()
    chats = RestoredConversations(backup.contents, tenant, parts.keeper, destroyed_ids)
    chats.keeps_copies = bool(parts.config().cluster.listen) and not parts.keeper.members.address
    held, entries = chats.blocks(only_held=True), backup.entries
    newer = NewerValues(parts, entries)
    blocks = parts.blocks
    entries = _stamped(parts, entries[~(newer.supersede(entries) | newer.are_elsewhere(entries))])
    is_listed = _are_among(entries, chats.blocks(only_held=False))
    if tenant:
        is_own = is_listed | np.isin(entries["tenant"], _ids_of(tenant, backup.contents))
        entries, is_listed = entries[is_own], is_listed[is_own]
        if not len(entries) and not chats.records:
            raise ConfigError(f"backup {name} has nothing of tenant {tenant!r}; check the name")
    is_needed = are_persistent(entries) | _are_among(entries, held)
    chosen = entries[fitting(parts, entries, is_needed, is_listed)]
    lacking_ids = _adopt_key_ids(parts, backup.contents, tenant)
    lost_tables = restore_tables(repository, backup.contents.tables, parts.offload.tables)
    policies = 0 if tenant else parts.learnt.adopt(backup.contents.learnt)
    is_present = blocks.is_readable(key_array(chosen))
    with _protected(parts, held), parts.files.sparing() if parts.files else nullcontext():
        parts.on_loop(_secure(blocks, chosen[is_present]))
        copier = _Copier(parts, repository, newer, lacking_ids)
        copier.copy(backup, chosen[~is_present], advance)
        if parts.files is None:
            parts.once_persistent.update(keys_in(chosen[are_persistent(chosen)]).tolist())
        locked_chats = chats.leave_out(copier.locked, lacking_ids)
        for record in chats.records:
            parts.on_loop(chats.add(record))
            advance(0, 0)
    parts.in_ledger(parts.keeper.ledger.catalogue.wipe_journal)  # this syncs them all
    parts.loop.call_soon_threadsafe(parts.agent.replicas.ask_for_repair)
    if lost_tables:
        raise StorageFormatError(lost_tables[0].replace(";", ", and all else is restored;", 1))
    _require_whole(name, copier, locked_chats)
    is_wanted = _are_wanted(parts, entries, newer)
    entries, is_needed = entries[is_wanted], is_needed[is_wanted]
    _require_kept(blocks, entries[is_needed])
    if not tenant and not chats.hidden:
        with suppress(StorageError):  # the target may be read-only
            repository.target.delete(SPARED, name)
    there = int(np.count_nonzero(blocks.is_readable(key_array(entries))))
    figures = {"present_blocks": int(is_present.sum()), "skipped_blocks": len(entries) - there}
    figures |= {"blocks": max(there - figures["present_blocks"], 0), **chats.counts}
    figures["policies"] = policies
    notes = [_UNDOES, *_notes(parts, backup.contents, tenant, figures)]
    if chats.hidden:
        figures["outdated_conversations"] = chats.hidden
        notes.append(
            f"{chats.hidden} of the existing conversations are older than the backup's, or were "
            f"begun anew; a spared backup stays spared for them."
        )
    return TaskOutcome(backup=name, figures=figures, notes=notes)


def _require_kept(blocks: LocalBlocks, needed: Entries) -> None:
    is_kept = blocks.is_in_files if blocks.has_files else blocks.is_readable
    if lost := int(np.count_nonzero(~is_kept(key_array(needed)))):
        raise CapacityError(
            f"{lost} persistent or held blocks have found no room, and all else is restored; see "
            f"`kvlane status`, raise the capacity or the tenant's share, and restore again"
        )


def _require_whole(name: str, copier: _Copier, locked_chats: int) -> None:
    if copier.locked or locked_chats:
        raise StorageFormatError(
            f"{len(copier.locked)} blocks and {locked_chats} conversations of backup {name} need "
            f"data keys that this agent lacks, and all else is restored; run `kvlane keys merge "
            f"COPY` with a later copy of the key directory, and `kvlane backup restore {name}`. "
            f"Do not copy its files over the present ones, which may have new keys"
        )
    if damaged := sum(copier.damaged.values()):
        raise StorageFormatError(
            f"{damaged} blocks of backup {name} are missing or damaged, and all else is restored; "
            f"restore an older backup too, which may have them"
        )


def _are_among(entries: Entries, blocks: Sized) -> Mask:
    keys = keys_in(entries)
    return np.isin(keys, np.array([key for own in blocks.values() for key, _ in own], keys.dtype))


def _ids_of(tenant: str, contents: BackupContents) -> NDArray[np.uint64]:
    """Blocks name the longest tenant with a share that covers them, or else the shortest name."""
    names = [tenant, *(name for name in contents.tenants if tenant in names_of(name))]
    if "/" in tenant and '"share"' not in contents.tenants.get(tenant, ""):
        raise ConfigError(
            f"the blocks of {tenant!r} are not told apart; restore {names_of(tenant)[-1]!r}"
        )
    return np.array([*map(tenant_id, names)], np.uint64)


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
def _protected(parts: BackupParts, held: Sized) -> Iterator[None]:
    """Hold blocks until their conversations do, without counting against a tenant's limit."""
    lowest, sized = parts.blocks.stores[-1], [block for own in held.values() for block in own]
    keys = key_rows([key for key, _ in sized])
    rooms = lowest.shape.rooms_of([length for _, length in sized])

    def change(sign: int) -> None:
        assert lowest.held is not None
        lowest.held.change(keys, rooms, _NO_ACCOUNT, sign)

    parts.in_ledger(change, 1)
    try:
        yield
    finally:
        parts.in_ledger(change, -1)


class _Copier:
    """Stores the sound blocks of a backup that the agent's keys open."""

    def __init__(
        self,
        parts: BackupParts,
        repository: Repository,
        newer: NewerValues,
        lacking_ids: Container[bytes],
    ) -> None:
        self._parts, self._repository, self._newer = parts, repository, newer
        self._lacking_ids = lacking_ids
        self.damaged: dict[str, int] = {}
        """The number of damaged blocks in each pack."""
        self.locked: set[bytes] = set()
        """The keys of the blocks whose data key is lacking."""

    def copy(self, backup: Backup, entries: Entries, advance: Advance) -> None:
        """Store the blocks of these entries, and mark the damaged packs."""
        packs = list(backup.packs.items())
        done, total = 0, int(entries["stored_length"].sum(dtype=np.uint64))
        with closing(PackWorkers(self._parts.environment)) as workers:
            for number, some in by_pack(entries):
                memory = workers.memory(packs[number][1])
                workers.start(partial(self._copy_pack, *packs[number], some, memory), memory)
                done += int(some["stored_length"].sum(dtype=np.uint64))
                advance(done, total)
            workers.wait()
        if self.damaged:
            self._repository.distrust(self.damaged)

    def _copy_pack(self, name: str, nbytes: int, entries: Entries, memory: Bytes) -> None:
        pack = read_pack(self._repository, name, nbytes, memory)
        sound = entries[are_right(entries, pack)]
        damaged, rows, blocks = len(entries) - len(sound), [], []
        for row, block in enumerate(_decoded(sound, pack)):
            key = sound["key"][row].tobytes()
            if block is None:
                damaged += 1
            elif self._lacking_ids and data_key_id(key, block) in self._lacking_ids:
                self.locked.add(key)
            else:
                rows.append(row)
                blocks.append(block)
        if damaged:
            self.damaged[name] = damaged
        self._parts.on_loop(_put(self._parts, sound[rows], blocks, self._newer))


def _decoded(entries: Entries, pack: Bytes) -> Iterator[Bytes | None]:
    codec = None
    for offset, stored, length in entries[["offset", "stored_length", "length"]].tolist():
        if stored == length:
            yield pack[offset : offset + length]
            continue
        codec = codec or BlockCodec(1, 1, int(entries["length"].max()))
        (block := np.empty(length, np.uint8))[:stored] = pack[offset : offset + stored]
        yield block if codec.decode(block.ctypes.data, stored, length) else None


def _notes(
    parts: BackupParts, contents: BackupContents, tenant: str, figures: dict[str, int]
) -> Iterator[str]:
    if count := figures["present_conversations"]:
        yield f"{count} conversations exist and stay as they are; drop one to restore it."
    if count := figures["ended_holds"]:
        yield f"{count} conversations are not held any more, because of their tenants' limits."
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
