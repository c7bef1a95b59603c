"""Tells SSDs that are not mounted from new or emptied ones.

A bare mount point looks like a new directory. So the machine remembers where SSDs were mounted, in
an empty file for each mount point.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from dpu_agent.segments.start.revision_witness import CONSENT, has_consent
from dpu_agent.segments.volume import MANIFEST_FILE
from kvlane.errors import ConfigError

_log = logging.getLogger(__name__)


class KnownMounts:
    """The mount points above the nvme directories."""

    def __init__(self, directories: str, state_directory: str) -> None:
        """The arguments are the settings ``nvme.directories`` and ``state.directory``."""
        self._directories = [
            Path(os.path.realpath(each)) for each in directories.split(":") if each
        ]
        default = Path("/", os.path.expanduser("~"), ".local/state/kvlane")
        self._folder = Path(state_directory or default, "mounts")

    def require(self) -> None:
        """Raise ``ConfigError`` if no directory has a log, and a known mount is missing."""
        has_log = any(os.path.exists(each / MANIFEST_FILE) for each in self._directories)
        if has_log or has_consent(self._directories):
            return
        for point in self._points():
            if os.path.exists(self._mark_of(point)) and not os.path.ismount(point):
                raise ConfigError(
                    f"the nvme directories are empty, and {point} is not mounted as it was "
                    f"before; mount it, or run `touch {self._directories[0] / CONSENT}` to begin "
                    f"without its blocks"
                )

    def note(self) -> None:
        """Remember the present mounts, once the log is open."""
        for point in self._points():
            mark = self._mark_of(point)
            if not os.path.ismount(point):
                with suppress(OSError):
                    mark.unlink()
                continue
            try:
                self._folder.mkdir(0o700, parents=True, exist_ok=True)
                mark.touch()
            except OSError as error:
                _log.info("a missing mount at %s would go unnoticed (%s)", point, error)

    def _points(self) -> Iterator[Path]:
        """Yield each directory and those above it, except the root."""
        for directory in self._directories:
            yield from [directory, *directory.parents][:-1]

    def _mark_of(self, point: Path) -> Path:
        return self._folder / sha256(bytes(point)).hexdigest()
