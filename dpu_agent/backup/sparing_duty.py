"""The duty to spare a backup after a loss, which outlasts a kill and a target out of reach.

It is recorded before the evidence of the loss can go, and ends when the target has the mark.
No backup is listed while it is open, so the newest one is always the last from before the loss.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from kvlane.errors import StorageFormatError

_FORMAT = FileFormat("backup-duty.json", version=1, first_with_checksum=1)
_log = logging.getLogger(__name__)


class _SavedDuty(NamedTuple):
    is_open: bool
    discarded_ever: int
    """The nvme tier's count of discarded blocks, as far as the duty has covered them."""


class SparingDuty:
    """Any thread may call. The file exists from the first loss on."""

    def __init__(self, directories: Iterable[str], discarded_ever: int) -> None:
        self.file = MirroredFile(_FORMAT, directories, _parse)
        self._lock = threading.Lock()
        self._discarded_ever = discarded_ever
        self._noted = 0
        self._is_in_checkpoint = False
        try:
            mirrors = self.file.read()
        except StorageFormatError as error:
            _log.warning("%s, so the newest backup is spared; check the disk", error)
            mirrors = [_SavedDuty(True, discarded_ever)]
        settled = _SavedDuty(False, discarded_ever)
        self._is_open = any(each != settled for each in mirrors or [_SavedDuty(False, 0)])
        if mirrors or self._is_open:
            self._save()

    def note_loss(self) -> None:
        """Open the duty durably. This may block."""
        with self._lock:
            self._noted += 1
            if not self._is_open:
                self._is_open = True
                self._save()

    def fulfil(self, spare_newest: Callable[[], None]) -> None:
        """Spare the newest backup if the duty is open. An error leaves it open."""
        with self._lock:
            if not self._is_open:
                return
            noted, may_end = self._noted, not self._is_in_checkpoint
        spare_newest()
        with self._lock:
            if may_end and noted == self._noted:
                self._is_open = False
                self._save()

    @contextmanager
    def checkpoint(self) -> Iterator[None]:
        """Keep the duty open while a backup is between its list of blocks and its manifest.

        That backup may or may not have what is lost meanwhile, so it is spared too.
        """
        self._is_in_checkpoint = True
        try:
            yield
        finally:
            self._is_in_checkpoint = False

    def _save(self) -> None:
        self.file.write(_SavedDuty(self._is_open, self._discarded_ever)._asdict())


def _parse(saved: dict[str, Any]) -> _SavedDuty:
    return _SavedDuty(bool(saved["is_open"]), int(saved["discarded_ever"]))
