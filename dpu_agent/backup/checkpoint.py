"""A checkpoint of a running agent, and its way into a target.

The blocks are sent twice over. The first pass takes long, and the agent changes meanwhile. The
second sends only those changes, while no block is collected or recoded, and makes the backup.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict

import numpy as np

from dpu_agent.backup.changed_blocks import ChangedBlocks
from dpu_agent.backup.kept_tables import send_tables
from dpu_agent.backup.known_blocks import Origin
from dpu_agent.backup.manifests import Backup, listing
from dpu_agent.backup.packs import Packer, PackWorkers
from dpu_agent.backup.parts import BackupParts
from dpu_agent.backup.repository import BACKUPS, Repository
from dpu_agent.backup.restored_conversations import keys_of
from dpu_agent.backup.saved_conversations import conversation_parts
from dpu_agent.backup.sparing_duty import SparingDuty
from dpu_agent.base.key_set import KeySet
from dpu_agent.config import AgentConfig, TenantConfig
from dpu_agent.core.block_entries import ENTRY, Entries, TierReader, are_persistent, key_array
from dpu_agent.offload.frames import KEY_ID_BYTES
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.requests import Advance
from kvlane.control.v1.backups_pb2 import BackupContents, BackupSummary
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import StorageFormatError
from kvlane.limits import BACKUP_PART_BLOCKS

_LEARNT_FACTOR, _LEAST_LEARNT = 2, 1 << 18
"""A backup builds on the lists of earlier ones, up to so many times the agent's blocks."""
_HOST_CHARS = 128


def tenant_settings(config: AgentConfig) -> dict[str, str]:
    """Return each tenant's settings as one entry of ``tenants`` in JSON."""
    usual, found = asdict(TenantConfig()), {}
    for name, entry in config.tenants.items():
        found[name] = json.dumps({k: v for k, v in asdict(entry).items() if v != usual[k]})
    return found


def create(
    parts: BackupParts,
    origin: Origin,
    repository: Repository,
    bases: Sequence[str],
    duty: SparingDuty,
    prepare: Callable[[], None],
    advance: Advance,
) -> TaskOutcome:
    """Send a checkpoint to the target.

    ``prepare`` fulfils the duty and saves the record of clears, or raises.
    ``bases`` are the backups that most likely have the agent's blocks, the best first.
    """
    with ExitStack() as stack:
        renew = stack.enter_context(repository.locked("shared"))
        workers = stack.enter_context(closing(PackWorkers(parts.environment)))

        def told(done: int, total: int) -> None:
            renew(False)
            advance(done, total)

        packer, reader = Packer(repository, workers, told), parts.blocks.reader()
        changed = ChangedBlocks(parts, origin, reader, packer, told)
        repository.next_id()
        former_key_ids = _learn(parts, packer, repository, bases, told)
        listed = None if parts.config().backup.ordinary_blocks else KeySet()
        if listed is not None:
            for chats, _ in conversation_parts(parts):
                listed.add(keys_of(chats.nodes))
        packer.expect(parts.blocks.stores[-1].stats().bytes)
        for entries in _wanted(parts, origin, reader, listed):
            packer.expect(max(packer.coming_bytes - int(entries["length"].sum()), 0))
            packer.send(entries, reader.fill)
            told(0, 0)
        packer.expect(0)
        reader.unreadable.clear()
        prepare()
        stack.enter_context(duty.checkpoint())
        with _spared(parts):
            name, writer = repository.next_id(), _ManifestWriter(repository)
            for chats, is_last in conversation_parts(parts):
                if listed is not None:
                    listed.add(keys_of(chats.nodes))
                writer.add_conversations(chats, is_last=is_last)
                told(0, 0)
            for entries in _wanted(parts, origin, reader, listed):
                changed.mark_persistent(entries)
                is_sent = packer.send(entries, reader.fill)
                writer.add_blocks(entries[is_sent])
                for successors in changed.send(entries[~is_sent]):
                    writer.add_blocks(successors)
                told(0, 0)
            (contents := writer.contents).MergeFrom(_settings(parts))
        contents.owner_names.extend(e.message for e in parts.sources.names.among(writer.owner_ids))
        contents.tables.update(send_tables(repository, parts.offload.tables))
        figures = writer.figures | {
            "sent_bytes": packer.sent_bytes,
            "unreadable_blocks": len(reader.unreadable) + reader.unlisted,
        }
        summary = BackupSummary(host=parts.environment.host_name()[:_HOST_CHARS], **figures)
        summary.log_id = origin.log_id
        prepare()
        renew(True)
        repository.target.put(
            BACKUPS, name, manifest := Backup(summary, contents, writer.last).emit()
        )
        packer.remove_scratch()
    figures["manifest_bytes"] = len(manifest) + sum(
        part.size_bytes for part in (*contents.block_parts, *contents.conversation_parts)
    )
    outcome = TaskOutcome(backup=name, figures=figures)
    _add_notes(outcome, parts, contents, former_key_ids)
    return outcome


