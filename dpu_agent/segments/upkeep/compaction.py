"""Compaction appends a segment's live records again, and then frees the segment.

Each directory has a compactor. It blocks the calling thread, while others append and read.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import failure_of
from dpu_agent.segments.entry_list import HELD_ENTRY, copied_entries
from dpu_agent.segments.layout import SegmentState, padded
from dpu_agent.segments.locations import location_of
from dpu_agent.segments.reads.reading import Reader
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import Completion, ItemStatus, Read
from dpu_agent.segments.segment_table import Segment, emptiest, mostly_dead, victims
from dpu_agent.segments.state import LogFolder, LogState, write_superblock
from dpu_agent.segments.summaries import make_whole, whole_rows_of
from dpu_agent.segments.tickets import Ticket
from dpu_agent.segments.upkeep.revival import revive
from dpu_agent.segments.upkeep.span_reader import STEP_BYTES, SpanReader
from dpu_agent.segments.writes.appender import Appender
from dpu_agent.segments.writes.pending import Pending

_FREED_AT_ONCE = 256


@dataclass(frozen=True, slots=True)
class Compacted:
    """The result of one compaction run."""

    moved_bytes: int
    freed_segments: int


class DirectoryRoom(NamedTuple):
    """The space of one directory; all is 0 if its device has failed."""

    segments: int = 0
    """The segments that callers may fill, as far as the disk has room for them."""
    sealed_bytes: int = 0
    """The bytes that the live records of its sealed segments take."""
    free_bytes: int = 0
    """The bytes that callers can still append."""


class Compactor:
    """Compacts one directory. It takes the log's lock, but not across I/O."""

    def __init__(
        self,
        log: LogState,
        directory: LogFolder,
        *,
        reader: Reader,
        for_callers: Appender,
        for_copies: Appender,
        give_up: Callable[[Segment], None],
    ) -> None:
        """``give_up`` closes an open segment whose sync has failed."""
        self._log = log
        self._directory = directory
        self._reader = reader
        self._for_callers = for_callers
        self._appender = for_copies
        self._give_up = give_up
        self._spans = SpanReader()
        self.running = threading.RLock()
        """Is held during a run, and by work that no run may overlap."""

    def room(self) -> DirectoryRoom:
        """Return the directory's space."""
        log = self._log
        directory = self._directory
        with log.lock:
            if directory.failed:
                return DirectoryRoom()
            segments = log.segments_of(directory)
            segments -= log.reserved(directory)
            unused = segments - len(log.table.numbers[directory.number]) - len(directory.claimed)
            free_bytes = max(unused, 0) * log.config.segment_bytes + self._for_callers.left_bytes
            sealed_bytes = log.table.sealed[directory.number].taken_bytes
            return DirectoryRoom(max(segments, 0), sealed_bytes, max(free_bytes, 0))

    def expect_room(self, *, is_expected: bool) -> None:
        """Let appends wait for the next free segment, or refuse those that wait."""
        if is_expected != self._directory.expects_room:
            with self._log.lock:
                self._directory.expects_room = is_expected
                self._pump()

    def _pump(self) -> None:
        self._for_callers.pump()
        self._appender.pump()
        self._log.lock.notify_all()

    def sealed(self) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return the incarnations of the sealed segments that may be freed, and their bytes."""
        with self._log.lock:
            incarnations, taken = self._log.table.sealed[self._directory.number].arrays()
            unsure = self._log.unsure_incarnations()
        if not unsure and not self._directory.failed:
            return incarnations, taken
        may_go = ~np.isin(incarnations, list(unsure)) & (not self._directory.failed)
        return incarnations[may_go], taken[may_go]

    def candidate(self, incarnation: int, dropped_bytes: int) -> Segment | None:
        """Return a segment if it is worth emptying now, once so many of its bytes are dropped."""
        config = self._log.config
        with self._log.lock:
            segment = self._log.table.in_use.get(incarnation)
            if segment is None or not segment.is_settled or segment.holders:
                return None
            left_bytes = self._log.table.weight(segment) - dropped_bytes
            most_bytes = config.compact_at_most * config.segment_bytes
            fits = segment.live_bytes - dropped_bytes <= self._appender.room_for_moves()
            return segment if fits and left_bytes < most_bytes else None

    def drop(self, victim: Segment, locations: NDArray[np.int64]) -> None:
        """Delete records without tombstones. They may reappear until their segment is freed."""
        with self._log.lock:
            was_live = self._log.table.delete_in(victim, locations)
            if not was_live.all():  # the others may have moved
                self._log.mark_deleted(locations[~was_live].tolist())

    def reclaim(self, victim: Segment) -> Compacted:
        """Copy one step's records out of a settled segment, and free the empty segments."""
        with self.running:
            is_due = victim.incarnation in self._log.table.in_use and not self._directory.failed
            moved = self._empty(victim, 1, STEP_BYTES) if is_due and self._fits(victim) else 0
            return Compacted(moved, 0 if moved else self._free_empty())

    def vacate(self, victim: Segment) -> Compacted:
        """Do one step to free any segment. An open one is sealed once the copies have room."""
        with self._log.lock:
            for appender in (self._for_callers, self._appender):
                if appender.segment is victim and self._log.segments_left(self._directory):
                    appender.seal()
                    self._pump()
            is_settled = victim.is_settled
        return self.reclaim(victim) if is_settled else Compacted(0, 0)

    def sync(self, segment: Segment) -> bool:
        """Sync a segment's file, and return whether that has worked."""
        return self._did(segment, lambda each: each.file.sync())

    def run(self, budget_bytes: int, *, is_costly: bool = True) -> Compacted:
        """Move up to about ``budget_bytes`` out of segments of its own choice, and free them."""
        with self.running:
            moved = 0
            freed = self._free_empty()
            for victim in self._victims(is_costly=is_costly):
                if moved >= budget_bytes:
                    break
                if self._fits(victim):
                    moved += self._empty(victim, budget_bytes - moved, budget_bytes - moved)
            return Compacted(moved, freed + self._free_empty())

    def revive(self) -> None:
        """Return the directory to service, if it was full or had failed and works again."""
        with self.running:
            revive(self._log, self._directory)

    def _victims(self, *, is_costly: bool) -> list[Segment]:
        """Choose mostly dead segments, or else the emptiest ones if room is short and the cost is
        allowed; then the condemned ones."""
        config = self._log.config
        table = self._log.table
        number = self._directory.number
        with self._log.lock:
            if self._directory.failed:
                return []
            shares = mostly_dead(table, number, config.compact_below)
            chosen = victims(shares, config.compact_below, table.next_incarnation)
            if is_costly and not chosen and self._log.is_short(self._directory):
                chosen = emptiest(table, number, config.compact_at_most)
            condemned = [each for each in table.condemned.values() if each.directory == number]
            return chosen + [each for each in condemned if each.is_settled and each not in chosen]

    def _fits(self, victim: Segment) -> bool:
        """Return whether there is room to move the whole segment; a part would free nothing."""
        config = self._log.config
        with self._log.lock:
            if self._log.segments_left(self._directory) > 1:
                return True
            entries = victim.records + self._log.table.needed_entries(victim)
            steps = min(victim.records, 2 * config.segment_bytes // STEP_BYTES)
            batches = 2 + steps + entries // layout.MAX_ENTRIES_PER_BATCH
            headers = entries * layout.ENTRY.itemsize + batches * config.stripe_bytes
            return victim.live_bytes + padded(headers) <= self._appender.room_for_moves()

    def _empty(self, victim: Segment, enough_bytes: int, most_bytes: int) -> int:
        """Move a segment's live records in steps until enough have moved; return their bytes."""
        if victim.records and failure_of(make_whole, self._log, victim):
            return 0
        moved = 0
        with self._log.lock:
            rows = victim.entries.rows
            left = victim.entries.live_rows()
        if len(left):  # a record whose key is lost cannot be copied
            left = left[rows["kind"][left] == layout.EntryKind.BLOCK.value]
        while len(left) and moved < enough_bytes:
            sizes = layout.page_bytes_of(rows["length"][left[: layout.MAX_ENTRIES_PER_BATCH]])
            count = max(1, int(sizes.cumsum().searchsorted(most_bytes - moved, "right")))
            has_moved = self._move(victim, left[:count])
            if has_moved is None:
                return moved
            moved += int(sizes[: len(has_moved)][has_moved].sum())
            left = left[len(has_moved) :]
        if not victim.records:
            self._carry_shadows(victim)
            self._carry_marks(victim)
        return moved

    def _move(self, victim: Segment, ordinals: NDArray[np.intp]) -> NDArray[np.bool_] | None:
        """Copy the first records. Return which of them have moved; None if all appends failed."""
        with whole_rows_of(self._log, victim) as rows:
            entries = rows.take(ordinals)
        addresses, is_sound = self._spans.read(victim.file, entries)
        entries = entries[: len(addresses)]
        locations = location_of(victim.incarnation, 0) + ordinals[: len(addresses)]
        if not is_sound.all():
            columns = (
                each[~is_sound].tolist() for each in (locations, addresses, entries["length"])
            )
            is_sound[~is_sound] = self._repair([*map(Read, *columns)])
        if not is_sound.any():
            return is_sound
        copies = RecordBatch(copied_entries(entries.compress(is_sound)), addresses[is_sound])
        sources = locations[is_sound].tolist()
        victim.copied += sources
        new_run = partial(Pending.of_records, records=copies, durable=True, sources=sources)
        done = self._write(len(copies), new_run)
        has_moved = is_sound.copy()
        has_moved[is_sound] = done.have(ItemStatus.OK)
        return has_moved if has_moved.any() or ItemStatus.NOT_FOUND in done.statuses else None

    def _repair(self, reads: Sequence[Read]) -> NDArray[np.bool_]:
        """Read records again as callers do, with the help of parity; return which are sound."""
        done = self._await(len(reads), lambda ticket: self._reader.start(ticket, reads))
        with self._log.lock:
            for read, status in zip(reads, done.statuses, strict=True):
                if status is ItemStatus.BAD_CHECKSUM:
                    # The record is damaged for good, so it must not keep the segment in use.
                    self._log.end_record(read.location)
        return done.have(ItemStatus.OK)

    def _carry_shadows(self, victim: Segment) -> None:
        """Write new tombstones for the records in other segments that this segment shadows."""
        with self._log.lock:
            shadows = self._log.table.needed_shadows(victim)
        for first in range(0, len(shadows), layout.MAX_ENTRIES_PER_BATCH):
            part = shadows[first : first + layout.MAX_ENTRIES_PER_BATCH]
            new_run = partial(
                Pending.of_tombstones, indices=range(len(part)), ends=part, exact=True
            )
            done = self._write(len(part), new_run)
            settled = ItemStatus.OK, ItemStatus.NOT_FOUND
            carried = [each for each, s in zip(part, done.statuses, strict=True) if s in settled]
            with self._log.lock:
                left = victim.entries.shadows
                victim.entries.shadows = left[~np.isin(left, carried)]

    def _carry_marks(self, victim: Segment) -> None:
        """Write the segment's marks again, as far as their records live."""
        if not len(victim.entries.marks):
            return
        with self._log.lock:
            pairs = self._log.table.needed_marks(victim)
        needed = np.array([mark for mark, _ in pairs], HELD_ENTRY)
        marks = needed[["key", "sequence", "flags", "stamp"]].tolist()
        new_run = partial(Pending.of_marks, indices=range(len(marks)), marks=marks, exact=True)
        statuses = self._write(len(marks), new_run).statuses if marks else ()
        with self._log.lock:
            victim.entries.marks = needed[np.array(statuses) != ItemStatus.OK]

    def _write(self, count: int, new_run: Callable[[Ticket], Pending]) -> Completion:
        """Append a run of so many items, and wait."""

        def put(ticket: Ticket) -> None:
            self._appender.put(new_run(ticket))
            self._appender.pump()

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
            unused = (
                () if self._directory.failed else log.table.settled_up_to(self._directory.number, 0)
            )
            candidates = (s for s in unused if s.incarnation not in kept and self._is_empty(s))
            empty = list(islice(candidates, _FREED_AT_ONCE))
            unsynced = filter(log.is_healthy, log.table.unsynced.values())
            others = [
                each
                for each in unsynced
                if each.acknowledged_through > each.commit.synced_through and each not in empty
            ]
            for segment in empty:
                segment.holders += 1
        if not empty:
            return 0
        freed = 0
        # A record that was appended without a sync may be the replacement of one of theirs.
        stable = all(map(self.sync, others))
        for segment in empty:
            done = stable and self._did(segment, self._mark_free)
            with self._log.lock:
                segment.holders -= 1
                if done:
                    self._log.forget(segment)
                    self._log.table.retire(segment)
                    self._log.directories[segment.directory].full = False
                    freed += 1
                self._pump()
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
