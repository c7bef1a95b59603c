"""Scrubbing reads every batch, checks it, and mends its data and parity where there is parity."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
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
    """The incarnation of the last segment that is done."""
    counts: Counter[str] = field(default_factory=Counter)
    on_segment: Callable[[], None] = lambda: None


def scrub(
    log: LogState, advance: Advance, tell: TellDamaged, progress: ScrubProgress
) -> Counter[str]:
    """Check the synced part of each segment, and count bytes and lasting damage. This blocks."""
    counts = progress.counts
    counts.update(damaged_blocks=0, damaged_pages=0, repaired_pages=0, renewed_blocks=0)
    counts["checked_bytes"] = 0
    ends = {each: each.commit.synced_through for each in SegmentCursor(log).unvisited()}
    ends = {each: end for each, end in ends.items() if each.incarnation > progress.after}
    with log.lock:
        condemned = set(log.table.condemned.values())
    total = sum(end - FIRST_BATCH for end in ends.values())
    emptied = []

    def count(name: str, number: int) -> None:
        counts[name] += number
        advance(counts["checked_bytes"], total)

    for segment, end in ends.items():
        with log.lock:
            # Compaction may be freeing a segment with nothing in it, whatever its holders.
            is_needed = segment.live_bytes or log.table.needed_entries(segment)
            if segment.incarnation not in log.table.in_use or not is_needed:
                total -= end - FIRST_BATCH
                if segment in condemned:
                    emptied.append(segment.incarnation)
                continue
            segment.holders += 1
        try:
            _scrub_segment(log, segment, end, count, tell)
        finally:
            with log.lock:
                segment.holders -= 1
        progress.after = segment.incarnation
        progress.on_segment()
    if log.witness is not None:
        for incarnation in emptied:
            log.witness.note_emptied(incarnation)
    return counts.copy()


def _scrub_segment(
    log: LogState, segment: Segment, end: int, count: Callable[[str, int], None], tell: TellDamaged
) -> None:
    size = log.config.segment_bytes
    sealed = Superblock(SegmentState.SEALED, size, log.log_id, segment.incarnation, 0, end)
    contents = scanned(PageReader(segment.file), segment.file, sealed)
    count("damaged_pages", contents.damaged)
    for batch in contents.batches:
        _renew(log, segment, mend_batch(segment.file, batch), count, tell)
        count("checked_bytes", batch.nbytes)
    if contents.damaged:
        # Memory or the summary still has the entries of a damaged header.
        _renew(log, segment, _outside_of(log, segment, contents), count, tell)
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
        count("renewed_blocks", renewed)
        count("damaged_blocks", len(live) - renewed)
