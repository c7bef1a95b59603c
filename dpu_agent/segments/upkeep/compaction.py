"""Compaction appends a segment's live records again, and then frees the segment.

It blocks the calling thread. Other threads can append and read meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import aligned_buffer, failure_of
from dpu_agent.segments.entry_list import DESCRIBING, HELD_ENTRY
from dpu_agent.segments.layout import SegmentState, padded
from dpu_agent.segments.reads.reading import Reader
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import Completion, ItemStatus, Read, Record
from dpu_agent.segments.segment_table import Segment, emptiest, mostly_dead, victims
from dpu_agent.segments.state import LogState, write_superblock
from dpu_agent.segments.summaries import make_whole
from dpu_agent.segments.tickets import Ticket
from dpu_agent.segments.writes.appender import Appender
from dpu_agent.segments.writes.pending import Pending

_FREED_AT_ONCE = 256
_STEP_BYTES = 4 << 20
"""The records that are read, and then written as one batch."""


@dataclass(frozen=True, slots=True)
class Compacted:
    """The result of one compaction run."""

    moved_bytes: int
    freed_segments: int


class Compactor:
    """Compacts a log, one run at a time. It takes the log's lock, but not across I/O."""

    def __init__(
        self,
        log: LogState,
        reader: Reader,
        appenders: Sequence[Appender],
        give_up: Callable[[Segment], None],
    ) -> None:
        """``appenders`` has the compaction appender of each directory. ``give_up`` closes an open
        segment whose sync has failed."""
        self._give_up = give_up
        self._log, self._reader, self._appenders = log, reader, appenders

    def run(self, budget_bytes: int) -> Compacted:
        """Move up to about ``budget_bytes``, and free the segments that are empty."""
        moved = 0
        freed = self._free_empty()
        for victim in self._victims():
            if moved >= budget_bytes:
                break
            if self._fits(victim):
                moved += self._empty(victim, budget_bytes - moved)
        return Compacted(moved, freed + self._free_empty())

    def _victims(self) -> list[Segment]:
        """Choose mostly dead segments, or the emptiest ones of a directory that lacks room; then
        the condemned ones."""
        with self._log.lock:
            log, config, table = self._log, self._log.config, self._log.table
            shares: dict[Segment, float] = {}
            costly: list[Segment] = []
            for directory in (each for each in log.directories if not each.failed):
                shares |= (own := mostly_dead(table, directory.number, config.compact_below))
                if not own and log.is_short(directory):
                    costly += emptiest(table, directory.number, config.compact_at_most)
            chosen = victims(shares, config.compact_below, table.next_incarnation) + costly
            condemned = filter(log.is_healthy, table.condemned.values())
            return chosen + [each for each in condemned if each.is_settled and each not in chosen]

    def _fits(self, victim: Segment) -> bool:
        """Return whether there is room to move the whole segment; a part would free nothing."""
        with self._log.lock:
            table = self._log.table
            entries = victim.records + table.needed_entries(victim)
            batches = 2 + victim.live_bytes // _STEP_BYTES + entries // layout.MAX_ENTRIES_PER_BATCH
            headers = entries * layout.ENTRY.itemsize + batches * self._log.config.stripe_bytes
            room = self._appenders[victim.directory].room_for_moves()
            return victim.live_bytes + padded(headers) <= room

    def _empty(self, victim: Segment, budget_bytes: int) -> int:
        """Move a segment's live records within the budget, and return the bytes moved."""
        if victim.records and failure_of(make_whole, self._log, victim):
            return 0
        moved = 0
        refused: set[int] = set()
        while moved < budget_bytes:
            with self._log.lock:
                chosen = self._choose(victim, budget_bytes - moved, refused)
            if not chosen:
                if not refused:
                    self._carry_shadows(victim)
                    self._carry_marks(victim)
                return moved
            step = self._move(victim, chosen, refused)
            if step < 0:
                return moved
            moved += step
        return moved

    def _choose(
        self, victim: Segment, budget_bytes: int, refused: set[int]
    ) -> list[tuple[int, Any]]:
        """Choose the records of one step. Entries are copied, as their list may be reallocated."""
        chosen: list[tuple[int, Any]] = []
        nbytes = 0
        for location, entry in self._log.table.live(victim) if victim.records else ():
            size = padded(int(entry["length"]))
            if location in refused:
                continue
            if chosen and nbytes + size > min(_STEP_BYTES, budget_bytes):
                break
            chosen.append((location, entry.copy()))
            nbytes += size
            if len(chosen) == layout.MAX_ENTRIES_PER_BATCH // 2:
                break
        return chosen

    def _move(self, victim: Segment, chosen: list[tuple[int, Any]], refused: set[int]) -> int:
        """Read records and append them. Return the bytes moved, or -1 if all appends failed."""
        sizes = [padded(int(entry["length"])) for _, entry in chosen]
        buffer = aligned_buffer(sum(sizes))
        base = int(np.frombuffer(buffer, np.uint8).ctypes.data)
        places = [base + sum(sizes[:n]) for n in range(len(sizes))]
        reads = [
            Read(location, place, size)
            for (location, _), place, size in zip(chosen, places, sizes, strict=True)
        ]
        done = self._await(len(reads), lambda ticket: self._reader.start(ticket, reads))
        items: list[tuple[int, Record, int]] = []
        for (location, entry), place, status in zip(chosen, places, done.statuses, strict=True):
            if status is ItemStatus.BAD_CHECKSUM:
                # The record is damaged for good, so it must not keep the segment in use.
                with self._log.lock:
                    self._log.end_record(location)
            elif status is not ItemStatus.OK:
                refused.add(location)
            else:
                record = Record(entry["key"].tobytes(), place, *entry[DESCRIBING].item())
                items.append((location, record, int(entry["sequence"])))
        if not items:
            return 0
        sources, records, sequences = zip(*items, strict=True)
        copies = RecordBatch.checked(records, self._log.config.segment_bytes)
        copies.entries["sequence"] = sequences
        new_run = partial(Pending.of_records, records=copies, durable=True, sources=sources)
        done = self._write(victim, len(copies), new_run)
        moved = 0
        for (location, record, _), status in zip(items, done.statuses, strict=True):
            if status is ItemStatus.OK:
                moved += padded(record.length)
            elif status is not ItemStatus.NOT_FOUND:
                refused.add(location)
        return moved if moved or ItemStatus.NOT_FOUND in done.statuses else -1

    def _carry_shadows(self, victim: Segment) -> None:
        """Write new tombstones for the records in other segments that this segment shadows."""
        with self._log.lock:
            shadows = self._log.table.needed_shadows(victim)
        for first in range(0, len(shadows), layout.MAX_ENTRIES_PER_BATCH):
            part = shadows[first : first + layout.MAX_ENTRIES_PER_BATCH]
            new_run = partial(
                Pending.of_tombstones, indices=range(len(part)), ends=part, exact=True
            )
            done = self._write(victim, len(part), new_run)
            settled = ItemStatus.OK, ItemStatus.NOT_FOUND
            carried = [each for each, s in zip(part, done.statuses, strict=True) if s in settled]
            with self._log.lock:
                left = victim.entries.shadows
                victim.entries.shadows = left[~np.isin(left, carried)]

    def _carry_marks(self, victim: Segment) -> None:
        """Write the segment's marks again, as far as their records live."""
        with self._log.lock:
            pairs = self._log.table.needed_marks(victim)
        needed = np.array([mark for mark, _ in pairs], HELD_ENTRY)
        marks = needed[["key", "sequence", "flags", "stamp"]].tolist()
        new_run = partial(Pending.of_marks, indices=range(len(marks)), marks=marks, exact=True)
        statuses = self._write(victim, len(marks), new_run).statuses if marks else ()
        with self._log.lock:
            victim.entries.marks = needed[np.array(statuses) != ItemStatus.OK]

    def _write(
        self, victim: Segment, count: int, new_run: Callable[[Ticket], Pending]
    ) -> Completion:
        """Append a run of so many items in the victim's directory, and wait."""
        appender = self._appenders[victim.directory]

        def put(ticket: Ticket) -> None:
            appender.put(new_run(ticket))
            appender.pump()

        return self._await(count, put)

    def _await(self, count: int, start: Callable[[Ticket], None]) -> Completion:
        """Call ``start`` with a new ticket under the lock, and wait for the ticket."""
        ended: list[Completion] = []
        with self._log.lock:
            ticket = Ticket(0, count, ended.append)
            start(ticket)
            while not ended:
                self._log.lock.wait()
        return ended[0]

    def _free_empty(self) -> int:
        """Free the empty segments without readers or unconfirmed moves. Return their count."""
        with self._log.lock:
            log, kept = self._log, self._log.unsure_incarnations()
            healthy = [each.number for each in log.directories if not each.failed]
            unused = (each for number in healthy for each in log.table.settled_up_to(number, 0))
            candidates = (s for s in unused if s.incarnation not in kept and self._is_empty(s))
            empty = list(islice(candidates, _FREED_AT_ONCE))
            unsynced = filter(log.is_healthy, log.table.unsynced.values())
            others = [segment for segment in unsynced if segment not in empty]
            for segment in empty:
                segment.holders += 1
        if not empty:
            return 0
        freed = 0
        # Any unsynced segment may hold the replacement of a record.
        stable = all(self._did(segment, lambda s: s.file.sync()) for segment in others)
        for segment in empty:
            done = stable and self._did(segment, self._mark_free)
            with self._log.lock:
                segment.holders -= 1
                if done:
                    self._log.forget(segment)
                    self._log.table.retire(segment)
                    self._log.directories[segment.directory].full = False
                    freed += 1
        return freed

    def _is_empty(self, segment: Segment) -> bool:
        is_used = segment.holders or segment.unfollowed or segment.live_bytes
        return not is_used and not self._log.table.needed_entries(segment)

    def _mark_free(self, segment: Segment) -> None:
        write_superblock(self._log, segment, SegmentState.FREE)

    def _did(self, segment: Segment, work: Callable[[Segment], None]) -> bool:
        if error := failure_of(work, segment):
            with self._log.lock:
                directory = self._log.directories[segment.directory]
                self._log.fail_directory(directory, error, "freeing a segment")
                if segment.state is SegmentState.OPEN:
                    self._give_up(segment)
        return error is None
