"""An appender queues records and tombstones, and writes them in batches to one open segment.

Each directory has one appender for callers and one for compaction. This separates moved records
from new ones and reserves room for moves. Methods run under the log's lock, except ``_run_*`` and
``_skip``: these block in an I/O thread, which takes the lock to report the result.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count, groupby
from typing import Any

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import aligned_buffer, failure_of
from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.layout import MAX_ENTRIES_PER_BATCH, NO_SUMMARY, EntryKind, SegmentState
from dpu_agent.segments.locations import MAX_ORDINAL, incarnation_of, location_of
from dpu_agent.segments.requests import ItemStatus
from dpu_agent.segments.segment_table import FreeSegment, Segment
from dpu_agent.segments.state import FULL_DISK, LogFolder, LogState, write_superblock
from dpu_agent.segments.summaries import can_have_summary, write_summary
from dpu_agent.segments.writes.batching import BatchPlan, Placed
from dpu_agent.segments.writes.pending import Pending
from dpu_agent.segments.writes.shadows import shadows_of


@dataclass(eq=False, slots=True)
class _Write:
    """A batch that is being written or synced."""

    segment: Segment
    place: layout.BatchPlace
    plan: BatchPlan
    nbytes: int
    durable: bool


class Appender:
    """Appends to one directory."""

    def __init__(
        self,
        log: LogState,
        directory: LogFolder,
        kick: Callable[[], None],
        overflow: Appender | None = None,
    ) -> None:
        """``overflow`` is the directory's compaction appender, or None if this is that one."""
        self._log, self._directory, self._overflow = log, directory, overflow
        self._reserved = overflow is None
        self._kick = kick
        self.waiting: deque[Pending] = deque()
        self.waiting_bytes = 0
        self.in_flight = 0
        self.segment: Segment | None = None
        self._opening = False

    @property
    def idle(self) -> bool:
        """Nothing waits, and nothing is being written or opened."""
        return not self.waiting and not self.in_flight and not self._opening

    @property
    def takes_more(self) -> bool:
        """Whether the appender has an open segment or can open one."""
        if self._directory.failed:
            return False
        return self.segment is not None or self._opening or self._may_open()

    @property
    def may_wait(self) -> bool:
        """Whether callers' items stay queued without a segment, because one is about to be free."""
        return self._directory.expects_room and not (self._reserved or self._directory.failed)

    def put(self, item: Pending) -> None:
        """Queue a run for later batches."""
        self.waiting.append(item)
        self.waiting_bytes += item.nbytes

    def pump(self) -> None:
        """Start writes for the queued items, up to ``write_depth`` at a time."""
        while self.waiting and self.in_flight < self._log.config.write_depth:
            if self.segment is None:
                self._open()
                return
            if (plan := self._take(self.segment)).placed:
                self._write(self.segment, plan)
            elif not all(map(self._must_wait, self.waiting)):  # the next item does not fit
                self.seal()
            else:
                return

    def seal(self) -> None:
        """Stop appending to the open segment, and seal it when its writes have ended."""
        segment, self.segment = self.segment, None
        if segment is not None:
            self._seal_when_idle(segment)

    def give_up(self, segment: Segment) -> None:
        """Close an open segment whose sync has failed elsewhere; it may have lost pages."""
        for write in segment.commit.fail():
            self._finish(write, ItemStatus.IO_ERROR)
        if self.segment is segment:
            self.segment = None
        self._seal_when_idle(segment)

    def leave_open(self) -> None:
        """Record the open segment's end, and leave the segment open for the next start."""
        segment, self.segment = self.segment, None
        if segment is not None:
            self._write_end(segment, SegmentState.OPEN)

    @property
    def left_bytes(self) -> int:
        """The room of the present segment, less the queued payloads. It may be negative."""
        size = self._log.config.segment_bytes
        left_bytes = size - self.segment.commit.given if self.segment else size * self._opening
        return left_bytes - self.waiting_bytes

    def room_for_moves(self) -> int:
        """Bytes that compaction can write without a segment becoming free."""
        config = self._log.config
        if self._opening or self._may_open():
            return config.segment_bytes
        return config.segment_bytes - self.segment.commit.given if self.segment else 0

    def _must_wait(self, item: Pending) -> bool:
        """An append waits for an earlier append of its key, because it must shadow that record."""
        return bool(item.keys) and item.keys[0] in self._log.writing

    def _take(self, segment: Segment) -> BatchPlan:
        """Dequeue the items of the next batch in order, skipping items that must wait."""
        log, left = self._log, deque[Pending]()
        room_bytes, former = log.config.segment_bytes - segment.commit.given, len(segment.entries)
        # The last segment keeps no room for a summary, so that none is lacking where it is scarce.
        plan = BatchPlan(log.config, room_bytes, former, self._may_open(), self._kept_for_moves())
        while self.waiting and former + MAX_ENTRIES_PER_BATCH <= MAX_ORDINAL:
            alike, verdict = self._verdict(self.waiting[0], plan)
            if verdict is None:
                left.append(self._pop(alike))
                continue
            if verdict is not ItemStatus.OK:
                self.waiting_bytes -= (refused := self._pop(alike)).nbytes
                refused.finish(verdict)
                continue
            shadows = shadows_of(log, self.waiting[0], alike)
            if fitting := plan.fitting_count(self.waiting[0], shadows):
                item, here = self._pop(fitting), location_of(segment.incarnation, former)
                log.writing.update(item.keys)
                if item.keys:
                    # Note copies now: a tombstone of a source in this batch must end its copy too.
                    log.copies.update(zip(item.ends, count(here + plan.entry_count), strict=False))
                plan.add(item, shadows)
            if fitting < len(shadows.first) or plan.is_full:
                break
        self.waiting.extendleft(reversed(left))
        return plan

    def _pop(self, items: int) -> Pending:
        """Dequeue the first items of the first run."""
        run = self.waiting.popleft()
        if items < len(run):
            self.waiting.appendleft(run.part(items, len(run)))
        return run.part(0, items)

    def _kept_for_moves(self) -> float:
        """Return the bytes that callers' tombstones must leave free: 0, except in the last segment.
        Compaction needs that room to empty a segment, or no segment would ever be free again."""
        if not self._reserved or self._may_open():
            return 0
        config = self._log.config
        return (1 + config.compact_at_most) / 2 * config.segment_bytes

    def _verdict(self, item: Pending, plan: BatchPlan) -> tuple[int, ItemStatus | None]:
        """Return how many of a run's first items fare alike, and how: OK if they are to be written,
        None if they must wait, or else the status with which they fail."""
        table, most = self._log.table, min(len(item), MAX_ENTRIES_PER_BATCH)
        is_there = True
        if item.kind is EntryKind.BLOCK:
            most = self._alike_by_key(item.keys[:most])
            if self._must_wait(item):
                return most, None
            if item.ends:  # the source of a copy may have been deleted
                lives = table.lives(np.array(item.ends[:most], np.int64))
                is_there, most = _first_group((lives == Life.LIVE.value).tolist())
        elif item.ends:  # the segment of a tombstone's record may have been freed
            incarnations = incarnation_of(np.array(item.ends[:most], np.int64)).tolist()
            is_there, most = _first_group(map(table.in_use.__contains__, incarnations))
        if not is_there:
            return most, ItemStatus.NOT_FOUND
        return most, ItemStatus.OK if plan.spares_kept(item) else ItemStatus.NO_SPACE

    def _alike_by_key(self, keys: Sequence[bytes]) -> int:
        """Count the first keys that are all being written, or that are not and all differ."""
        alike = len(keys)
        if not self._log.writing.isdisjoint(keys):
            _, alike = _first_group(map(self._log.writing.__contains__, keys))
        if len(set(keys[:alike])) == alike:
            return alike
        seen: dict[bytes, int] = {}
        return next(row for row, key in enumerate(keys) if seen.setdefault(key, row) != row)

    def _write(self, segment: Segment, plan: BatchPlan) -> None:
        log = self._log
        entries = plan.entries(log.next_sequence)
        log.next_sequence += len(entries)
        nbytes = plan.nbytes
        nbytes += -nbytes % log.config.stripe_bytes  # so no stripe is written twice
        synced = segment.commit.synced_through
        place = layout.BatchPlace(
            log.log_id,
            segment.incarnation,
            segment.commit.begin(nbytes),
            len(segment.entries),
            log.config.segment_bytes,
            segment.revision,
        )
        offsets = layout.payload_offsets(place.offset, entries["length"])
        segment.entries.add(entries, offsets, Life.WRITING)
        segment.writing += len(entries)
        self.waiting_bytes -= plan.payload_bytes
        write = _Write(segment, place, plan, nbytes, any(each.item.durable for each in plan.placed))
        self.in_flight += 1
        self._directory.writes.submit(lambda: self._run_write(write, entries, synced))

    def _run_write(self, write: _Write, entries: Any, synced: int) -> None:
        failure: OSError | None = None
        skipped = False
        try:
            header = layout.emit_header(write.place, entries, synced, write.nbytes)
            write.segment.file.write(write.plan.pages(header, entries), write.place.offset)
        except OSError as error:
            failure = error
            skipped = self._skip(write, synced)
        with self._log.lock:
            self.in_flight -= 1
            if failure is None:
                self._written(write)
            else:
                self._not_written(write, failure, skipped=skipped)
            self._kick()

    def _skip(self, write: _Write, synced: int) -> bool:
        """Write an empty batch in place of a failed one, so that recovery gets past the gap."""
        empty = np.zeros(0, layout.ENTRY)
        header = layout.emit_header(write.place, empty, synced, write.nbytes)
        page = aligned_buffer(len(header))
        page[:] = header
        return failure_of(write.segment.file.write, [page], write.place.offset) is None

    def _written(self, write: _Write) -> None:
        segment, log = write.segment, self._log
        segment.writing -= write.plan.entry_count
        log.counters.written_bytes += write.nbytes
        if segment.commit.broken:
            segment.commit.drop(write.place.offset)
            self._finish(write, ItemStatus.IO_ERROR)
            self._seal_when_idle(segment)
            return
        segment.commit.wrote(write.place.offset, write if write.durable else None)
        if not write.durable:
            if write.plan.payload_bytes:
                end = write.place.offset + write.nbytes
                segment.acknowledged_through = max(segment.acknowledged_through, end)
            self._finish(write, ItemStatus.OK)
        self._sync(segment)
        self._seal_when_idle(segment)

    def _not_written(self, write: _Write, error: OSError, *, skipped: bool) -> None:
        segment = write.segment
        segment.writing -= write.plan.entry_count
        # A copy-on-write file system can run out of space even for a preallocated file.
        full = error.errno in FULL_DISK
        if full:
            self._log.tell_full(self._directory, error)
        else:
            self._log.fail_directory(self._directory, error, "a write")
        self._finish(write, ItemStatus.NO_SPACE if full else ItemStatus.IO_ERROR)
        if skipped and not segment.commit.broken:
            segment.commit.wrote(write.place.offset, None)
        else:
            segment.commit.drop(write.place.offset)
            for lost in segment.commit.fail():
                self._finish(lost, ItemStatus.IO_ERROR)
        if self.segment is segment:
            self.segment = None
        self._sync(segment)
        self._seal_when_idle(segment)

    def _sync(self, segment: Segment) -> None:
        mark = segment.commit.sync_wanted()
        if mark is not None:
            self._directory.upkeep.submit(lambda: self._run_sync(segment, mark))

    def _run_sync(self, segment: Segment, mark: int) -> None:
        failure = failure_of(segment.file.sync)
        if failure is None and (witness := self._log.witness) is not None:
            name = segment.incarnation, segment.revision
            witness.note_synced(segment.directory, int(self._reserved), name, mark)
        with self._log.lock:
            if failure is None:
                for write in segment.commit.synced(mark):
                    self._finish(write, ItemStatus.OK)
                self._sync(segment)
            else:
                self._log.fail_directory(self._directory, failure, "a sync")
                for write in segment.commit.sync_failed():
                    self._finish(write, ItemStatus.IO_ERROR)
                if self.segment is segment:
                    self.segment = None
            self._seal_when_idle(segment)
            self._kick()

    def _finish(self, write: _Write, status: ItemStatus) -> None:
        """Complete all items of a batch with ``status``, and update the index."""
        at = write.place.first_ordinal
        good = status is ItemStatus.OK
        write.segment.has_gaps |= not good
        rows = write.segment.entries.rows[at : at + write.plan.entry_count]
        rows["life"] = Life.DEAD.value
        if not good:
            rows["shadow"] = 0
        for each in write.plan.placed:
            self._log.writing.difference_update(each.item.keys)
            if good:
                each.item.finish(status, self._settle(write, each))
                continue
            for source in each.item.ends if each.item.keys else ():
                self._log.copies.pop(source, None)
            each.item.finish(status)

    def _settle(self, write: _Write, placed: Placed) -> Sequence[int]:
        """Let a written run take effect, and return the locations of its records."""
        log, item = self._log, placed.item
        if item.kind is not EntryKind.BLOCK:
            for location in item.ends if write.durable and not item.exact else ():
                log.bury(location)
            return ()
        first, keys = write.place.first_ordinal + placed.row, item.entries["key"]
        here = location_of(write.segment.incarnation, first) + np.arange(len(item))
        locations: list[int] = here.tolist()
        if item.ends:
            log.move_records(np.array(item.ends, np.int64), here, keys)
            log.counters.compacted_bytes += item.nbytes
            return locations
        formers = log.table.index.put(keys, here)
        for former in formers[log.table.rows_in_use(formers)].tolist():
            log.end_record(former)
        log.table.add_live(write.segment, first, len(item), item.nbytes)
        log.counters.user_bytes += int(item.entries["length"].sum())
        return locations

    def _may_open(self) -> bool:
        kept = 0 if self._reserved else self._log.reserved(self._directory)
        return self._log.segments_left(self._directory) > kept

    def _next_free(self) -> FreeSegment:
        """Choose a free segment file, or the number of a new one."""
        directory, table = self._directory, self._log.table
        free = table.free[directory.number]
        may_grow = self._log.segments_left(directory) > len(free)
        # Prefer a new file to a reserved one: creating a file later may fail.
        if free and (self._reserved or len(free) > self._log.reserved(directory) or not may_grow):
            return free[-1]
        used, others = table.numbers[directory.number], {each.number for each in free}
        others |= directory.claimed
        numbers = count(len(used) + len(others))
        return FreeSegment(next(n for n in numbers if n not in used and n not in others))

    def _open(self) -> None:
        if self._opening:
            return
        failed = self._directory.failed
        if not self._may_open() and self.may_wait:
            return
        if failed or not self._may_open():
            self._refuse(ItemStatus.IO_ERROR if failed else ItemStatus.NO_SPACE)
            return
        free, table = self._next_free(), self._log.table
        if free.file is not None:
            table.free[self._directory.number].remove(free)
        self._opening = True
        self._directory.claimed.add(free.number)
        incarnation, table.next_incarnation = table.next_incarnation, table.next_incarnation + 1
        self._directory.upkeep.submit(lambda: self._run_open(free, incarnation))

    def _run_open(self, free: FreeSegment, incarnation: int) -> None:
        failure: OSError | None = None
        segment: Segment | None = None
        directory = self._directory
        try:
            file = free.file or self._log.create_segment(directory, free.number)
            segment = Segment(directory.number, free.number, incarnation, free.revision, file)
            write_superblock(self._log, segment, SegmentState.OPEN)
        except OSError as error:
            failure = error
        with self._log.lock:
            self._opening = False
            directory.claimed.discard(free.number)
            if segment is not None:
                self._log.table.add(segment)
            if failure is None:
                self.segment = segment
                if free.file is None:
                    self._log.opened(directory)
            else:
                if segment is not None:
                    self._log.table.retire(segment)
                self._log.not_opened(directory, failure)
            self._kick()

    def _refuse(self, status: ItemStatus) -> None:
        """Fail all queued items, except durable tombstones that can use compaction's reserve."""
        waiting, self.waiting = self.waiting, deque()
        self.waiting_bytes = 0
        for item in waiting:
            if item.kind is not EntryKind.BLOCK and item.durable and self._overflow is not None:
                self._overflow.put(item)
            else:
                item.finish(status)

    def _seal_when_idle(self, segment: Segment) -> None:
        """Seal a segment that takes no more appends, if its writes and syncs have ended."""
        if self.segment is segment or segment.state is not SegmentState.OPEN:
            return
        if segment.writing or not segment.commit.idle:
            return
        self._write_end(segment, SegmentState.SEALED)

    def _write_end(self, segment: Segment, state: SegmentState) -> None:
        segment.state = state
        segment.end = segment.commit.written_through
        segment.sealing = True
        self._log.table.note_state(segment)
        may_add = state is SegmentState.SEALED and not self._directory.failed
        adds_summary = may_add and can_have_summary(self._log.config, segment)
        self._directory.upkeep.submit(lambda: self._run_write_end(segment, adds_summary))

    def _run_write_end(self, segment: Segment, adds_summary: bool) -> None:
        log, summary, refusal = self._log, NO_SUMMARY, None
        try:
            summary = write_summary(log.config, segment) if adds_summary else NO_SUMMARY
        except OSError as error:
            refusal = None if error.errno in FULL_DISK else error
        write = partial(write_superblock, summary=summary, is_closed=True)
        failure = failure_of(segment.file.sync) or failure_of(
            write, log, segment, segment.state, segment.end
        )
        with log.lock:
            segment.sealing = False
            if failure is None:
                segment.commit.synced_through = segment.end
                if summary != NO_SUMMARY:
                    segment.entries.shrink()
            else:
                segment.commit.fail()
            if cause := failure or refusal:
                log.fail_directory(self._directory, cause, "sealing a segment")
            log.table.note_state(segment)
            log.lock.notify_all()


def _first_group(flags: Iterable[bool]) -> tuple[bool, int]:
    """Return the first flag, and how many in a row have its value."""
    flag, group = next(groupby(flags))
    return flag, len(list(group))
