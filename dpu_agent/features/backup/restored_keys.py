"""Makes sure that hosts will find the blocks of a backup, before the first one is restored."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator

import numpy as np

from dpu_agent.cluster.deletions.value_marks import ValueMarks
from dpu_agent.core.block_entries import Entries, key_array
from dpu_agent.data.fairness.key_rules import KeyRules
from dpu_agent.features.backup.parts import BackupParts
from dpu_agent.features.backup.restored_room import Wanted
from dpu_agent.features.isolation.feature import Isolation
from dpu_agent.features.isolation.hidden_blocks import hidden_by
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


def inherited_ids(contents: BackupContents, blocks: Iterable[Entries]) -> set[int]:
    """Return the tenants' ids of a manifest up to version 4, which names no former share."""
    if contents.key_rules:
        return set()
    return {each for entries in blocks for each in np.unique(entries["tenant"]).tolist()}


def adopt_keys(
    parts: BackupParts, contents: BackupContents, walk: Callable[[], Iterator[Wanted]]
) -> None:
    """Take the backup's keys for the tenants that it has blocks of, or raise ``ConfigError``."""
    names = [name for name in contents.tenants if "/" in name]
    ids = inherited_ids(contents, (each.entries for each in walk()))
    if names or ids:
        parts.on_loop(parts.feature(Isolation).remember(names, ids))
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
