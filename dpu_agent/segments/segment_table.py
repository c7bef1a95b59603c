"""The in-memory table of segments and their entries, and the choice of segments to compact."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from heapq import heapify, heappop, heappush
from typing import Any

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import SegmentFile
from dpu_agent.segments.group_commit import GroupCommit
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, SegmentState, padded
from dpu_agent.segments.locations import NOWHERE, incarnation_of, location_of, ordinal_of


class Life(IntEnum):
    """The states of an entry."""

    WRITING = 0
    LIVE = 1
    MOVED = 2
    """Compaction has copied the record. The old bytes stay readable until the segment is freed."""
    DEAD = 3


HELD_ENTRY = np.dtype(
    [
        ("key", "V32"),
        ("tag", "V16"),
        ("sequence", "<u8"),
        ("shadow", "<u8"),
        ("tenant", "<u8"),
        ("stamp", "<i8"),
        ("page", "<u4"),
        ("length", "<u4"),
        ("checksum", "<u4"),
        ("encoding", "<u2"),
        ("kind", "u1"),
        ("flags", "u1"),
        ("life", "u1"),
    ]
)
"""97 bytes of memory for each entry; ``page`` is where the payload begins."""
DESCRIBING = ["length", "checksum", "tag", "encoding", "tenant", "flags", "stamp"]
"""The last fields of ``Record`` and ``Kept``, in their order."""
_FROM_FILE = [name for name in HELD_ENTRY.names or () if name not in ("page", "life")]


class EntryList:
    """Entries of one segment by ordinal."""

    def __init__(self) -> None:
        self._rows = np.zeros(16, HELD_ENTRY)
        self._count = 0
        self.longest_bytes = 0

    def __len__(self) -> int:
        return self._count

    @property
    def rows(self) -> Any:
        """A writable view of all entries."""
        return self._rows[: self._count]

    def add(self, entries: Any, offsets: Any, life: Life) -> int:
        """Append entries of dtype ENTRY, and return the ordinal of the first."""
        first, count = self._count, len(entries)
        self._grow_to(first + count)
        rows = self._rows[first : first + count]
        for name in _FROM_FILE:
            rows[name] = entries[name]
        rows["page"] = np.asarray(offsets) // PAGE_BYTES
        rows["life"] = life
        self._count += count
        self.longest_bytes = max(self.longest_bytes, int(rows["length"].max(initial=0)))
        return first

    def skip_to(self, ordinal: int) -> None:
        """Pad the list with dead entries, so that the next entry gets ``ordinal``."""
        if ordinal > self._count:
            self._grow_to(ordinal)
            self._rows[self._count : ordinal]["life"] = Life.DEAD
            self._count = ordinal

    def _grow_to(self, count: int) -> None:
        if count > len(self._rows):
            more = max(len(self._rows), count - len(self._rows))
            self._rows = np.concatenate([self._rows, np.zeros(more, HELD_ENTRY)])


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
    live_bytes: int = 0
    writing: int = 0
    """Entries whose write has not ended."""
    takes_more: bool = True
    """False where the device could not read all of it when the log was opened."""
    is_condemned: bool = False
    """Whether a scrub has found a header beyond repair, so that compaction must empty it."""
    sealing: bool = False
    """Whether a superblock with the segment's end is being written."""
    holders: int = 0
    """Reads under way, and locations that callers hold."""
    unfollowed: int = 0
    """Moved records whose move the caller has not confirmed yet."""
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
    """The segments in use by incarnation, and the free segments by directory."""

    def __init__(self, directories: int, segment_bytes: int) -> None:
        self.segment_bytes = segment_bytes
        self.in_use: dict[int, Segment] = {}
        self.numbers: list[set[int]] = [set() for _ in range(directories)]
        """The numbers of the files in use, by directory."""
        self.free: list[list[FreeSegment]] = [[] for _ in range(directories)]
        self.next_incarnation = 1
        self.index: dict[bytes, int] = {}
        """Location of the record of each key."""

    def add(self, segment: Segment) -> None:
        """Register a segment as in use."""
        self.in_use[segment.incarnation] = segment
        self.numbers[segment.directory].add(segment.number)
        self.next_incarnation = max(self.next_incarnation, segment.incarnation + 1)

    def retire(self, segment: Segment) -> None:
        """Move a segment to the free list."""
        del self.in_use[segment.incarnation]
        self.numbers[segment.directory].discard(segment.number)
        self.free[segment.directory].append(
            FreeSegment(segment.number, segment.revision, segment.file)
        )

    def find(self, location: int) -> tuple[Segment, Any] | None:
        """Return the segment and entry of a location, or None if it is unknown or freed."""
        segment = self.in_use.get(incarnation_of(location))
        ordinal = ordinal_of(location)
        if segment is None or ordinal >= len(segment.entries):
            return None
        return segment, segment.entries.rows[ordinal]

    def life(self, location: int) -> Life:
        """Return an entry's state; DEAD for an unknown location."""
        found = self.find(location)
        return Life.DEAD if found is None else Life(int(found[1]["life"]))

    def set_life(self, location: int, life: Life) -> None:
        """Set an entry's state, and update its segment's live bytes."""
        found = self.find(location)
        if found is None:
            return
        segment, entry = found
        size = padded(int(entry["length"]))
        segment.live_bytes += size * ((life is Life.LIVE) - (int(entry["life"]) == Life.LIVE))
        entry["life"] = life

    def is_needed(self, shadow: int) -> bool:
        """Whether a shadow must be kept, because the segment of its record is still in use."""
        return shadow != NOWHERE and incarnation_of(shadow) in self.in_use

    def needed_shadows(self, segment: Segment) -> list[int]:
        """Return the locations that a segment shadows in other segments in use."""
        shadows = segment.entries.rows["shadow"]
        shadows = shadows[shadows != NOWHERE]
        lives = incarnation_of(shadows)
        others = [n for n in np.unique(lives).tolist() if n in self.in_use]
        needed = np.isin(lives, others) & (lives != segment.incarnation)
        found: list[int] = shadows[needed].tolist()
        return found

    def needed_marks(self, segment: Segment) -> list[tuple[int, Any]]:
        """Return the ordinal of each mark of a segment whose record lives, with that record.

        Of several stamps for one record, only the highest is needed.
        """
        rows, needed = segment.entries.rows, []
        marks = np.flatnonzero(rows["kind"] == layout.EntryKind.MARK)
        marks = marks[np.argsort(rows["stamp"][marks], kind="stable")]
        names = rows[["key", "sequence", "flags"]][marks].tolist()
        for ordinal in dict(zip(names, marks.tolist(), strict=True)).values():
            found = self.find(self.index.get(rows["key"][ordinal].tobytes(), NOWHERE))
            if found is not None and found[1]["sequence"] == rows["sequence"][ordinal]:
                needed.append((ordinal, found[1]))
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

    def live_keys(self, segment: Segment) -> tuple[list[bytes], list[int]]:
        """Keys and locations of the live records of a segment."""
        rows = segment.entries.rows
        ordinals = np.flatnonzero(rows["life"] == Life.LIVE)
        keys = rows["key"][ordinals].tolist()
        return keys, (location_of(segment.incarnation, 0) + ordinals).tolist()

    def live(self, segment: Segment) -> Iterator[tuple[int, Any]]:
        """Location and entry of each live record of a segment."""
        rows = segment.entries.rows
        for ordinal in np.flatnonzero(rows["life"] == Life.LIVE):
            yield location_of(segment.incarnation, int(ordinal)), rows[ordinal]


def unsure_lives(segment: Segment) -> list[int]:
    """Return the incarnations that hold records which unsynced records of this segment replace."""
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


def emptiest(table: SegmentTable, segments: Iterable[Segment], most: float) -> list[Segment]:
    """Return the emptiest segments, enough to gain about one, each with a kept fraction under
    ``most``. Shadows are costly to count, so only segments with few live bytes are weighed."""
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
