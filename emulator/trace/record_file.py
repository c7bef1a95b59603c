"""An append-only file of records whose write errors never reach the caller."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

_log = logging.getLogger(__name__)

FileTarget = str | Path | BinaryIO
"""A path, which is overwritten, or an open binary file, which the caller closes."""


class RecordFile:
    """Appends whole records without buffering, so a killed process leaves a readable file.

    The first error, such as a full disk, stops the recording with one warning. A partly written
    record is cut off, and later records are dropped.
    """

    def __init__(self, target: FileTarget) -> None:
        self._owned = isinstance(target, str | Path)
        self._file: BinaryIO
        if isinstance(target, str | Path):
            self._file = open(target, "wb", buffering=0)  # noqa: SIM115 -- closed by close()
        else:
            self._file = target
        self._nbytes = 0
        self._recording = True

    def append(self, data: bytes) -> None:
        """Write ``data``, which holds whole records."""
        if not self._recording:
            return
        try:
            left = memoryview(data)
            while left:
                left = left[self._file.write(left) :]
            self._file.flush()
        except (OSError, ValueError) as error:  # ValueError: the owner has closed it
            self._recording = False
            if self._owned:
                with suppress(OSError):
                    self._file.truncate(self._nbytes)
            _log.warning("recording to %s stopped: %s", getattr(self._file, "name", "file"), error)
            return
        self._nbytes += len(data)

    def close(self) -> None:
        """Stop recording; later records are lost without a warning."""
        self._recording = False
        if self._owned:
            with suppress(OSError):
                self._file.close()
