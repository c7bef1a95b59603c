"""Scrubbing reads every batch, checks it, and mends its data and parity where there is parity."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import SegmentFile
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, SegmentState, Superblock, padded
from dpu_agent.segments.locations import location_of
from dpu_agent.segments.page_reader import PageReader
from dpu_agent.segments.recovery import Contents, scan
from dpu_agent.segments.requests import Advance
from dpu_agent.segments.segment_table import Life, Segment
from dpu_agent.segments.state import LogState
from dpu_agent.segments.striped_file import StripedFile, repaired

TellDamaged = Callable[[list[bytes]], None]
"""Is told the keys of live records that parity cannot repair, and may append them anew."""


def scanned(
    reader: PageReader, file: SegmentFile, superblock: Superblock, synced: int = 0
) -> Contents:
    """Scan a segment, and repair a header or payload before it is judged."""
    steps = scan(superblock, repairs=isinstance(file, StripedFile), synced=synced)
    try:
        ask = next(steps)
        while True:
            if ask.vouch is None:
                ask = steps.send(reader.read(ask.offset, ask.nbytes))
            else:
                ask = steps.send(repaired(file, ask.offset, ask.nbytes, ask.vouch) or b"")
    except StopIteration as stop:
        contents: Contents = stop.value
        return contents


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


def scrub(log: LogState, advance: Advance, tell: TellDamaged) -> Counter[str]:
    """Check the synced part of each segment, and count bytes and lasting damage. This blocks."""
    counts = Counter(checked_bytes=0, damaged_blocks=0, damaged_pages=0)
    counts.update(repaired_pages=0, renewed_blocks=0)
    with log.lock:
        ends = {each: each.commit.synced_through for each in log.table.in_use.values()}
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
                if segment.is_condemned:
                    emptied.append(segment.incarnation)
                continue
            segment.holders += 1
        try:
            _scrub_segment(log, segment, end, count, tell)
        finally:
            with log.lock:
                segment.holders -= 1
    if log.witness is not None:
        for incarnation in emptied:
            log.witness.note_emptied(incarnation)
    return counts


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
        # The table still has the entries of a damaged header. A restart would lose them.
        _renew(log, segment, _outside_of(log, segment, contents), count, tell)
        segment.is_condemned = True  # compaction then moves its tombstones


def _outside_of(log: LogState, segment: Segment, contents: Contents) -> list[int]:
    """Return the ordinals of the scanned part that belong to no valid batch."""
    with log.lock:
        is_outside = segment.entries.rows["page"] < contents.end // PAGE_BYTES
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
    with log.lock:
        places = {each: location_of(segment.incarnation, each) for each in damaged}
        live = [each for each in damaged if log.table.life(places[each]) is Life.LIVE]
        keys = [segment.entries.rows["key"][each].tobytes() for each in live]
        log.counters.checksum_failures += len(live)
    if live:
        tell(keys)
        with log.lock:
            former = zip(keys, map(places.get, live), strict=True)
            renewed = sum(log.index.get(key, old) != old for key, old in former)
        count("renewed_blocks", renewed)
        count("damaged_blocks", len(live) - renewed)
