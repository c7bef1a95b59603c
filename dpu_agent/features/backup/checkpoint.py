"""A checkpoint of a running agent, and its way into a target.

The blocks are sent twice over. The first pass takes long, and the agent changes meanwhile. The
second sends only those changes, while no block is collected or recoded, and makes the backup.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import asdict

import numpy as np

from dpu_agent.config import AgentConfig, TenantConfig
from dpu_agent.core.block_entries import Entries, TierReader, key_array, keys_in
from dpu_agent.features.backup.kept_tables import send_tables
from dpu_agent.features.backup.known_blocks import Origin
from dpu_agent.features.backup.manifests import Backup
from dpu_agent.features.backup.packs import Packer, PackWorkers
from dpu_agent.features.backup.parts import BackupParts
from dpu_agent.features.backup.repository import BACKUPS, Repository
from dpu_agent.features.backup.sparing_duty import SparingDuty
from dpu_agent.features.conversations.database import Database
from dpu_agent.offload.frames import KEY_ID_BYTES
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.requests import Advance
from kvlane.control.v1.backups_pb2 import BackupContents, BackupNode, BackupSummary
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import StorageFormatError

_NODE_FIELDS = [each.name for each in BackupNode.DESCRIPTOR.fields]
_HOST_CHARS = 128


def tenant_settings(config: AgentConfig) -> dict[str, str]:
    """Return each tenant's settings as one entry of ``tenants`` in JSON."""
    table, usual, found = config.tenant_table(), asdict(TenantConfig()), {}
    for name in {*config.tenants, *table.fairness.tenants, *table.offload.pipelines}:
        fields = asdict(config.tenants.get(name, TenantConfig()))
        fields |= asdict(table.fairness.tenants[name]) if name in table.fairness.tenants else {}
        fields["pipeline"] = table.offload.pipelines.get(name, "")
        found[name] = json.dumps({k: v for k, v in fields.items() if v != usual[k]})
    return found


def create(
    parts: BackupParts,
    origin: Origin,
    repository: Repository,
    duty: SparingDuty,
    spare: Callable[[], None],
    advance: Advance,
) -> TaskOutcome:
    """Send a checkpoint to the target. ``spare`` fulfils the duty, or raises."""
    former_key_ids: set[bytes] = set()
    with ExitStack() as stack:
        renew = stack.enter_context(repository.locked("shared"))
        workers = stack.enter_context(closing(PackWorkers(parts.environment)))

        def told(done: int, total: int) -> None:
            renew(False)
            advance(done, total)

        packer, reader = Packer(repository, workers, told), parts.blocks.reader()
        repository.next_id()
        for each in reversed(repository.ids()):
            with suppress(StorageFormatError):
                packer.learn(former := repository.read(each))
                former_key_ids |= _key_ids(former.contents)
            told(0, 0)
        packer.send(_wanted(parts, origin, reader, None), reader.fill)
        reader.unreadable.clear()
        spare()
        stack.enter_context(duty.checkpoint())
        with _spared(parts), closing(parts.in_ledger(parts.keeper.ledger.catalogue.snapshot)) as db:
            name, entries = repository.next_id(), _wanted(parts, origin, reader, db)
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
            "unreadable_blocks": len(reader.unreadable) + reader.unlisted,
        }
        summary = BackupSummary(host=parts.environment.host_name()[:_HOST_CHARS], **figures)
        summary.log_id = origin.log_id
        (backup := Backup(summary, contents, entries)).name_packs(packer.packs)
        spare()
        renew(True)
        repository.target.put(BACKUPS, name, manifest := backup.emit())
    outcome = TaskOutcome(backup=name, figures=figures | {"manifest_bytes": len(manifest)})
    unsent = {each.hex() for each in parts.offload.tables.ids(missed=True)} - {*contents.tables}
    if faults := [*(f"the tables {e} are missing" for e in unsent), *parts.offload.tables.faults()]:
        outcome.is_flawed = True
        outcome.notes.append(f"Blocks may be unreadable: {faults[0]}; see `kvlane status`.")
    if unreadable := summary.unreadable_blocks:
        outcome.is_flawed = True
        outcome.notes.append(
            f"{unreadable} blocks are unreadable and left out; check the agent's disks."
        )
    if new_keys := len(_key_ids(contents) - former_key_ids):
        outcome.notes.append(
            f"{new_keys} data keys are in use that no earlier backup needs; save the key directory."
        )
    return outcome


def _key_ids(contents: BackupContents) -> set[bytes]:
    return set().union(*map(split_key_ids, contents.key_ids.values()))


def split_key_ids(raw: bytes) -> set[bytes]:
    """Return the ids that a manifest has for one namespace."""
    return {raw[at : at + KEY_ID_BYTES] for at in range(0, len(raw), KEY_ID_BYTES)}


@contextmanager
def _spared(parts: BackupParts) -> Iterator[None]:
    collection = parts.keeper.collection
    with ExitStack() as undo:
        parts.on_loop(parts.blocks.replacing.acquire())
        undo.callback(parts.loop.call_soon_threadsafe, parts.blocks.replacing.release)
        parts.in_ledger(collection.spare)
        undo.callback(parts.in_ledger, collection.free_spared)
        yield


def _wanted(parts: BackupParts, origin: Origin, reader: TierReader, db: Database | None) -> Entries:
    entries, statement = reader.entries(), "SELECT stored_key FROM nodes"
    origin.stamp(entries)
    if parts.blocks.highest_stamp:
        versions = parts.blocks.versions(key_array(entries))
        is_same = (versions["checksum"] == entries["checksum"]) & (versions["stamp"] > 0)
        entries["stamp"] = versions["stamp"] * is_same
    restored = np.array([*parts.once_persistent], keys_in(entries).dtype)
    entries["flags"][np.isin(keys_in(entries), restored)] = EntryFlags.PERSISTENT
    if parts.config().backup.ordinary_blocks:
        return entries
    rows = (
        db.execute(statement)
        if db is not None
        else parts.in_ledger(parts.keeper.ledger.catalogue.run, statement)
    )
    listed = np.array([key for (key,) in rows], keys_in(entries).dtype)
    return entries[(entries["flags"] != 0) | np.isin(keys_in(entries), listed)]


def _contents(parts: BackupParts, db: Database) -> BackupContents:
    config, needed = parts.config(), parts.offload.needed_keys.ids
    contents = BackupContents(
        learnt=parts.learnt.states(),
        key_ids={namespace: b"".join(sorted(ids)) for namespace, ids in needed.items()},
        tenants=tenant_settings(config),
        has_policy=bool(config.security.policy_file),
    )
    for (record,) in db.execute("SELECT record FROM conversations"):
        contents.conversations.add().ParseFromString(record)
    for row in db.execute(f"SELECT {', '.join(_NODE_FIELDS)} FROM nodes"):
        contents.nodes.add(**dict(zip(_NODE_FIELDS, row, strict=True)))
    return contents
