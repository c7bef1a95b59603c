"""Makes sure that hosts will find the blocks of a backup, before the first one is restored."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator

import numpy as np
from numpy.typing import NDArray

from dpu_agent.backup.parts import BackupParts
from dpu_agent.backup.restored_room import Wanted
from dpu_agent.base.tenant_names import names_of
from dpu_agent.cluster.protocol.deletions.value_marks import ValueMarks
from dpu_agent.core.block_entries import Entries, key_array
from dpu_agent.data.fairness.key_rules import KeyRules
from dpu_agent.tenants.owner_names import OwnerName, tenant_id
from dpu_agent.upkeep.isolation.feature import Isolation
from dpu_agent.upkeep.isolation.hidden_blocks import hidden_by
from kvlane.control.v1.backups_pb2 import BackupContents
from kvlane.errors import ConfigError, StorageFormatError

_QUOTAS = {"weight", "stored_bytes", "gb_per_s", "in_flight", "offload_cores"}


def rules_of(contents: BackupContents) -> KeyRules:
    """Up to version 4 of the manifest, the rules follow from the tenants' settings."""
    try:
        if contents.key_rules:
            return KeyRules.parse(contents.key_rules)
        entries = {name: set(json.loads(text)) for name, text in contents.tenants.items()}
    except (ValueError, TypeError):
        raise StorageFormatError("the backup's tenants are malformed; restore another") from None
    # An empty entry is a quota that earlier releases had in ``fairness.tenants``.
    with_quota = [name for name, given in entries.items() if given & _QUOTAS or not given]
    return KeyRules.among(with_quota, [name for name in entries if "stored_bytes" in entries[name]])


def owner_names(contents: BackupContents, blocks: Iterable[Entries]) -> list[OwnerName]:
    """Return what a backup tells of its ids. Up to version 4, it names no former share."""
    names = [*map(OwnerName.parse, contents.owner_names)]
    names += map(OwnerName.of_tenant, contents.tenants)
    if not contents.key_rules:
        ids = {each for entries in blocks for each in np.unique(entries["tenant"]).tolist()}
        names += map(OwnerName, sorted(ids))
    return names


def ids_of_tenant(
    tenant: str, contents: BackupContents, blocks: Iterable[Entries]
) -> NDArray[np.uint64]:
    """Return the ids of a tenant's blocks; raise ``ConfigError`` if some lie among others'."""
    if "/" in tenant and '"share"' not in contents.tenants.get(tenant, ""):
        above = np.array([*map(tenant_id, names_of(tenant)[1:])], np.uint64)
        if any(np.isin(entries["tenant"], above).any() for entries in blocks):
            raise ConfigError(
                f"the blocks of {tenant!r} are not told apart; restore {names_of(tenant)[-1]!r}"
            )
    ids = [each.id for each in owner_names(contents, ()) if tenant in names_of(each.name)]
    return np.array([tenant_id(tenant), *ids], np.uint64)


def adopt_keys(
    parts: BackupParts, contents: BackupContents, walk: Callable[[], Iterator[Wanted]]
) -> None:
    """Take the backup's keys for the tenants that it has blocks of, or raise ``ConfigError``."""
    parts.sources.names.learn(owner_names(contents, (each.entries for each in walk())))
    values = ValueMarks(parts.values.known().raw + contents.value_marks)
    if contents.has_policy != bool(parts.config().security.policy_file):
        _require_only_cache(walk(), values, has_policy=contents.has_policy)
    ours, theirs = parts.fairness.key_rules, rules_of(contents)
    if not ours.differences(theirs):
        return
    if tenants := _tenants_hidden(parts, walk(), values, theirs):
        rules = ours.taking(theirs, tenants)
        if obstacle := parts.on_loop(parts.feature(Isolation).require(rules)):
            raise ConfigError(
                f"hosts would miss the backup's blocks of tenant {min(tenants)!r}, because an "
                f"older release rewrote keys under stored_bytes, and {obstacle}; restore into a "
                f"new agent, restore other tenants only, or delete that tenant's blocks first"
            )


def _require_only_cache(walk: Iterator[Wanted], values: ValueMarks, *, has_policy: bool) -> None:
    for wanted in walk:
        if (wanted.is_needed & ~values.are_places(key_array(wanted.entries))).any():
            stored, remedy = ("with", "set") if has_policy else ("without", "remove")
            raise ConfigError(
                f"hosts would miss the backup's persistent or held blocks, which were stored "
                f"{stored} security.policy_file; {remedy} that setting, and restore again"
            )


def _tenants_hidden(
    parts: BackupParts, walk: Iterator[Wanted], values: ValueMarks, theirs: KeyRules
) -> set[str]:
    """Return the tenants that have blocks in the backup which the agent's rules would hide."""
    ours, sources, found = parts.fairness.key_rules, parts.sources, set[str]()
    choices = {each: hidden_by(theirs, ours, [each], sources) for each in ours.differences(theirs)}
    for wanted in walk:
        entries = wanted.entries[~values.are_places(key_array(wanted.entries))]
        keys = key_array(entries)
        ids = sources.ids_of(sources.owners_of_saved(keys, entries["tenant"]))
        found |= {each for each in choices.keys() - found if np.any(choices[each](keys, ids))}
    return found
