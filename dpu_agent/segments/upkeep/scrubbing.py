"""Scrubbing reads every batch, checks it, and mends its data and parity where there is parity."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import SegmentFile
from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, SegmentState, Superblock, padded
from dpu_agent.segments.locations import NOWHERE, location_of
from dpu_agent.segments.parity.striped_file import StripedFile, repaired
from dpu_agent.segments.reads.cursor import SegmentCursor
from dpu_agent.segments.requests import Advance
from dpu_agent.segments.segment_table import Segment
from dpu_agent.segments.start.page_reader import PageReader, scanned
from dpu_agent.segments.start.recovery import Contents
from dpu_agent.segments.state import LogState
from dpu_agent.segments.summaries import mend_summary, whole_rows_of
from dpu_agent.segments.upkeep.batch_checker import BatchChecker

TellDamaged = Callable[[list[bytes]], None]
"""Is told the keys of live records that parity cannot repair, and may append them anew."""


def mend_batch(file: SegmentFile, batch: layout.Batch) -> list[int]:
    """Rewrite the wrong pages of a batch; return the ordinals of its records that stay damaged."""
    found = memoryview(PageReader(file).read(batch.offset, batch.nbytes))
    right, damaged = bytearray(batch.nbytes), {}
    right[: len(batch.header)] = batch.header
    places = batch.payload_offsets.tolist(), batch.entries[["length", "checksum"]].tolist()
    for ordinal, (offset, (length, checksum)) in enumerate(
        zip(*places, strict=True), batch.first_ordinal
    ):
        span, vouch = slice(offset - batch.offset, None), layout.vouch_for(length, checksum)
        payload: bytes | memoryview | None = found[span][:length]
        if length and not vouch(found[span]):
            payload = repaired(file, offset, padded(length), vouch)
        if payload is None:
            damaged[ordinal] = range(offset, offset + length)
        else:
            memoryview(right)[span][:length] = payload[:length]
    if isinstance(file, StripedFile):
        file.renew(batch.offset, memoryview(right), damaged.values())
    return list(damaged)


@dataclass
class ScrubProgress:
    """The work of a scrub, with which a later one goes on."""

    after: int = 0
    """The incarnation up to which all segments are done."""
    counts: Counter[str] = field(default_factory=Counter)
    on_segment: Callable[[], None] = lambda: None


def scrub(
    log: LogState, advance: Advance, tell: TellDamaged, progress: ScrubProgress
) -> Counter[str]:
    """Check the synced part of each segment, and count bytes and lasting damage. This blocks.

    Each directory has a thread. They call ``advance`` one at a time, and likewise ``tell``.
    """
    progress.counts.update(damaged_blocks=0, damaged_pages=0, repaired_pages=0, renewed_blocks=0)
    progress.counts["checked_bytes"] = 0
    _Scrub(log, advance, tell, progress).run()
    return progress.counts.copy()


class _Scrub:
    """One run. The first error of a thread ends all."""

    def __init__(
        self, log: LogState, advance: Advance, tell: TellDamaged, progress: ScrubProgress
    ) -> None:
        self._log, self._advance, self._tell, self._progress = log, advance, tell, progress
        self._left = defaultdict[int, deque[tuple[Segment, int]]](deque)
        """The segments of each directory with their synced ends, the oldest first."""
        self._total_bytes = 0
        for segment in SegmentCursor(log).unvisited():
            if segment.incarnation > progress.after:
                self._left[segment.directory].append(
                    (segment, end := segment.commit.synced_through)
                )
                self._total_bytes += end - FIRST_BATCH
        with log.lock:
            self._condemned = set(log.table.condemned.values())
        self._emptied: list[int] = []
        self._failure: BaseException | None = None
        self._counting = threading.Lock()
        self._mending = threading.Lock()
        """Mending takes three times a batch's memory, so one thread does it at a time."""

    def run(self) -> None:
        with ThreadPoolExecutor(len(self._log.directories), "kvlane-scrub") as threads:
            for left in self._left.values():
                threads.submit(self._scrub_directory, left)
        if self._failure is not None:
            raise self._failure
        if self._log.witness is not None:
            for incarnation in self._emptied:
                self._log.witness.note_emptied(incarnation)

    def _scrub_directory(self, left: deque[tuple[Segment, int]]) -> None:
        checker = BatchChecker(self._log.config.stripe_bytes)
        try:
            while left:
                self._visit(checker, *left[0])
                with self._counting:
                    done, _ = left.popleft()
                    ends = (each[0][0].incarnation - 1 for each in self._left.values() if each)
                    self._progress.after = min(ends, default=done.incarnation)
                    self._progress.on_segment()
        except BaseException as error:
            self._failure = self._failure or error

    def _count(self, name: str, number: int) -> None:
        with self._counting:
            (counts := self._progress.counts)[name] += number
            if self._failure is not None:
                raise self._failure
            self._advance(counts["checked_bytes"], self._total_bytes)

    def _visit(self, checker: BatchChecker, segment: Segment, end: int) -> None:
        log = self._log
        with log.lock:
            # Compaction may be freeing a segment with nothing in it, whatever its holders.
            is_needed = segment.live_bytes or log.table.needed_entries(segment)
            if segment.incarnation not in log.table.in_use or not is_needed:
                self._total_bytes -= end - FIRST_BATCH
                if segment in self._condemned:
                    self._emptied.append(segment.incarnation)
                return
            segment.holders += 1
        try:
            self._scrub_segment(checker, segment, end)
        finally:
            with log.lock:
                segment.holders -= 1

    def _scrub_segment(self, checker: BatchChecker, segment: Segment, end: int) -> None:
        log, count, size = self._log, self._count, self._log.config.segment_bytes
        sealed = Superblock(SegmentState.SEALED, size, log.log_id, segment.incarnation, 0, end)
        contents = scanned(PageReader(segment.file), segment.file, sealed)
        count("damaged_pages", contents.damaged)
        for batch in contents.batches:
            if not checker.is_sound(segment.file, batch):
                with self._mending:
                    _renew(log, segment, mend_batch(segment.file, batch), count, self._tell)
            count("checked_bytes", batch.nbytes)
        if contents.damaged:
            with self._mending:  # memory or the summary still has the entries of a damaged header
                _renew(log, segment, _outside_of(log, segment, contents), count, self._tell)
        has_bad_summary = not mend_summary(log.config, segment)
        count("repaired_pages", has_bad_summary)  # nothing is lost, and compaction replaces it
        if contents.damaged or has_bad_summary:
            with log.lock:
                log.table.condemned[segment.incarnation] = segment  # compaction moves the rest


