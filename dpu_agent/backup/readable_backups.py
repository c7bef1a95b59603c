"""Finds the backups from which a tenant's data can be read, although its keys are destroyed."""

from __future__ import annotations

from functools import partial

import numpy as np

from dpu_agent.backup.packs import by_pack, decoded_blocks, read_pack
from dpu_agent.backup.parts import BackupParts
from dpu_agent.backup.repository import Repository
from dpu_agent.backup.restored_conversations import RestoredConversations
from dpu_agent.backup.restored_keys import owner_names
from dpu_agent.backup.upkeep import has_unlisted_bytes, remove_unlisted_bytes
from dpu_agent.backup.warden import Warden
from dpu_agent.core.block_entries import Bytes, Entries
from dpu_agent.core.long_tasks import LongTask
from dpu_agent.offload.frames import data_key_id
from dpu_agent.segments.direct_file import aligned_buffer
from dpu_agent.segments.requests import Advance
from dpu_agent.tenants.owner_names import OwnerName
from dpu_agent.tiers.lower_tier import key_rows
from dpu_agent.upkeep.clearing.finding import blocks_in
from dpu_agent.upkeep.clearing.scope import Scope
from dpu_agent.upkeep.clearing.tenant_blocks import TenantBlocks
from kvlane.control.conversations import require_name
from kvlane.control.v1.backups_pb2 import BackupContents
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.customers import customers_of, labelled_customer
from kvlane.errors import StorageError, StorageFormatError
from kvlane.keys import key_names

TASK = "find backups"


def start_search(warden: Warden, tenant: str) -> LongTask:
    """Begin the task. It excludes a backup and a restore, which could copy the tenant's data."""
    require_name(tenant, "the tenant")
    return warden.tasks.start("backup", TASK, partial(_search_targets, warden, tenant), 0)


def _search_targets(warden: Warden, tenant: str, advance: Advance) -> TaskOutcome:
    """Check the backups of both targets in the settings. The outcome is flawed for any finding.

    A target without one then loses the bytes of removed backups.
    """
    parts = warden.parts
    config, outcome = parts.config().backup, TaskOutcome()
    for url in sorted({config.target, config.restore_from} - {""}):
        repository = warden.repository(url)
        search = _Search(parts, repository, tenant, advance)
        if found := [name for name in repository.ids() if search.may_be_readable(name)]:
            outcome.is_flawed = True
            outcome.notes.append(
                f"These backups in {repository.target.url} may have readable data of {tenant!r}: "
                f"{', '.join(found)}. Make a new backup for the other tenants, and remove each "
                f"with `kvlane backup prune --remove ID`."
            )
        elif left := _wipe(repository, advance, may_change=url == config.target):
            outcome.is_flawed = True
            outcome.notes.append(
                f"Packs in {repository.target.url} may have plain bytes of {tenant!r} from removed "
                f"backups: {left}."
            )
    return outcome


def _wipe(repository: Repository, advance: Advance, *, may_change: bool) -> str:
    """Remove the bytes that no backup lists, whose tenant is unknown; return why any are left."""
    if not has_unlisted_bytes(repository, advance):
        return ""
    if not may_change:
        return "the agent only reads backup.restore_from; make it backup.target, or remove it"
    try:
        remove_unlisted_bytes(repository, advance)
    except StorageError as error:
        return str(error)
    is_left = has_unlisted_bytes(repository, advance)
    return "some cannot be written again; see `kvlane backup verify`" * is_left


class _Search:
    """Only a block's first bytes say whether it is encrypted, so this reads the tenant's packs."""

    def __init__(
        self, parts: BackupParts, repository: Repository, tenant: str, advance: Advance
    ) -> None:
        self._parts, self._repository = parts, repository
        self._tenant, self._advance = tenant, advance
        directory = parts.offload.key_directory
        self._destroyed_ids = directory.destroyed_ids() if directory else frozenset()
        self._verdicts: dict[tuple[str, int], bool] = {}
        """By a pack and the hash of its listed blocks, since backups share most packs."""

    def may_be_readable(self, name: str) -> bool:
        """Return False if a backup surely has nothing readable of the tenant."""
        repository = self._repository
        try:
            backup = repository.read(name)
            if any(map(self._has_tokens, repository.conversations_of(name, backup))):
                return True
            names = owner_names(backup.contents, repository.blocks_of(name, backup))
            names += map(OwnerName.of_namespace, backup.contents.key_ids)
            whose = blocks_in(self._parts, Scope(self._tenant), names)
            return any(self._has_blocks(each, whose) for each in repository.blocks_of(name, backup))
        except StorageFormatError:
            return True

    def _has_tokens(self, part: BackupContents) -> bool:
        self._advance(0, 0)
        chats = RestoredConversations(part, self._tenant, self._parts.keeper, ())
        listed = set(key_names(chats.blocks(only_held=False)[0]))
        if customer := labelled_customer(self._tenant):
            keys = key_rows([node.stored_key for node in part.nodes if node.tokens])
            listed.update(key_names(keys[customers_of(keys) == customer]))
        return not all(
            data_key_id(node.key or node.stored_key, np.frombuffer(node.tokens, np.uint8))
            in self._destroyed_ids
            for node in part.nodes
            if node.tokens and node.stored_key in listed
        )

    def _has_blocks(self, entries: Entries, whose: TenantBlocks) -> bool:
        self._advance(0, 0)
        for pack, nbytes, some in by_pack(entries[whose.may_have(entries)]):
            if (listed := (pack, hash(some["offset"].tobytes()))) not in self._verdicts:
                self._advance(0, 0)
                memory = np.frombuffer(aligned_buffer(nbytes + 1), np.uint8)
                read_pack(self._repository, pack, nbytes, memory)
                self._verdicts[listed] = self._is_any_readable(some, memory, whose)
            if self._verdicts[listed]:
                return True
        return False

    def _is_any_readable(self, entries: Entries, pack: Bytes, whose: TenantBlocks) -> bool:
        """A block that may be another tenant's counts only if it is plain."""
        are_own = whose.surely_has(entries)
        blocks = zip(entries["key"].tolist(), decoded_blocks(entries, pack), are_own, strict=True)
        for key, block, is_own in blocks:
            key_id = b"" if block is None else data_key_id(key, block)
            if not key_id or (is_own and key_id not in self._destroyed_ids):
                return True
        return False
