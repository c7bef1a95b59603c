"""Scans batch headers, and decides which records live. Only unsynced payload is read.

The module does no I/O: ``scan`` is a generator that yields byte ranges and is sent their bytes.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments._key_index_kernels import FINGERPRINT
from dpu_agent.segments.entry_list import EntryList, Life
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, SegmentState, padded
from dpu_agent.segments.locations import incarnation_of, location_of, ordinal_of
from dpu_agent.segments.segment_table import Segment, SegmentTable
from kvlane.limits import MAX_BLOCK_BYTES

_SEARCH_BYTES = 1 << 20
"""The size of each read while searching for a header."""
_LONGEST_GAP_BYTES = MAX_BLOCK_BYTES + (256 << 20)
"""Beyond the synced part, the search ends after the longest batch and 256 MiB of damage."""


class Ask(NamedTuple):
    """A request to read whole pages of the segment."""

    offset: int
    nbytes: int
    vouch: layout.Vouch | None = None
    """Asks for bytes from parity that pass this check. The answer is empty if there are none."""


@dataclass(slots=True)
class Contents:
    """The result of scanning a segment."""

    batches: list[layout.Batch] = field(default_factory=list)
    end: int = FIRST_BATCH
    damaged: int = 0
    """Pages in the durable part that belong to no valid batch."""
    torn: int = 0
    """Batches that were discarded from the first incomplete write on."""
    stable: int = FIRST_BATCH
    """All bytes before this offset are known to have been synced."""


Scan = Generator[Ask, bytes, Contents]


def scan(superblock: layout.Superblock, *, repairs: bool = False, synced: int = 0) -> Scan:
    """Read a segment that is OPEN or SEALED. With ``repairs``, its file has parity.

    ``synced`` is an offset up to which it is known to have been synced since its superblock.
    """
    stable = min(max(superblock.end, synced, FIRST_BATCH), superblock.segment_bytes)
    contents = Contents(stable=stable)
    sealed = superblock.state is SegmentState.SEALED
    place = layout.BatchPlace(
        superblock.log_id, superblock.incarnation, FIRST_BATCH, 0, superblock.segment_bytes, 0
    )

    def limit() -> int:
        searched = max(stable, place.offset) + _LONGEST_GAP_BYTES
        return stable if sealed else min(searched, superblock.segment_bytes)

    while (batch := (yield from _next_batch(place, superblock, limit(), repairs))) is not None:
        contents.batches.append(batch)
        end, ordinal = batch.offset + batch.nbytes, batch.first_ordinal + len(batch.entries)
        place = replace(place, offset=end, first_ordinal=ordinal)
    if not sealed:
        yield from _drop_torn(contents, repairs)
    contents.end = max([stable, *(batch.offset + batch.nbytes for batch in contents.batches[-1:])])
    found = sum(batch.nbytes for batch in contents.batches)
    contents.damaged = (contents.end - FIRST_BATCH - found) // PAGE_BYTES
    return contents


def _next_batch(
    place: layout.BatchPlace, superblock: layout.Superblock, limit: int, repairs: bool
) -> Generator[Ask, bytes, layout.Batch | None]:
    """Return the batch at ``place``, or the next valid one if that header is damaged."""
    if place.offset + PAGE_BYTES > limit:
        return None
    batch = yield from _header(_within(place, superblock))
    if batch is None and repairs:
        batch = yield from _repaired_header(_within(place, superblock), limit)
    if superblock.is_closed and place.offset == superblock.end:
        return batch  # the rest of the file is unused, and is not searched
    at = place.offset + PAGE_BYTES
    while batch is None and at + PAGE_BYTES <= limit:
        pages = yield Ask(at, min(_SEARCH_BYTES, limit - at) // PAGE_BYTES * PAGE_BYTES)
        for offset in layout.header_offsets(pages):
            batch = yield from _header(_within(replace(place, offset=at + offset), superblock))
            if batch is not None:
                break
        at += len(pages)
    return batch


def _within(place: layout.BatchPlace, superblock: layout.Superblock) -> layout.BatchPlace:
    """Require the current revision for a batch beyond the superblock's ``end``."""
    return replace(place, revision=0 if place.offset < superblock.end else superblock.revision)


def _header(place: layout.BatchPlace) -> Generator[Ask, bytes, layout.Batch | None]:
    first = yield Ask(place.offset, PAGE_BYTES)
    size = layout.wanted_header_bytes(first)
    if not size or place.offset + size > place.segment_bytes:
        return None
    rest = b""
    if size > PAGE_BYTES:
        rest = yield Ask(place.offset + PAGE_BYTES, size - PAGE_BYTES)
    return layout.parse_batch(first + rest, place)


def _repaired_header(
    place: layout.BatchPlace, limit: int
) -> Generator[Ask, bytes, layout.Batch | None]:
    def parsed(pages: bytes) -> layout.Batch | None:
        return layout.parse_batch(pages[: layout.wanted_header_bytes(pages)], place)

    def vouch(pages: bytes) -> int:
        return len(batch.header) if (batch := parsed(pages)) else 0

    return parsed(
        (yield Ask(place.offset, min(layout.MAX_HEADER_BYTES, limit - place.offset), vouch))
    )


