"""Records the settings that isolate hosts' keys, because a change of them hides stored blocks."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from typing import Any

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.base.tenant_names import names_of
from dpu_agent.data.fairness.config import TenantQuota
from kvlane.errors import StorageFormatError

_FORMAT = FileFormat("isolation.json", version=1, first_with_checksum=1)
_MOST_NAMED = 4

_log = logging.getLogger(__name__)


def isolating_settings(quotas: Mapping[str, TenantQuota], *, has_policy: bool) -> set[str]:
    """Name the settings by which the agent rewrites keys."""
    limited = {name for name, quota in quotas.items() if quota.stored_bytes}
    # Such an entry takes its namespaces out of the limit above it.
    below = {name for name in quotas.keys() - limited if limited.intersection(names_of(name)[1:])}
    return {
        *(f"tenants.{name}.stored_bytes" for name in limited),
        *(f"tenants.{name}" for name in below),
        *(["security.policy_file"] if has_policy else []),
    }


class IsolationRecord:
    """Compares these settings with those of the last start, and records them in the files."""

    def __init__(self, folders: Iterable[str], settings: set[str], *, has_blocks: bool) -> None:
        self.file = MirroredFile(_FORMAT, folders, _parse)
        try:
            former = self.file.read() if has_blocks else []
        except StorageFormatError as error:
            _log.warning("%s, so changed settings go unnoticed at this start", error)
            former = []
        self._changed = sorted({name for each in former for name in each ^ settings})
        self.file.write({"settings": sorted(settings)})
        for name, cause in self.causes().items():  # the conditions are first looked at later
            _log.warning("%s: %s", name, cause)

    def causes(self) -> dict[str, str]:
        """Return the condition, which lasts for this run."""
        if not self._changed:
            return {}
        named = ", ".join(map(repr, self._changed[:_MOST_NAMED]))
        more = " and others" if len(self._changed) > _MOST_NAMED else ""
        cause = f"hosts miss the blocks that were stored before {named}{more} came or went"
        return {"isolation_changed": cause}


def _parse(saved: dict[str, Any]) -> set[str]:
    return set(map(str, saved["settings"]))