def _outside_of(log: LogState, segment: Segment, contents: Contents) -> list[int]:
    """Return the ordinals of the scanned part that belong to no valid batch."""
    with whole_rows_of(log, segment) as rows:
        is_outside = rows["page"] < contents.end // PAGE_BYTES
    for batch in contents.batches:
        is_outside[batch.first_ordinal : batch.first_ordinal + len(batch.entries)] = False
    ordinals: list[int] = np.flatnonzero(is_outside).tolist()
    return ordinals


def _renew(
    log: LogState,
    segment: Segment,
    damaged: list[int],
    count: Callable[[str, int], None],
    tell: TellDamaged,
) -> None:
    """Have the live ones of these records appended anew, and count those that stay damaged."""
    if not damaged:
        return
    with whole_rows_of(log, segment) as rows:
        places = {each: location_of(segment.incarnation, each) for each in damaged}
        live = [each for each in damaged if log.table.life(places[each]) is Life.LIVE]
        keys = [rows["key"][each].tobytes() for each in live if rows["kind"][each]]
        log.counters.checksum_failures += len(live)
    if live:
        tell(keys)
        with log.lock:
            newest = log.table.locations_of(keys, Life.LIVE)
            renewed = len({*newest} - {NOWHERE, *places.values()})
        count("damaged_blocks", len(live) - renewed)  # first, because a stop ends the counting
        count("renewed_blocks", renewed)
