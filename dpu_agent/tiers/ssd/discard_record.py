"""The durable count of the persistent and held blocks that starts with less room have discarded."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterable
from typing import Any

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from kvlane.errors import StorageError, StorageFormatError

_FORMAT = FileFormat("discarded-blocks.json", version=1, first_with_checksum=1)
_UNKNOWN_BITS = 48

_log = logging.getLogger(__name__)


class DiscardRecord:
    """A change of ``count`` tells the backups of a loss. The file exists from the first one on."""

    def __init__(self, folders: Iterable[str]) -> None:
        self.file = MirroredFile(_FORMAT, folders, _parse)
        try:
            self.count = max(self.file.read(), default=0)
        except StorageFormatError as error:
            _log.warning("%s, so this start counts as a loss, and a backup is spared", error)
            self.count = 1 + secrets.randbits(_UNKNOWN_BITS)  # differs from the count that was lost
        if self.count:
            self.file.write({"blocks": self.count})

    def add(self, blocks: int) -> None:
        """Count blocks durably before they are discarded, or raise ``StorageError``."""
        if not self.file.write({"blocks": self.count + blocks}):
            raise StorageError(
                "persistent or held blocks do not fit or are lost, and no directory takes the "
                "record of that; make room on the disks, or start with the former capacity"
            )
        self.count += blocks


def _parse(saved: dict[str, Any]) -> int:
    return int(saved["blocks"])
