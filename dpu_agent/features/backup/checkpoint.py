"""A checkpoint of a running agent, and its way into a target.

The blocks are sent twice over. The first pass takes long, and the agent changes meanwhile. The
second sends only those changes, while no block is collected or recoded, and makes the backup.
"""

from __future__ import annotations

import asyncio
import json
import socket
import sqlite3
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from typing import Any, TypeVar

import numpy as np

from dpu_agent.base.mirrored_file import MirroredFiles
from dpu_agent.cache._demotion_kernels import hold
from dpu_agent.cache._slot_kernels import SlotState, states
from dpu_agent.cache.index import key_words
from dpu_agent.cache.store import BlockStore
from dpu_agent.config import AgentConfig, TenantConfig
from dpu_agent.core.open_tiers import OpenedTiers
from dpu_agent.features.backup.kept_tables import send_tables
from dpu_agent.features.backup.manifests import ENTRY, Backup, Entries, keys_in
from dpu_agent.features.backup.packs import Bytes, Packer, PackWorkers, are_right
from dpu_agent.features.backup.repository import BACKUPS, Repository
from dpu_agent.features.conversations.catalogue import OWN
from dpu_agent.features.conversations.keeper import Keeper
from dpu_agent.offload.opening import Offload
from dpu_agent.offload.slots import SlotBytes
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.requests import Advance, ItemStatus, Record
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.encoded_block import HEADER, RAW
from dpu_agent.tiers.lower_tier import Mask, present
from dpu_agent.tiers.nvme import NvmeTier
from dpu_agent.tiers.policy_memory import PolicyMemory
from kvlane.capsule import KeyArray
from kvlane.control.v1.backups_pb2 import BackupContents, BackupNode, BackupSummary
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import StorageFormatError
from kvlane.limits import KEY_BYTES

T = TypeVar("T")
_PINNED_AT_ONCE = 16
_NODE_FIELDS = [each.name for each in BackupNode.DESCRIPTOR.fields]
_HOST_CHARS = 128