def _drop_torn(contents: Contents, repairs: bool) -> Generator[Ask, bytes, None]:
    """Discard the batches from the first gap or wrong payload on; none was acknowledged. A fault in
    a range that a later batch records as synced is damage, not a torn write."""
    synced = (batch.synced_through for batch in contents.batches)
    contents.stable = stable = max([contents.stable, *synced])
    end = FIRST_BATCH
    for number, batch in enumerate(contents.batches):
        is_next = batch.offset == end or end < stable
        if not is_next or (batch.offset >= stable and not (yield from _is_whole(batch, repairs))):
            contents.torn = len(contents.batches) - number
            del contents.batches[number:]
            return
        end = batch.offset + batch.nbytes


def _is_whole(batch: layout.Batch, repairs: bool) -> Generator[Ask, bytes, bool]:
    for entry, offset in zip(batch.entries, batch.payload_offsets, strict=True):
        length = int(entry["length"])
        if length:
            ask, vouch = (
                Ask(int(offset), padded(length)),
                layout.vouch_for(length, entry["checksum"]),
            )
            if not vouch((yield ask)) and not (repairs and (yield ask._replace(vouch=vouch))):
                return False
    return True


def entries_in(contents: Contents) -> EntryList:
    """Return the scanned entries: blocks as LIVE, tombstones as DEAD."""
    entries = EntryList()
    for batch in contents.batches:
        # Skip the ordinals of lost entries, so that later entries keep their locations.
        entries.skip_to(batch.first_ordinal)
        entries.add(batch.entries, batch.payload_offsets, Life.DEAD)
    rows = entries.rows.copy()
    rows["life"][rows["kind"] == layout.EntryKind.BLOCK] = Life.LIVE
    return EntryList(rows)


class Resolver:
    """Takes the segments of a log that is being opened, and decides which records live."""

    def __init__(self, table: SegmentTable) -> None:
        self._table = table
        self._fingerprints, self._locations = bytearray(), bytearray()
        """Those of all blocks. One growing buffer leaves no holes in the heap."""
        self.highest_sequence = 0

    def add(self, segment: Segment) -> None:
        """Register a segment whose entries are whole. One with a summary then shrinks."""
        entries, table = segment.entries, self._table
        blocks = entries.live_rows()
        self._fingerprints += table.index.fingerprints_of(entries.rows["key"][blocks]).tobytes()
        self._locations += (location_of(segment.incarnation, 0) + blocks).tobytes()
        highest = int(entries.rows["sequence"].max(initial=0))
        self.highest_sequence = max(self.highest_sequence, highest)
        if segment.summary != layout.NO_SUMMARY:
            entries.shrink()
        table.add(segment)
        table.recount(segment)

    def end_shadowed(self) -> None:
        """Mark the records as DEAD that any entry shadows."""
        table = self._table
        shadows = np.concatenate([[0], *(each.entries.shadows for each in table.in_use.values())])
        shadows.sort()
        # Never reuse a lost segment's incarnation: its shadows would end new records.
        table.next_incarnation = max(table.next_incarnation, incarnation_of(shadows.item(-1)) + 1)
        for part in np.split(shadows, np.flatnonzero(np.diff(incarnation_of(shadows))) + 1):
            if (target := table.in_use.get(incarnation_of(part.item(0)))) is not None:
                target.shadowed_ordinals = ordinal_of(part.item(-1)) + 1
                target.entries.end(ordinal_of(part))
                table.recount(target)

    def index_keys(self) -> list[int]:
        """Index the live records, and end each older one of a key that has several.

        Return the locations of these older records, which still need tombstones.
        """
        table = self._table
        fingerprints = np.frombuffer(self._fingerprints, FINGERPRINT)
        locations = np.frombuffer(self._locations, np.int64)
        self._fingerprints, self._locations = bytearray(), bytearray()
        if len(locations) > table.records:
            lives = [_lives_of_blocks(each) for each in table.in_use.values()]
            is_live = np.concatenate(lives) == Life.LIVE
            fingerprints, locations = fingerprints.compress(is_live), locations[is_live]

        def age(location: int) -> tuple[int, int]:
            found = table.find(location)
            assert found is not None
            return int(found[1]["sequence"]), location

        losers = table.index.load(fingerprints, locations, age)
        for location in losers:
            table.set_life(location, Life.DEAD)
        for segment in table.in_use.values():
            if not segment.entries.is_whole and segment.records < len(segment.entries.rows):
                segment.entries.shrink()
        return losers


def _lives_of_blocks(segment: Segment) -> Any:
    rows = segment.entries.rows
    if segment.entries.is_whole:
        return rows["life"][rows["kind"] == layout.EntryKind.BLOCK]
    return rows["life"]
