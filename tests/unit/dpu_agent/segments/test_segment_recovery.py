"""The index out of bytes: what is read, what is dropped, and what survives damage."""

from __future__ import annotations

import zlib

import numpy as np
import pytest

from dpu_agent.segments.entry_list import EntryList, Life
from dpu_agent.segments.layout import (
    ENTRY,
    FIRST_BATCH,
    PAGE_BYTES,
    BatchPlace,
    EntryKind,
    SegmentState,
    Superblock,
    emit_header,
)
from dpu_agent.segments.segment_table import Segment, victims
from dpu_agent.segments.start.recovery import Ask, Contents, Scan, scan

LOG_ID = bytes(range(16))
SEGMENT_BYTES = 64 * PAGE_BYTES
PAYLOAD = b"x" * 5000
BATCH_BYTES = 3 * PAGE_BYTES


class Image:
    """A segment in memory: batches of one block each."""

    def __init__(self, batches: int, synced: int = 0) -> None:
        self.data = bytearray(SEGMENT_BYTES)
        for number in range(batches):
            self.batch(number, synced)
        self.asked: list[Ask] = []

    def batch(self, number: int, synced: int) -> None:
        entries = np.zeros(1, ENTRY)
        entries[0]["length"], entries[0]["checksum"] = len(PAYLOAD), zlib.crc32(PAYLOAD)
        entries[0]["kind"], entries[0]["sequence"] = EntryKind.BLOCK, number + 1
        at = FIRST_BATCH + number * BATCH_BYTES
        header = emit_header(BatchPlace(LOG_ID, 1, at, number, SEGMENT_BYTES, 1), entries, synced)
        self.data[at : at + len(header)] = header
        self.data[at + PAGE_BYTES : at + PAGE_BYTES + len(PAYLOAD)] = PAYLOAD

    def scan(self, state: SegmentState, end: int = 0) -> Contents:
        return self.run(scan(Superblock(state, SEGMENT_BYTES, LOG_ID, 1, 1, end)))

    def run(self, steps: Scan) -> Contents:
        try:
            ask = next(steps)
            while True:
                self.asked.append(ask)
                assert ask.offset % PAGE_BYTES == ask.nbytes % PAGE_BYTES == 0
                assert ask.offset + ask.nbytes <= SEGMENT_BYTES
                ask = steps.send(bytes(self.data[ask.offset : ask.offset + ask.nbytes]))
        except StopIteration as stop:
            contents: Contents = stop.value
            return contents


def sequences(contents: Contents) -> list[int]:
    return [int(batch.entries[0]["sequence"]) for batch in contents.batches]


def test_a_sealed_segment_costs_its_headers() -> None:
    image = Image(5)
    contents = image.scan(SegmentState.SEALED, FIRST_BATCH + 5 * BATCH_BYTES)
    assert sequences(contents) == [1, 2, 3, 4, 5]
    assert image.asked == [Ask(FIRST_BATCH + n * BATCH_BYTES, PAGE_BYTES) for n in range(5)]


def test_payload_is_read_only_behind_what_was_synced() -> None:
    image = Image(5, synced=FIRST_BATCH + 3 * BATCH_BYTES)
    assert sequences(image.scan(SegmentState.OPEN)) == [1, 2, 3, 4, 5]
    payloads = [ask.offset for ask in image.asked if ask.nbytes == 2 * PAGE_BYTES]
    assert payloads == [FIRST_BATCH + n * BATCH_BYTES + PAGE_BYTES for n in (3, 4)]


@pytest.mark.parametrize("torn", range(4))
def test_from_the_first_torn_batch_on_nothing_was_acknowledged(torn: int) -> None:
    image = Image(4)
    image.data[FIRST_BATCH + torn * BATCH_BYTES + PAGE_BYTES + 4999] ^= 1
    contents = image.scan(SegmentState.OPEN)
    assert sequences(contents) == list(range(1, torn + 1))
    assert (contents.torn, contents.end) == (4 - torn, FIRST_BATCH + torn * BATCH_BYTES)


def test_a_damaged_header_of_a_sealed_segment_hides_only_its_batch() -> None:
    image = Image(5)
    image.data[FIRST_BATCH + BATCH_BYTES] ^= 1
    contents = image.scan(SegmentState.SEALED, FIRST_BATCH + 5 * BATCH_BYTES)
    assert sequences(contents) == [1, 3, 4, 5]
    assert contents.damaged == 3


def test_batches_of_an_earlier_life_are_none() -> None:
    image = Image(3)
    contents = image.run(scan(Superblock(SegmentState.OPEN, SEGMENT_BYTES, LOG_ID, 2, 1)))
    assert (contents.batches, contents.end) == ([], FIRST_BATCH)


def offset_of(number: int) -> int:
    return FIRST_BATCH + number * BATCH_BYTES


@pytest.mark.parametrize("damaged", [[0], [1], [4], [1, 2], [1, 3], [0, 1, 2, 3, 4]])
def test_a_damaged_header_of_an_open_segment_hides_only_its_batch(damaged: list[int]) -> None:
    """Each batch was synced before the next was written, which that one knows."""
    image = Image(0)
    for number in range(6):
        image.batch(number, offset_of(number))
    for number in damaged:
        image.data[offset_of(number) + 130] ^= 1
    contents = image.scan(SegmentState.OPEN)
    assert sequences(contents) == [n + 1 for n in range(6) if n not in damaged]
    assert (contents.end, contents.damaged) == (offset_of(6), 3 * len(damaged))


@pytest.mark.parametrize("missing", range(1, 5))
def test_behind_a_batch_that_was_never_written_nothing_counts(missing: int) -> None:
    """Batches are written side by side; those behind it know only of what was synced before."""
    image = Image(0)
    for number in range(6):
        image.batch(number, offset_of(1))
    image.data[offset_of(missing) : offset_of(missing) + BATCH_BYTES] = bytes(BATCH_BYTES)
    contents = image.scan(SegmentState.OPEN)
    assert sequences(contents) == list(range(1, missing + 1))
    assert (contents.end, contents.torn) == (offset_of(missing), 5 - missing)


def test_behind_the_end_of_a_reopened_segment_only_new_batches_count() -> None:
    """Unacknowledged batches of the previous run may lie just where the new batches end."""
    image = Image(4)
    end = FIRST_BATCH + 2 * BATCH_BYTES
    steps = scan(Superblock(SegmentState.OPEN, SEGMENT_BYTES, LOG_ID, 1, 2, end))
    contents = image.run(steps)
    assert (sequences(contents), contents.end) == ([1, 2], end)


def test_lost_entries_keep_their_ordinals() -> None:
    entries = EntryList()
    entries.skip_to(40)
    assert entries.add(np.zeros(1, ENTRY), [PAGE_BYTES], Life.LIVE) == 40
    assert set(entries.rows["life"][:40]) == {Life.DEAD}


def test_victims_are_mostly_dead_and_the_best_comes_first() -> None:
    full, young, old, empty = (
        Segment(0, 0, incarnation, 1, None)  # type: ignore[arg-type]
        for incarnation in (1, 9, 2, 8)
    )
    assert victims({full: 0.6, young: 0.2, old: 0.2, empty: 0}, 0.5, 10) == [old, empty, young]