def _add_notes(
    outcome: TaskOutcome, parts: BackupParts, contents: BackupContents, former_key_ids: set[bytes]
) -> None:
    unsent = {each.hex() for each in parts.offload.tables.ids(missed=True)} - {*contents.tables}
    if faults := [*(f"the tables {e} are missing" for e in unsent), *parts.offload.tables.faults()]:
        outcome.is_flawed = True
        outcome.notes.append(f"Blocks may be unreadable: {faults[0]}; see `kvlane status`.")
    if unreadable := outcome.figures["unreadable_blocks"]:
        outcome.is_flawed = True
        outcome.notes.append(
            f"{unreadable} blocks are unreadable and left out; check the agent's disks."
        )
    if new_keys := len(_key_ids(contents) - former_key_ids):
        outcome.notes.append(
            f"{new_keys} data keys are in use that no earlier backup needs; save the key directory."
        )


class _ManifestWriter:
    """Writes the parts of a manifest. The last of each kind stays for the manifest itself."""

    def __init__(self, repository: Repository) -> None:
        self._repository, self.contents, self.last = (
            repository,
            BackupContents(),
            np.zeros(0, ENTRY),
        )
        self.figures = dict.fromkeys(("blocks", "persistent_blocks", "bytes", "conversations"), 0)
        self.owner_ids = set[int]()

    def add_conversations(self, chats: BackupContents, *, is_last: bool) -> None:
        self.figures["conversations"] += len(chats.conversations)
        if is_last:
            self.contents.MergeFrom(chats)
        else:
            self.contents.conversation_parts.append(self._repository.put_part(chats))

    def add_blocks(self, entries: Entries) -> None:
        self.owner_ids.update(np.unique(entries["tenant"]).tolist())
        self.figures["blocks"] += len(entries)
        self.figures["persistent_blocks"] += int(are_persistent(entries).sum())
        self.figures["bytes"] += int(entries["stored_length"].sum(dtype=np.uint64))
        if len(self.last) + len(entries) > BACKUP_PART_BLOCKS:
            self.contents.block_parts.append(self._repository.put_part(listing(self.last)))
            self.last = self.last[:0]
        self.last = np.concatenate([self.last, entries])


def _learn(
    parts: BackupParts, packer: Packer, repository: Repository, bases: Sequence[str], told: Advance
) -> set[bytes]:
    """Tell the packer of earlier backups' blocks, and return the ids of all backups' data keys."""
    blocks = sum(store.stats().blocks for store in parts.blocks.stores)
    left, key_ids = max(_LEARNT_FACTOR * blocks, _LEAST_LEARNT), set[bytes]()
    ids = repository.ids()
    for name in dict.fromkeys([*filter(set(ids).__contains__, bases), *reversed(ids)]):
        with suppress(StorageFormatError):
            key_ids |= _key_ids((former := repository.read(name)).contents)
            for load in repository.loaders(name, former):
                if left > 0:
                    left -= packer.learn(load)
                    told(0, 0)
        told(0, 0)
    return key_ids


def _key_ids(contents: BackupContents) -> set[bytes]:
    return set().union(*map(split_key_ids, contents.key_ids.values()))


def split_key_ids(raw: bytes) -> set[bytes]:
    """Return the ids that a manifest has for one namespace."""
    return {raw[at : at + KEY_ID_BYTES] for at in range(0, len(raw), KEY_ID_BYTES)}


@contextmanager
def _spared(parts: BackupParts) -> Iterator[None]:
    with ExitStack() as undo:
        parts.on_loop(parts.blocks.replacing.acquire())
        undo.callback(parts.loop.call_soon_threadsafe, parts.blocks.replacing.release)
        undo.enter_context(parts.without_collection())
        yield


def _wanted(
    parts: BackupParts, origin: Origin, reader: TierReader, listed: KeySet | None
) -> Iterator[Entries]:
    """Yield all blocks with their stamps, or only the persistent and the ``listed`` ones."""
    for entries in reader.walk():
        origin.stamp(entries)
        keys = key_array(entries)
        if parts.blocks.highest_stamp:
            _update_stamps(parts, entries)
        entries["flags"][parts.once_persistent.has(keys)] = EntryFlags.PERSISTENT
        yield entries if listed is None else entries[(entries["flags"] != 0) | listed.has(keys)]


def _update_stamps(parts: BackupParts, entries: Entries) -> None:
    """Give entries their blocks' present stamps.

    A block may have a successor with the same checksum. So a stamp that is not its record's
    counts as another write, whose bytes are read again.
    """
    versions = parts.blocks.versions(key_array(entries))
    is_same = versions["checksum"] == entries["checksum"]
    stamps = np.maximum(entries["stamp"], versions["stamp"] * is_same)
    entries["write"] ^= (stamps ^ entries["stamp"]).view(np.uint64)
    entries["stamp"] = stamps


def _settings(parts: BackupParts) -> BackupContents:
    config, needed = parts.config(), parts.offload.needed_keys.ids
    return BackupContents(
        learnt=parts.learnt.states(),
        key_ids={namespace: b"".join(sorted(ids)) for namespace, ids in needed.items()},
        tenants=tenant_settings(config),
        key_rules=parts.fairness.key_rules.text,
        value_marks=parts.values.known().raw,
        has_policy=bool(config.security.policy_file),
    )
