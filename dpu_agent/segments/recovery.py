"""Rebuilds the index from batch headers. Payload is read only where a write may be torn.

The module does no I/O: ``scan`` is a generator that yields byte ranges and is sent their bytes.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, SegmentState, padded
from dpu_agent.segments.locations import NOWHERE, incarnation_of, ordinal_of
from dpu_agent.segments.segment_table import Life, Segment, SegmentTable
from kvlane.limits import KEY_BYTES

_SEARCH_BYTES = 1 << 20
"""The size of each read while searching for a header."""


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
    limit = stable if sealed else superblock.segment_bytes
    place = layout.BatchPlace(
        superblock.log_id, superblock.incarnation, FIRST_BATCH, 0, superblock.segment_bytes, 0
    )
    while (batch := (yield from _next_batch(place, superblock, limit, repairs))) is not None:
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


def load(segment: Segment, contents: Contents) -> None:
    """Add the scanned entries to a segment: blocks as LIVE, tombstones as DEAD."""
    for batch in contents.batches:
        # Skip the ordinals of lost entries, so that later entries keep their locations.
        segment.entries.skip_to(batch.first_ordinal)
        first = segment.entries.add(batch.entries, batch.payload_offsets, Life.DEAD)
        rows = segment.entries.rows[first:]
        rows["life"][rows["kind"] == layout.EntryKind.BLOCK] = Life.LIVE
    segment.end = contents.end


def resolve(table: SegmentTable, segments: Sequence[Segment]) -> list[int]:
    """Mark shadowed records as DEAD, and also each older record of a key that has several. Return
    the locations of these older records, which still need tombstones."""
    _end_shadowed(table, segments)
    losers = _older_of_each_key(table, segments)
    for location in losers:
        segment = table.in_use[incarnation_of(location)]
        segment.entries.rows[ordinal_of(location)]["life"] = Life.DEAD
    for segment in segments:
        rows = segment.entries.rows
        lengths = rows["length"][rows["life"] == Life.LIVE].astype(np.int64)
        segment.live_bytes = int((-(-lengths // PAGE_BYTES) * PAGE_BYTES).sum())
    return losers


def _older_of_each_key(table: SegmentTable, segments: Sequence[Segment]) -> list[int]:
    """Return the locations of live records whose key has a newer record. They are rare, so only
    keys with equal first 8 bytes are compared."""
    pairs = [table.live_keys(segment) for segment in segments]
    keys = [key for of_segment, _ in pairs for key in of_segment]
    locations = [location for _, of_segment in pairs for location in of_segment]
    beginnings = np.frombuffer(b"".join(keys), np.uint64)[:: KEY_BYTES // 8]
    order = np.argsort(beginnings, kind="stable")
    is_alike = beginnings[order][1:] == beginnings[order][:-1]
    suspects = np.unique(np.concatenate([order[1:][is_alike], order[:-1][is_alike]]))
    newest: dict[bytes, tuple[int, int]] = {}
    losers: list[int] = []
    for row in suspects.tolist():
        found = table.find(locations[row])
        assert found is not None
        mine = (int(found[1]["sequence"]), locations[row])
        other = newest.get(keys[row])
        newest[keys[row]] = mine if other is None else max(mine, other)
        if other is not None:
            losers.append(min(mine, other)[1])
    return losers


def _end_shadowed(table: SegmentTable, segments: Sequence[Segment]) -> None:
    for segment in segments:
        shadows = segment.entries.rows["shadow"]
        for shadow in map(int, shadows[shadows != NOWHERE]):
            # Never reuse a lost segment's incarnation: this shadow would end a new record.
            table.next_incarnation = max(table.next_incarnation, incarnation_of(shadow) + 1)
            target = table.in_use.get(incarnation_of(shadow))
            if target is not None:
                target.shadowed_ordinals = max(target.shadowed_ordinals, ordinal_of(shadow) + 1)
            found = table.find(shadow)
            if found is not None:
                found[1]["life"] = Life.DEAD
