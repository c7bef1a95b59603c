"""``isolation.json``: what a start must know to find the blocks in the files, and their tenants."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.data.fairness.key_rules import KeyRules
from kvlane.errors import StorageFormatError

_FORMAT = FileFormat("isolation.json", version=3, first_with_checksum=1)
_ENTRY, _LIMIT = "tenants.", ".stored_bytes"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class StoredKeys:
    """The content of the file."""

    has_policy: bool
    rules: KeyRules
    subtenants: tuple[str, ...] = ()
    """The tenants with a slash whose ids release 0.4.0 may have written."""
    serial: int = 0
    """Counts the writes, because a directory may have missed some. Version 1 has 0."""
    inherited_ids: tuple[int, ...] | None = None
    """The ids that releases before it wrote, which kept no names; None before version 3."""
    max_ages_s: Mapping[str, int] = field(default_factory=dict)
    """The ``max_age_s`` of each tenant that had one."""


class IsolationRecord:
    """Reads and writes the file in all directories."""

    def __init__(self, folders: Iterable[str]) -> None:
        """A damaged file costs only a warning, because the blocks' keys tell most of it."""
        self.file = MirroredFile(_FORMAT, folders, _parse)
        try:
            mirrors = self.file.read()
        except StorageFormatError as error:
            _log.warning("%s, so the keys of the stored blocks are examined", error)
            mirrors = []
        self.found = max(mirrors, key=lambda each: each.serial, default=None)
        """The content at the start; None if there was no sound file."""
        self._serial = self.found.serial if self.found else 0

    def write(
        self,
        rules: KeyRules,
        subtenants: Iterable[str],
        *,
        has_policy: bool,
        inherited_ids: Iterable[int] = (),
        max_ages_s: Mapping[str, int] | None = None,
    ) -> bool:
        """Return False if the agent has directories, and none has taken the content."""
        self._serial += 1
        content = {"has_policy": has_policy, "rules": rules.text, "subtenants": list(subtenants)}
        content |= {"inherited_ids": sorted(inherited_ids), "serial": self._serial}
        content |= {"max_ages_s": dict(max_ages_s or {})}
        return self.file.write(content) or not self.file.paths


def _parse(saved: dict[str, Any]) -> StoredKeys:
    if saved["format"] == 1:
        return _parse_settings(set(map(str, saved["settings"])))
    return StoredKeys(
        bool(saved["has_policy"]),
        KeyRules.parse(saved["rules"]),
        tuple(map(str, saved["subtenants"])),
        int(saved["serial"]),
        tuple(map(int, saved["inherited_ids"])) if saved["format"] > 2 else None,
        {str(name): int(age_s) for name, age_s in saved.get("max_ages_s", {}).items()},
    )


def _parse_settings(settings: set[str]) -> StoredKeys:
    """Version 1 names the settings that rewrote keys."""
    entries = [each.removeprefix(_ENTRY) for each in settings if each.startswith(_ENTRY)]
    limited = [each.removesuffix(_LIMIT) for each in entries if each.endswith(_LIMIT)]
    below = [each for each in entries if not each.endswith(_LIMIT)]
    return StoredKeys("security.policy_file" in settings, KeyRules.among(below, limited))
