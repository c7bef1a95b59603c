"""Wiping removes the bytes of deleted records from the files.

Compaction frees the segments that have such records. Then zeros replace all bytes outside the
batches and summaries, because a file keeps the records of its earlier uses there. No needed byte is
overwritten, so a crash loses nothing, and the next run finds the remaining work in the files.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.direct_file import SegmentFile, aligned_pages, failure_of
from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, EntryKind, SegmentState
from dpu_agent.segments.parity.striped_file import StripedFile
from dpu_agent.segments.requests import Advance
from dpu_agent.segments.segment_table import Segment
from dpu_agent.segments.state import LogState
from dpu_agent.segments.summaries import stored_entries, used_bytes
from dpu_agent.segments.upkeep.compaction import Compactor
from dpu_agent.segments.volume import set_aside_files
from kvlane.errors import StorageError

Unwanted = Callable[[Any, Callable[[int], Any]], bool]
"""Says whether any of some deleted records must go, given their entries and a reader of pages."""
_STEP_BYTES = 1 << 20
"""The most that is written while appends wait."""
_LOOK_EVERY_S, _PATIENCE_S = 0.01, 30.0


class Wiper:
    """One run, which blocks its thread while others append and read."""

    def __init__(
        self, log: LogState, compactors: list[Compactor], advance: Advance, wake: Callable[[], None]
    ) -> None:
        """``wake()`` makes the log's user call ``moved``."""
        self._log, self._compactors, self._advance, self._wake = log, compactors, advance, wake
        self._step_bytes = _STEP_BYTES - _STEP_BYTES % log.config.stripe_bytes
        self._pages = aligned_pages(self._step_bytes)

    def run(self, is_unwanted: Unwanted) -> int:
        """Return the number of rewritten segments. Raise ``StorageError`` if bytes may be left."""
        log = self._log
        try:
            found = [each for each in self._in_use() if self._has(each, is_unwanted)]
            for segment in sorted(found, key=lambda each: (not each.is_settled, each.live_bytes)):
                self._free(segment)
            with log.lock:
                while any(each.claimed for each in log.directories):
                    self._await_change()
                files: dict[SegmentFile, Segment | None] = {s.file: s for s in self._in_use()}
                files |= {f.file: None for each in log.table.free for f in each if f.file}
            for file, user in files.items():
                self._zero_unused(file, user)
        except OSError as error:
            raise StorageError(f"a device has failed ({error}); see `kvlane status`") from error
        if aside := [each for path in log.config.directories for each in set_aside_files(path)]:
            raise StorageError(f"{len(aside)} files are set aside, such as {aside[0]}; remove them")
        return len(found)

    def _in_use(self) -> list[Segment]:
        with self._log.lock:
            return list(self._log.table.in_use.values())

    def _has(self, segment: Segment, is_unwanted: Unwanted) -> bool:
        """A segment with gaps may have any record. Zeros replace one that is freed meanwhile."""
        self._advance(0, 0)
        with self._log.lock:
            if segment.incarnation not in self._log.table.in_use:
                return False
            if segment.has_gaps:
                return True
            entries = segment.entries.copy()
        rows = entries.rows
        if not entries.is_whole:
            rows = entries.joined_with(stored_entries(self._log, segment))
        rows = rows[(rows["kind"] == EntryKind.BLOCK.value) & (rows["life"] != Life.LIVE.value)]

        def read_page(number: int) -> Any:
            segment.file.read([self._pages[:PAGE_BYTES].data], number * PAGE_BYTES)
            return self._pages[:PAGE_BYTES]

        return is_unwanted(rows, read_page)

    def _free(self, segment: Segment) -> None:
        compactor, moved_at_s = self._compactors[segment.directory], time.monotonic()
        while segment.incarnation in self._log.table.in_use:
            self._advance(0, 0)
            if not self._log.is_healthy(segment):
                name = self._log.directories[segment.directory].volume.name
                raise StorageError(f"{name} takes no writes; see `kvlane status`")
            if compactor.vacate(segment).moved_bytes:
                moved_at_s = time.monotonic()
            elif time.monotonic() > moved_at_s + _PATIENCE_S:
                raise StorageError(
                    "a segment is still in use, or its other blocks find no room; make room with "
                    "`kvlane clear`"
                )
            else:
                time.sleep(_LOOK_EVERY_S)
            self._wake()

    def _zero_unused(self, file: SegmentFile, user: Segment | None) -> None:
        """A write holds the lock, so that no batch can take its place meanwhile."""
        with self._log.lock:
            offset, user = self._unused_from(file, user)
        end, has_written = file.nbytes(), False
        while offset < end:
            self._advance(0, 0)
            pages = self._pages[: end - offset]
            step_end = offset + len(pages)
            if not _is_blank(file, pages, offset):
                pages[:] = 0
                with self._log.lock:
                    unused, user = self._unused_from(file, user)
                    if (first := max(offset, unused)) < step_end:
                        file.write([pages[: step_end - first].data], first)
                        has_written = True
            offset = step_end
        if has_written:
            self._sync(file, user)

    def _sync(self, file: SegmentFile, user: Segment | None) -> None:
        """Linux reports a failed write to one sync only, so the appends must learn of it."""
        with self._log.lock:
            _, user = self._unused_from(file, user)
        if user is None:
            file.sync()
        elif not self._compactors[user.directory].sync(user):
            raise StorageError("a device has failed to sync; see `kvlane status`")

    def _unused_from(self, file: SegmentFile, user: Segment | None) -> tuple[int, Segment | None]:
        """Return where a file's unused end begins, and its segment, which was ``user`` before."""
        table = self._log.table
        while True:
            if user is None or user.incarnation not in table.in_use:
                if any(each.file is file for free in table.free for each in free):
                    return FIRST_BATCH, None
                user = next((each for each in table.in_use.values() if each.file is file), None)
            if user is not None and not user.sealing:
                if user.state is SegmentState.OPEN:
                    return user.commit.given, user
                return used_bytes(self._log.config, user), user
            self._await_change()  # it is being opened or sealed

    def _await_change(self) -> None:
        if not self._log.lock.wait(_PATIENCE_S):
            raise StorageError("the SSDs do not answer; see `kvlane status`")


def _is_blank(file: SegmentFile, pages: NDArray[np.uint8], offset: int) -> bool:
    if isinstance(file, StripedFile):
        return file.is_blank(offset, len(pages))
    return failure_of(file.read, [pages.data], offset) is None and not pages.any()
