"""The cursor over a log's segments and their records, which works beside reads and writes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.direct_file import SegmentFile, aligned_pages
from dpu_agent.segments.entry_list import HELD_ENTRY, Life
from dpu_agent.segments.layout import PAGE_BYTES, EntryKind
from dpu_agent.segments.locations import incarnation_of, location_of
from dpu_agent.segments.segment_table import Segment
from dpu_agent.segments.state import LogState
from dpu_agent.segments.summaries import stored_entries

TellUnlisted = Callable[[int], None]
"""Is told a number of live records that a listing leaves out, because their keys are lost."""
PageTest = Callable[[Any, NDArray[np.uint8]], bool]
"""Judges a record by its entry and its first page."""
_READERS = 8
_log = logging.getLogger(__name__)


class LiveRecords(NamedTuple):
    """The live records of one segment."""

    locations: NDArray[np.int64]
    entries: Any
    """An array of ``HELD_ENTRY``."""


class SegmentCursor:
    """Visits each segment once, the oldest first. One thread may call.

    A record that lives throughout is never missed, but a move or a new write may list its key
    again. Records have the flags of their marks, and not the stamps.
    """

    def __init__(
        self, log: LogState, on_loss: TellUnlisted = lambda _: None, life: Life = Life.LIVE
    ) -> None:
        """With another ``life``, it lists those records in the place of the live ones."""
        self._log, self._on_loss, self._life = log, on_loss, life
        self._visited: set[int] = set()

    def unvisited(self) -> list[Segment]:
        """Return the segments that are still to come."""
        with self._log.lock:
            in_use = self._log.table.in_use.copy()
        return [in_use[each] for each in sorted(in_use.keys() - self._visited)]

    def settled(self) -> Iterator[LiveRecords]:
        """Yield the records of the segments that gain no more."""
        left = self.unvisited()
        with self._log.lock:
            left = [each for each in left if each.is_settled]
        for segment in left:
            self._visited.add(segment.incarnation)
            try:
                rows = self._rows_of(segment)
            except OSError as error:
                self._note_loss(segment, segment.records, error.strerror)
            else:
                yield self._live(segment, rows)

    def rest(self) -> Iterator[LiveRecords]:
        """Yield all further records. The few unsettled segments are read at one moment."""
        table = self._log.table
        while True:
            yield from self.settled()
            with self._log.lock:
                left = [table.in_use[each] for each in sorted(table.in_use.keys() - self._visited)]
                if not any(each.is_settled for each in left):
                    last = [(each, each.entries.copy()) for each in left]
                    break
        for segment, entries in last:
            yield self._live(segment, entries.rows)

    def has_record(self, test: PageTest) -> bool:
        """Return whether a further record passes a test, or raise ``OSError``.

        It reads the first page of each, and verifies no checksum.
        """
        log = self._log
        with ThreadPoolExecutor(_READERS, "segments-search") as readers:
            for locations, entries in filter(lambda part: len(part.entries), self.rest()):
                with log.lock:
                    segment = log.table.in_use.get(incarnation_of(int(locations[0])))
                    if segment is None:  # its records have moved to one that is still to come
                        continue
                    segment.holders += 1
                try:
                    search = partial(_has_record_in, segment.file, test)
                    found = list(readers.map(search, np.array_split(entries, _READERS)))
                finally:
                    with log.lock:
                        segment.holders -= 1
                if any(found):
                    return True
        return False

    def _rows_of(self, segment: Segment) -> Any:
        log = self._log
        with log.lock:
            if not self._has_records(segment):
                return np.zeros(0, HELD_ENTRY)
            entries = segment.entries.copy()
            if entries.is_whole:
                return entries.rows
            segment.holders += 1
        try:
            return entries.joined_with(stored_entries(log, segment))
        finally:
            with log.lock:
                segment.holders -= 1

    def _has_records(self, segment: Segment) -> bool:
        """A segment may be freed by now."""
        if self._life is Life.LIVE:
            return bool(segment.live_bytes)
        is_in_use = segment.incarnation in self._log.table.in_use
        return is_in_use and bool((segment.entries.rows["life"] == self._life.value).any())

    def _live(self, segment: Segment, rows: Any) -> LiveRecords:
        is_live = rows["life"] == self._life.value
        ordinals = (is_live & (rows["kind"] == EntryKind.BLOCK.value)).nonzero()[0]
        if unlisted := int(np.count_nonzero(is_live)) - len(ordinals):
            self._note_loss(segment, unlisted, "its summary and some batch headers are damaged")
        entries = rows if len(ordinals) == len(rows) else rows.take(ordinals)
        return LiveRecords(location_of(segment.incarnation, 0) + ordinals, entries)

    def _note_loss(self, segment: Segment, records: int, cause: object) -> None:
        if self._life is not Life.LIVE:  # compaction may be freeing the segment
            return
        self._on_loss(records)
        if (loss := (segment.incarnation, 0)) not in self._log.losses:
            name = self._log.directories[segment.directory].volume.name
            _log.error("%s: segment %d cannot be listed (%s)", name, segment.number, cause)
        with self._log.lock:
            self._log.losses.add(loss)


def _has_record_in(file: SegmentFile, test: PageTest, entries: Any) -> bool:
    page = aligned_pages(PAGE_BYTES)
    for entry in entries:
        file.read([page.data], int(entry["page"]) * PAGE_BYTES)
        if test(entry, page):
            return True
    return False


def with_stamps(log: LogState, parts: Iterator[LiveRecords]) -> Iterator[LiveRecords]:
    """Give records the stamps of their marks."""
    with log.lock:
        marks = [found for each in log.table.in_use.values() if len(found := each.entries.marks)]
    sequences = np.concatenate([np.zeros(0, np.uint64), *(each["sequence"] for each in marks)])
    stamps = np.concatenate([np.zeros(0, np.int64), *(each["stamp"] for each in marks)])
    order = np.lexsort((stamps, sequences))
    sequences, stamps = sequences[order], stamps[order]
    for part in parts:
        if len(sequences):
            last = sequences.searchsorted(part.entries["sequence"], "right") - 1
            marked = stamps[last] * (sequences[last] == part.entries["sequence"])
            part.entries["stamp"] = np.maximum(part.entries["stamp"], marked)
        yield part
