"""Summaries: a sealed segment has all its entries once more behind its last batch.

A start reads them in one piece, and memory then keeps only the records' places. A summary repeats
the batch headers, so a scan of those stands in for one that is missing or damaged.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.direct_file import SegmentFile, aligned_buffer, aligned_pages, failure_of
from dpu_agent.segments.entry_list import found_rows
from dpu_agent.segments.layout import (
    FIRST_BATCH,
    NO_SUMMARY,
    SUMMARY_ENTRY,
    SegmentState,
    Summary,
    Superblock,
)
from dpu_agent.segments.parity.striped_file import StripedFile, repaired
from dpu_agent.segments.segment_table import Segment
from dpu_agent.segments.start.page_reader import PageReader, scanned
from dpu_agent.segments.start.recovery import entries_in
from dpu_agent.segments.state import LogState

_MOST_RESERVED_PART = 32


def _room_bytes(config: SegmentLogConfig, entries: int) -> int:
    nbytes = entries * SUMMARY_ENTRY.itemsize
    return nbytes + -nbytes % config.stripe_bytes


def reserved_bytes(config: SegmentLogConfig, entries: int) -> int:
    """Return the room that batches leave for a summary. Tiny records get none: they scan fast."""
    nbytes = _room_bytes(config, entries)
    return nbytes if nbytes <= config.segment_bytes // _MOST_RESERVED_PART else 0


def used_bytes(config: SegmentLogConfig, segment: Segment) -> int:
    """Return the offset behind a sealed segment's batches and summary."""
    return segment.end + _room_bytes(config, segment.summary.entries)


def can_have_summary(config: SegmentLogConfig, segment: Segment) -> bool:
    """Return whether a summary fits, and would say what a scan of the headers says."""
    fits = segment.end + _room_bytes(config, len(segment.entries)) <= config.segment_bytes
    is_sound = not segment.has_gaps and not segment.commit.broken
    return fits and is_sound and len(segment.entries) > 0


def write_summary(config: SegmentLogConfig, segment: Segment) -> Summary:
    """Write the summary of a segment that takes no more batches, without a sync or the lock."""
    content, count = segment.entries.summary(), len(segment.entries)
    pages = aligned_pages(_room_bytes(config, count)).data
    pages[: len(content)] = content
    segment.file.write([pages], segment.end)
    return Summary(count, zlib.crc32(content))


def read_summary(file: SegmentFile, end: int, summary: Summary) -> Any:
    """Return a sound summary as an array of ``SUMMARY_ENTRY``, or else None."""
    if summary == NO_SUMMARY:
        return None
    nbytes = summary.entries * SUMMARY_ENTRY.itemsize
    vouch = layout.vouch_for(nbytes, summary.checksum)
    pages: Any = aligned_pages(layout.padded(nbytes)).data
    if failure_of(file.read, [pages], end) or not vouch(pages):
        pages = repaired(file, end, len(pages), vouch)
    return None if pages is None else np.frombuffer(pages, SUMMARY_ENTRY, summary.entries)


def mend_summary(config: SegmentLogConfig, segment: Segment) -> bool:
    """Rewrite a summary's wrong pages as far as parity can, and return whether it is sound."""
    if segment.summary == NO_SUMMARY:
        return True
    entries = read_summary(segment.file, segment.end, segment.summary)
    if entries is not None and isinstance(segment.file, StripedFile):
        right = entries.tobytes().ljust(_room_bytes(config, len(entries)), b"\0")
        segment.file.renew(segment.end, memoryview(right))
    return entries is not None


def stored_entries(log: LogState, segment: Segment) -> Any:
    """Read a sealed segment's entries as ``HELD_ENTRY``; raise ``OSError`` for a dead device."""
    if (entries := read_summary(segment.file, segment.end, segment.summary)) is not None:
        return found_rows(entries)
    segment.file.read([aligned_buffer(FIRST_BATCH)], 0)
    size = log.config.segment_bytes
    sealed = Superblock(SegmentState.SEALED, size, log.log_id, segment.incarnation, 0, segment.end)
    return entries_in(scanned(PageReader(segment.file), segment.file, sealed)).rows


def make_whole(log: LogState, segment: Segment) -> None:
    """Bring all entries of a segment into memory, or raise ``OSError``. It takes the lock."""
    if not segment.entries.is_whole:
        stored = stored_entries(log, segment)
        with log.lock:
            segment.entries.restore(stored)


@contextmanager
def whole_rows_of(log: LogState, segment: Segment) -> Iterator[Any]:
    """Hold the lock while a segment's entries are whole, even if it is being sealed."""
    while True:
        make_whole(log, segment)
        with log.lock:
            if segment.entries.is_whole:
                yield segment.entries.rows
                return
