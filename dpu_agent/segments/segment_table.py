"""The in-memory table of segments and their entries, and the choice of segments to compact."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import compress, islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import SegmentFile
from dpu_agent.segments.entry_list import EntryList, Life
from dpu_agent.segments.key_index import KeyIndex
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, SegmentState, padded
from dpu_agent.segments.locations import NOWHERE, incarnation_of, ordinal_of
from dpu_agent.segments.upkeep.fill_levels import FillLevels
from dpu_agent.segments.writes.group_commit import GroupCommit

_WEIGHED_AT_ONCE = 64
_LEAST_NEIGHBOURS = 8
"""Fewer records of one segment are deleted faster one by one."""


@dataclass(eq=False, slots=True)
class Segment:
    """A segment that is in use."""

    directory: int
    number: int
    """The number in the file's name."""
    incarnation: int
    revision: int
    """The revision of the current superblock."""
    file: SegmentFile
    state: SegmentState = SegmentState.OPEN
    end: int = FIRST_BATCH
    entries: EntryList = field(default_factory=EntryList)
    summary: layout.Summary = layout.NO_SUMMARY
    live_bytes: int = 0
    records: int = 0
    """The number of its live records."""
    writing: int = 0
    """Entries whose write has not ended."""
    takes_more: bool = True
    """False where the device could not read all of it when the log was opened."""
    has_gaps: bool = False
    """Whether a write has failed or a header is lost, so that memory and disk differ."""
    sealing: bool = False
    """Whether a superblock with the segment's end is being written."""
    holders: int = 0
    """Reads under way, and locations that callers hold."""
    unfollowed: int = 0
    """Moved records whose move the caller has not confirmed yet."""
    copied: list[int] = field(default_factory=list)
    """The locations of its records for which a copy was begun."""
    acknowledged_through: int = 0
    """The end of the last batch whose records took effect without a sync."""
    shadowed_ordinals: int = 0
    """One more than the highest ordinal that a shadow names. A crash may have lost that entry."""
    commit: GroupCommit[Any] = field(default_factory=lambda: GroupCommit(FIRST_BATCH))

    @property
    def is_settled(self) -> bool:
        """Whether the segment is sealed and has no write or sync in progress."""
        is_busy = self.writing or self.sealing or not self.commit.idle
        return self.state is SegmentState.SEALED and not is_busy


@dataclass(frozen=True, slots=True)
class FreeSegment:
    """An unused segment. ``file`` is None if the file has yet to be created."""

    number: int
    revision: int = 0
    file: SegmentFile | None = None