@dataclass(frozen=True, slots=True)
class AgentParts:
    """The parts of an agent that a task's thread uses."""

    tiers: OpenedTiers
    keeper: Keeper
    learnt: PolicyMemory
    offload: Offload
    sources: Sources
    mirrored: MirroredFiles
    config: Callable[[], AgentConfig]
    loop: asyncio.AbstractEventLoop
    rewriting: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Is held while a block's bytes change, and by a checkpoint while none may."""
    once_persistent: set[bytes] = field(default_factory=set)
    """The persistent blocks that a restore has brought to an agent without files."""

    @property
    def files(self) -> NvmeTier | None:
        """The nvme tier."""
        return self.tiers.lower.nvme if self.tiers.lower else None

    def on_loop(self, work: Coroutine[Any, Any, T]) -> T:
        """Run work on the agent's loop, and wait for it."""
        return asyncio.run_coroutine_threadsafe(work, self.loop).result()

    def in_ledger(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in the ledger's thread, and wait for it."""
        return self.on_loop(self.keeper.run(function, *arguments))


def key_array(entries: Entries) -> KeyArray:
    """Return the entries' keys as the tiers take them."""
    return np.ascontiguousarray(entries["key"]).view(np.uint8).reshape(-1, KEY_BYTES)


def tenant_settings(config: AgentConfig) -> dict[str, str]:
    """Return each tenant's settings as one entry of ``tenants`` in JSON."""
    table, usual, found = config.tenant_table(), asdict(TenantConfig()), {}
    for name in {*config.tenants, *table.fairness.tenants, *table.offload.pipelines}:
        fields = asdict(config.tenants.get(name, TenantConfig()))
        fields |= asdict(table.fairness.tenants[name]) if name in table.fairness.tenants else {}
        fields["pipeline"] = table.offload.pipelines.get(name, "")
        found[name] = json.dumps({k: v for k, v in fields.items() if v != usual[k]})
    return found


class TierReader:
    """Lists and reads the blocks of all tiers, without counting a use or moving any."""

    def __init__(self, parts: AgentParts) -> None:
        self._files, self._sources, top = parts.files, parts.sources, parts.tiers.ports[0]
        self._memories = [(top.store, SlotBytes(top.store, top.pool.arena))]
        if parts.tiers.lower is not None and (below := parts.tiers.lower.memory) is not None:
            self._memories.append((below.store, SlotBytes(below.store, below.arena)))
        self.unreadable: set[bytes] = set()

    def entries(self) -> Entries:
        """Return one entry for each block. Memory is listed first, because blocks move down."""
        found = [self._in_memory(store) for store, _ in self._memories]
        both = np.concatenate([self.in_files(), *found])
        return both[np.sort(np.unique(keys_in(both), return_index=True)[1])]

    def in_files(self) -> Entries:
        """Return the entries of the files, in the order of the log."""
        if self._files is None:
            return np.zeros(0, ENTRY)
        rows = self._files.log.live_entries()
        entries, headers = np.zeros(len(rows), ENTRY), rows["tag"].copy().view(HEADER)
        for name in ("key", "tenant", "flags"):
            entries[name] = rows[name]
        for name in ("length", "checksum"):
            entries[name] = np.where(rows["encoding"] == RAW, rows[name], headers[name])
            entries[f"stored_{name}"] = rows[name]
        return entries

    def _in_memory(self, store: BlockStore) -> Entries:
        with store.quiet():
            slots = np.flatnonzero(states(store.used_table) == SlotState.PUBLISHED)
            rows, keys = store.arrays.table[slots], store.arrays.by_key.keys[slots]
            owners, places = np.unique(store.owners(slots), return_inverse=True)
        entries = np.zeros(len(slots), ENTRY)
        entries["key"] = keys.view(ENTRY["key"]).ravel()
        entries["tenant"] = np.array([*map(self._sources.id_of, owners.tolist())], np.uint64)[
            places
        ]
        for name in ("length", "checksum"):
            entries[name] = entries[f"stored_{name}"] = rows[name]
        return entries

    def fill(self, entries: Entries, pack: Bytes) -> Mask:
        """Copy blocks from memory, or else from the files. One that has gone is left out."""
        is_read = np.zeros(len(entries), np.bool_)
        for store, memory in self._memories:
            rows = np.flatnonzero(~is_read & (entries["stored_length"] == entries["length"]))
            rows = rows[present(store, key_array(entries[rows]))]
            for first in range(0, len(rows), _PINNED_AT_ONCE):
                some = entries[rows[first : first + _PINNED_AT_ONCE]]
                slots = hold(store.arrays, key_words(key_array(some)))
                try:
                    for entry, slot in zip(
                        some[slots >= 0], slots[slots >= 0].tolist(), strict=True
                    ):
                        block = memory.read(slot, int(entry["length"]))
                        pack[entry["offset"] :][: len(block)] = block
                finally:
                    store.unpin(pinned := slots[slots >= 0], store.generations(pinned))
            is_read[rows] = are_right(entries[rows], pack)
        if self._files is not None:
            rows, address = np.flatnonzero(~is_read), pack.ctypes.data
            places = entries[rows][["key", "offset", "stored_length", "stored_checksum"]].tolist()
            records = [Record(key, address + at, *described) for key, at, *described in places]
            for row, each, status in zip(
                rows, records, self._files.log.fetch(records), strict=True
            ):
                is_read[row] = status is ItemStatus.OK
                if status not in (ItemStatus.OK, ItemStatus.NOT_FOUND):
                    self.unreadable.add(each.key)
        return is_read


def create(
    parts: AgentParts, log_id: bytes, repository: Repository, advance: Advance
) -> TaskOutcome:
    """Send a checkpoint to the target."""
    with repository.locked("shared") as renew, closing(PackWorkers()) as workers:

        def told(done: int, total: int) -> None:
            renew(False)
            advance(done, total)

        packer, reader = Packer(repository, workers, told), TierReader(parts)
        repository.next_id()
        for each in reversed(repository.ids()):
            with suppress(StorageFormatError):
                packer.learn(repository.read(each))
            told(0, 0)
        packer.send(_wanted(parts, reader, None), reader.fill)
        reader.unreadable.clear()
        with _spared(parts), closing(parts.in_ledger(parts.keeper.ledger.catalogue.snapshot)) as db:
            name, entries = repository.next_id(), _wanted(parts, reader, db)
            packer.send(entries, reader.fill)
            contents = _contents(parts, db)
        contents.tables.update(send_tables(repository, parts.offload.tables))
        entries = packer.placed(entries)[0]
        figures = {
            "blocks": len(entries),
            "persistent_blocks": int(np.count_nonzero(entries["flags"] & EntryFlags.PERSISTENT)),
            "bytes": int(entries["stored_length"].sum(dtype=np.uint64)),
            "conversations": len(contents.conversations),
            "sent_bytes": sum(packer.sent),
            "unreadable_blocks": len(reader.unreadable),
        }
        summary = BackupSummary(host=socket.gethostname()[:_HOST_CHARS], **figures)
        summary.log_id = log_id
        (backup := Backup(summary, contents, entries)).name_packs(packer.packs)
        renew(True)
        repository.target.put(BACKUPS, name, manifest := backup.emit())
    outcome = TaskOutcome(backup=name, figures=figures | {"manifest_bytes": len(manifest)})
    unsent = {each.hex() for each in parts.offload.tables.ids(missed=True)} - {*contents.tables}
    if faults := [*(f"the tables {e} are missing" for e in unsent), *parts.offload.tables.faults()]:
        outcome.is_flawed = True
        outcome.notes.append(f"Blocks may be unreadable: {faults[0]}; see `kvlane status`.")
    if reader.unreadable:
        outcome.is_flawed = True
        outcome.notes.append(
            f"{len(reader.unreadable)} blocks are unreadable and left out; check the agent's disks."
        )
    return outcome


@contextmanager
def _spared(parts: AgentParts) -> Iterator[None]:
    collection = parts.keeper.collection
    with ExitStack() as undo:
        parts.on_loop(parts.rewriting.acquire())
        undo.callback(parts.loop.call_soon_threadsafe, parts.rewriting.release)
        parts.in_ledger(collection.spare)
        undo.callback(parts.in_ledger, collection.free_spared)
        yield


def _wanted(parts: AgentParts, reader: TierReader, db: sqlite3.Connection | None) -> Entries:
    entries, statement = reader.entries(), "SELECT stored_key FROM nodes"
    restored = np.array([*parts.once_persistent], keys_in(entries).dtype)
    entries["flags"][np.isin(keys_in(entries), restored)] = EntryFlags.PERSISTENT
    if parts.config().backup.ordinary_blocks:
        return entries
    rows = (
        db.execute(statement)
        if db
        else parts.in_ledger(parts.keeper.ledger.catalogue.run, statement)
    )
    listed = np.array([key for (key,) in rows], keys_in(entries).dtype)
    return entries[(entries["flags"] != 0) | np.isin(keys_in(entries), listed)]


def _contents(parts: AgentParts, db: sqlite3.Connection) -> BackupContents:
    config, needed = parts.config(), parts.offload.needed_keys.ids
    contents = BackupContents(
        learnt=parts.learnt.states(),
        key_ids={namespace: b"".join(sorted(ids)) for namespace, ids in needed.items()},
        tenants=tenant_settings(config),
        has_policy=bool(config.security.policy_file),
    )
    for (record,) in db.execute(f"SELECT record FROM conversations WHERE {OWN}"):
        contents.conversations.add().ParseFromString(record)
    for row in db.execute(f"SELECT {', '.join(_NODE_FIELDS)} FROM nodes"):
        contents.nodes.add(**dict(zip(_NODE_FIELDS, row, strict=True)))
    return contents
