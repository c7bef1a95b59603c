"""The place at which an interrupted scrub goes on. It outlasts a kill of the agent."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.upkeep.scrubbing import ScrubProgress
from kvlane.errors import StorageFormatError

_FORMAT = FileFormat("scrub.json", version=1, first_with_checksum=1)
_SAVE_EVERY_S = 30.0


class Bookmark:
    """The file exists while a scrub is unfinished. One scrub at a time may use it."""

    def __init__(self, log: SegmentLog, directories: list[str], now_s: Callable[[], float]) -> None:
        self._log, self._now_s = log, now_s
        self.file = MirroredFile(_FORMAT, directories, _parse)
        self._progress = ScrubProgress()
        self._losses = 0
        """The log's losses when the scrub stopped."""
        self._is_saved = any(os.path.exists(path) for path in self.file.paths)
        self._is_void = False
        with suppress(StorageFormatError):  # the next scrub begins anew
            for log_id, progress in self.file.read()[:1]:
                self._progress = progress if log_id == log.log_id.hex() else self._progress

    def forget(self) -> None:
        """Let the next scrub begin anew, whatever the present one has checked."""
        self._is_void = True
        if self._is_saved:
            self.file.remove()

    @contextmanager
    def resumed(self) -> Iterator[ScrubProgress]:
        """Give the progress for a scrub, and save it unless the scrub ends.

        Damage that was found meanwhile may lie in the part that is done, so it ends the progress.
        """
        if self._is_void or self._log.losses > self._losses:
            self._progress, self._is_void = ScrubProgress(), False
        saved_s = self._now_s()

        def save_when_due() -> None:
            nonlocal saved_s
            if self._now_s() >= saved_s + _SAVE_EVERY_S:
                saved_s = self._now_s()
                self._save()

        self._progress.on_segment = save_when_due
        try:
            yield self._progress
        except BaseException:
            self._losses = self._log.losses
            self._save()
            raise
        self.forget()

    def _save(self) -> None:
        if (progress := self._progress).after and not self._is_void:
            self._is_saved = True
            log_id = self._log.log_id.hex()
            self.file.write({"log_id": log_id, "after": progress.after, "counts": progress.counts})


def _parse(saved: dict[str, Any]) -> tuple[str, ScrubProgress]:
    counts = Counter({str(name): int(count) for name, count in saved["counts"].items()})
    return saved["log_id"], ScrubProgress(int(saved["after"]), counts)
