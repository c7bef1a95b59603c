"""The NVMe namespaces that an agent's files have served, whose values outlast the settings."""

from __future__ import annotations

import logging
from typing import Any

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.config.nvmeof import MAX_NAMESPACES
from dpu_agent.core.feature import AgentParts
from dpu_agent.tiers.nvme import readable_directories
from kvlane.errors import StorageFormatError

_FORMAT = FileFormat("nvme-namespaces.json", version=1, first_with_checksum=1)
_KEPT_NAMES = 2 * MAX_NAMESPACES
_log = logging.getLogger(__name__)


def record_namespaces(parts: AgentParts) -> list[str]:
    """Add the served namespaces to the file, and return its names, the most recent first."""
    config = parts.config()
    file = MirroredFile(_FORMAT, readable_directories(config.nvme).split(":"), _parse)
    try:
        former = [name for mirror in file.read() for name in mirror]
    except StorageFormatError as error:
        _log.warning("%s; list the former NVMe namespaces again before a restore", error)
        former = []
    if names := list(dict.fromkeys([*config.nvmeof.served(), *former]))[:_KEPT_NAMES]:
        file.write({"namespaces": names})
        parts.agent.mirrored.each.append(file)
    return names


def _parse(saved: dict[str, Any]) -> list[str]:
    return list(map(str, saved["namespaces"]))