class SegmentTable:
    """The segments in use by incarnation, and the free segments by directory.

    It keeps running totals and short lists, so that no request has to look at all segments.
    """

    def __init__(
        self, directories: int, segment_bytes: int, secret: bytes, shard_bits: int = 0
    ) -> None:
        """``secret`` and ``shard_bits`` go to the ``KeyIndex``."""
        self.segment_bytes = segment_bytes
        self.in_use: dict[int, Segment] = {}
        self.unsynced: dict[int, Segment] = {}
        """The segments that are open, are being sealed, or have had a failed write or sync."""
        self.condemned: dict[int, Segment] = {}
        """The segments that compaction must empty, because a scrub cannot repair them."""
        self.sealed = [FillLevels(segment_bytes) for _ in range(directories)]
        self.numbers: list[set[int]] = [set() for _ in range(directories)]
        """The numbers of the files in use, by directory."""
        self.free: list[list[FreeSegment]] = [[] for _ in range(directories)]
        self.next_incarnation = 1
        self.index = KeyIndex(secret, self.in_use, shard_bits)
        self.live_bytes = self.records = 0
        self.on_add: Callable[[Segment], None] = lambda _: None
        self.on_retire: Callable[[Segment], None] = lambda _: None

    def add(self, segment: Segment) -> None:
        """Register a segment as in use."""
        self.in_use[segment.incarnation] = segment
        self.numbers[segment.directory].add(segment.number)
        self.next_incarnation = max(self.next_incarnation, segment.incarnation + 1)
        self.on_add(segment)
        self.note_state(segment)

    def note_state(self, segment: Segment) -> None:
        """Follow a change of a segment's ``state`` or ``sealing``, or a repair of its end."""
        if segment.state is SegmentState.SEALED:
            self.sealed[segment.directory].put(segment.incarnation, self.taken_bytes(segment))
        else:
            self.sealed[segment.directory].discard(segment.incarnation)
        if segment.is_settled and segment.commit.sound_end is None:
            self.unsynced.pop(segment.incarnation, None)
        else:
            self.unsynced[segment.incarnation] = segment

    def retire(self, segment: Segment) -> None:
        """Move a segment without live records to the free list."""
        self.on_retire(segment)
        del self.in_use[segment.incarnation]
        self.unsynced.pop(segment.incarnation, None)
        self.condemned.pop(segment.incarnation, None)
        self.sealed[segment.directory].discard(segment.incarnation)
        self.numbers[segment.directory].discard(segment.number)
        self.free[segment.directory].append(
            FreeSegment(segment.number, segment.revision, segment.file)
        )

    def settled_up_to(self, directory: int, share: float) -> Iterator[Segment]:
        """Yield the settled segments that take at most about this share, the emptiest first."""
        segments = map(self.in_use.__getitem__, self.sealed[directory].up_to(share))
        return (each for each in segments if each.is_settled)

    # Records

    def find(self, location: int) -> tuple[Segment, Any] | None:
        """Return the segment and entry of a location, or None if it is unknown or long dead."""
        segment = self.in_use.get(incarnation_of(location))
        if segment is None or (entry := segment.entries.at(ordinal_of(location))) is None:
            return None
        return segment, entry

    def life(self, location: int) -> Life:
        """Return an entry's state; DEAD for an unknown location."""
        found = self.find(location)
        return Life.DEAD if found is None else Life(int(found[1]["life"]))

    def rows_in_use(self, locations: NDArray[np.int64]) -> list[int]:
        """Return the positions of the locations whose segments are in use."""
        if not len(rows := locations.nonzero()[0]):
            return []
        is_used = map(self.in_use.__contains__, incarnation_of(locations[rows]).tolist())
        return [*compress(rows.tolist(), is_used)]

    def lives(self, locations: NDArray[np.int64]) -> NDArray[np.uint8]:
        """Return the states of entries that lie in one segment in use."""
        entries = self.in_use[incarnation_of(locations.item(0))].entries
        rows = entries.rows_of(ordinal_of(locations))
        lives = np.full(len(rows), Life.DEAD.value, np.uint8)
        lives[rows >= 0] = entries.rows["life"][rows[rows >= 0]]
        return lives

    def hand_over(self, olds: NDArray[np.int64], news: NDArray[np.int64]) -> None:
        """Give one batch's copies the states of their LIVE or DELETED sources in one segment."""
        source = self.in_use[incarnation_of(olds.item(0))]
        target = self.in_use[incarnation_of(news.item(0))]
        old_rows = source.entries.rows_of(ordinal_of(olds))
        old = source.entries.rows
        is_live = old["life"][old_rows] == Life.LIVE.value
        for name in ("life", "flags"):  # a mark may have come during the move
            target.entries.rows[name][ordinal_of(news)] = old[name][old_rows]
        old["life"][old_rows] = np.where(is_live, Life.MOVED.value, Life.DEAD.value)
        sizes = layout.page_bytes_of(old["length"][old_rows[is_live]])
        self._count(target, len(sizes), int(sizes.sum()))
        self._count(source, -len(sizes), -int(sizes.sum()))
        source.unfollowed += len(sizes)

    def locations_of(self, keys: Sequence[bytes], *lives: Life) -> list[int]:
        """Return the location of each key's newest record if it has one of these states."""
        newest = self.index.get(np.array(keys, layout.ENTRY["key"])).tolist()
        return [each if each and self.life(each) in lives else NOWHERE for each in newest]

    def add_live(self, segment: Segment, first: int, count: int, nbytes: int) -> None:
        """Make consecutive records LIVE that have just been written, with so many padded bytes."""
        segment.entries.rows["life"][first : first + count] = Life.LIVE.value
        self._count(segment, count, nbytes)

    def delete_neighbours(self, locations: Collection[int]) -> dict[int, Segment]:
        """Make live records DELETED where many share a segment; return those, with the segment."""
        deleted: dict[int, Segment] = {}
        if len(locations) < _LEAST_NEIGHBOURS:
            return deleted
        ordered = np.sort(np.fromiter(locations, np.int64, len(locations)))
        groups = np.unique(incarnation_of(ordered), return_index=True, return_counts=True)
        for incarnation, first, count in zip(*(each.tolist() for each in groups), strict=True):
            if count < _LEAST_NEIGHBOURS or (segment := self.in_use.get(incarnation)) is None:
                continue
            own = ordered[first : first + count]
            deleted |= dict.fromkeys(own[self.delete_in(segment, own)].tolist(), segment)
        return deleted

    def delete_in(self, segment: Segment, locations: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Make distinct records of one segment DELETED, and return which of them were LIVE."""
        entries = segment.entries.rows
        rows = segment.entries.rows_of(ordinal_of(locations))
        is_live = rows >= 0
        is_live[is_live] = entries["life"][rows[is_live]] == Life.LIVE.value
        entries["life"][rows := rows[is_live]] = Life.DELETED.value
        self._count(segment, -len(rows), -int(layout.page_bytes_of(entries["length"][rows]).sum()))
        return is_live

    def set_life(self, location: int, life: Life) -> None:
        """Set an entry's state, and update the totals."""
        found = self.find(location)
        if found is None:
            return
        segment, entry = found
        sign = (life is Life.LIVE) - (int(entry["life"]) == Life.LIVE)
        entry["life"] = life.value
        if sign:
            self._count(segment, sign, sign * padded(int(entry["length"])))

    def recount(self, segment: Segment) -> None:
        """Update the totals from a segment's entries."""
        lengths = segment.entries.rows["length"][segment.entries.live_rows()]
        live_bytes = PAGE_BYTES * int(((lengths + (PAGE_BYTES - 1)) // PAGE_BYTES).sum())
        self._count(segment, len(lengths) - segment.records, live_bytes - segment.live_bytes)

    def _count(self, segment: Segment, records: int, nbytes: int) -> None:
        segment.records += records
        segment.live_bytes += nbytes
        self.records += records
        self.live_bytes += nbytes
        if segment.incarnation in (sealed := self.sealed[segment.directory]):
            sealed.put(segment.incarnation, self.taken_bytes(segment))

    # Shadows and marks

    def is_needed(self, shadow: int) -> bool:
        """Whether a shadow must be kept, because the segment of its record is still in use."""
        return shadow != NOWHERE and incarnation_of(shadow) in self.in_use

    def needed_shadows(self, segment: Segment) -> list[int]:
        """Return the locations that a segment shadows in other segments in use."""
        if not len(shadows := segment.entries.shadows):
            return []
        lives = incarnation_of(shadows)
        others = [n for n in np.unique(lives).tolist() if n in self.in_use]
        needed = np.isin(lives, others) & (lives != segment.incarnation)
        found: list[int] = shadows[needed].tolist()
        return found

    def needed_marks(self, segment: Segment) -> list[tuple[Any, Any]]:
        """Return each mark of a segment whose record lives, with that record.

        Of several stamps for one record, only the highest is needed.
        """
        if not len(marks := segment.entries.marks):
            return []
        marks, needed = marks[np.argsort(marks["stamp"], kind="stable")], []
        names = marks[["key", "sequence", "flags"]].tolist()
        highest = dict(zip(names, marks, strict=True))
        locations = self.locations_of([key for key, _, _ in highest], Life.LIVE)
        for ((_, sequence, _), mark), location in zip(highest.items(), locations, strict=True):
            found = self.find(location)
            if found is not None and found[1]["sequence"] == sequence:
                needed.append((mark, found[1]))
        return needed

    def needed_entries(self, segment: Segment) -> int:
        """Count the shadows and marks that must be written elsewhere before a segment is free."""
        return len(self.needed_shadows(segment)) + len(self.needed_marks(segment))

    def taken_bytes(self, segment: Segment) -> int:
        """The live bytes of a sealed segment, and the unused end that its long records cause.
        They would leave such an end anywhere, so compaction cannot reclaim it."""
        unused = self.segment_bytes - segment.commit.given
        return segment.live_bytes + min(unused, segment.entries.longest_bytes, segment.live_bytes)

    def weight(self, segment: Segment) -> int:
        """Bytes that a sealed segment's contents will take elsewhere, once it is compacted."""
        return self.taken_bytes(segment) + self.needed_entries(segment) * layout.ENTRY.itemsize


def unsure_lives(segment: Segment) -> list[int]:
    """Return the incarnations that hold records which unsynced records of this segment replace."""
    if not segment.entries.is_whole:
        return []
    rows = segment.entries.rows
    is_unsure = rows["page"].astype(np.int64) * PAGE_BYTES >= segment.commit.synced_through
    shadows = rows["shadow"][is_unsure & (rows["kind"] == layout.EntryKind.BLOCK)]
    lives: list[int] = np.unique(incarnation_of(shadows)).tolist()
    return lives


def worth(share: float, age: int) -> float:
    """Score a segment for compaction: room gained for bytes moved, preferring old, stable data.
    This is the cost-benefit rule of Rosenblum and Ousterhout's log-structured file system, 1992."""
    return (1 - share) * (1 + age) / (1 + share)


def victims(shares: Mapping[Segment, float], below: float, newest: int) -> list[Segment]:
    """Return the segments whose kept fraction is under ``below``, the best to compact first."""
    chosen = [segment for segment, share in shares.items() if share < below]
    return sorted(chosen, key=lambda s: worth(shares[s], newest - s.incarnation), reverse=True)


def mostly_dead(table: SegmentTable, directory: int, below: float) -> dict[Segment, float]:
    """Return the kept fraction of some of the emptiest segments, where it is under ``below``."""
    segments = table.settled_up_to(directory, below)
    shares = ((each, table.weight(each) / table.segment_bytes) for each in segments)
    return dict(islice((each for each in shares if 0 < each[1] < below), _WEIGHED_AT_ONCE))


def emptiest(table: SegmentTable, directory: int, most: float) -> list[Segment]:
    """Return the emptiest segments, enough to gain about one, each with a kept fraction under
    ``most``. Shadows are costly to count, so only segments with few live bytes are weighed."""
    segments = table.settled_up_to(directory, most)
    while some := list(islice(segments, _WEIGHED_AT_ONCE)):
        if chosen := _emptiest_among(table, some, most):
            return chosen
    return []


def _emptiest_among(table: SegmentTable, segments: Iterable[Segment], most: float) -> list[Segment]:
    size = table.segment_bytes
    queue = [(table.taken_bytes(segment), segment.incarnation, False) for segment in segments]
    heapify(queue)
    chosen: list[Segment] = []
    won = 0
    while queue and won < size:
        weight, incarnation, is_exact = heappop(queue)
        if weight >= most * size:
            break
        segment = table.in_use[incarnation]
        if not is_exact:
            heappush(queue, (table.weight(segment), incarnation, True))
        elif weight:
            chosen.append(segment)
            won += size - weight
    return chosen
