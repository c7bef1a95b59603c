"""An appender queues records and tombstones, and writes them in batches to one open segment.

Each directory has one appender for callers and one for compaction. This separates moved records
from new ones and reserves room for moves. Methods run under the log's lock, except ``_run_*`` and
``_skip``: these block in an I/O thread, which takes the lock to report the result.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.batching import Pending, Placed, batch_nbytes, entries_of, pieces_of
from dpu_agent.segments.direct_file import aligned_buffer, failure_of
from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.layout import NO_SUMMARY, PAGE_BYTES, SegmentState
from dpu_agent.segments.locations import MAX_ORDINAL, location_of
from dpu_agent.segments.requests import ItemStatus
from dpu_agent.segments.segment_table import FreeSegment, Segment
from dpu_agent.segments.state import FULL_DISK, LogFolder, LogState, Move, write_superblock
from dpu_agent.segments.summaries import can_have_summary, reserved_bytes, write_summary

BATCH_BYTES = 4 << 20
"""The payload limit of a batch with several records. Longer writes only add latency."""


@dataclass(eq=False, slots=True)
class _Write:
    """A batch that is being written or synced."""

    segment: Segment
    place: layout.BatchPlace
    placed: Sequence[Placed]
    nbytes: int
    entry_count: int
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

    def put(self, item: Pending) -> None:
        """Queue an item for a later batch."""
        self.waiting.append(item)
        self.waiting_bytes += item.nbytes

    def pump(self) -> None:
        """Start writes for the queued items, up to ``write_depth`` at a time."""
        while self.waiting and self.in_flight < self._log.config.write_depth:
            if self.segment is None:
                self._open()
                return
            placed = self._take(self._log.config.segment_bytes - self.segment.commit.given)
            if placed:
                self._write(self.segment, placed)
            elif self._is_full(self.segment):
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

    def room_for_moves(self) -> int:
        """Bytes that compaction can write without a segment becoming free."""
        config = self._log.config
        if self._opening or self._may_open():
            return config.segment_bytes
        return config.segment_bytes - self.segment.commit.given if self.segment else 0

    def _is_full(self, segment: Segment) -> bool:
        """Return whether the first item that is ready does not fit into the segment."""
        room = self._log.config.segment_bytes - segment.commit.given
        first = next((item for item in self.waiting if not self._must_wait(item)), None)
        if first is None:
            return False
        crowded = len(segment.entries) + layout.MAX_ENTRIES_PER_BATCH > MAX_ORDINAL
        placed = Placed(first, self._shadows(first))
        if self._may_open():  # see ``_take``
            room -= reserved_bytes(self._log.config, len(segment.entries) + placed.entry_count)
        return crowded or batch_nbytes([placed]) > room

    def _must_wait(self, item: Pending) -> bool:
        """An append waits for an earlier append of its key, because it must shadow that record."""
        return item.record is not None and item.record.key in self._log.writing

    def _shadows(self, item: Pending) -> tuple[int, ...]:
        """Return the locations of the records that an item ends, so recovery needs no times."""
        log = self._log
        if item.exact or (item.ends and item.record is not None):
            chain = [item.ends]
        elif item.ends:
            chain = log.chain_of(item.ends)
        elif item.record is not None:
            before = log.table.location_of(item.record.key, Life.LIVE, Life.DELETED)
            chain = log.chain_of(before) if before else []
        else:
            chain = []
        if not chain:
            return ()
        return tuple(place for place in self._with_older(chain) if log.table.is_needed(place))

    def _with_older(self, chain: list[int]) -> list[int]:
        """Add the records that ``chain`` shadows with entries that are not durable yet. A crash may
        lose such an entry, and the older record must not reappear."""
        found = list(chain)
        for place in found:
            known = self._log.table.find(place)
            if known is None:
                continue
            segment, entry = known
            is_durable = int(entry["page"]) * PAGE_BYTES < segment.commit.synced_through
            if not is_durable and (older := int(entry["shadow"])) and older not in found:
                found.append(older)
        return found

    def _take(self, room: int) -> list[Placed]:
        """Dequeue the items of the next batch in order, skipping items that must wait."""
        placed: list[Placed] = []
        entries = payload = 0
        nbytes = layout.header_nbytes(0)
        left: deque[Pending] = deque()
        segment = self.segment
        if segment is None or len(segment.entries) + layout.MAX_ENTRIES_PER_BATCH > MAX_ORDINAL:
            return placed
        kept, config = self._kept_for_moves(), self._log.config
        former_entries = len(segment.entries)
        # The last segment keeps no room for a summary, so that none is lacking where it is scarce.
        has_summary = self._may_open()
        while self.waiting:
            item = self.waiting.popleft()
            if self._must_wait(item):
                left.append(item)
                continue
            verdict = self._verdict(item, room - nbytes, kept)
            if verdict is not ItemStatus.OK:
                self.waiting_bytes -= item.nbytes
                item.finish(verdict)
                continue
            each = Placed(item, self._shadows(item))
            entries += each.entry_count
            payload += item.nbytes
            crowded = placed and (payload > BATCH_BYTES or entries > layout.MAX_ENTRIES_PER_BATCH)
            nbytes = layout.header_nbytes(entries) + payload
            summary_bytes = reserved_bytes(config, former_entries + entries) if has_summary else 0
            if crowded or nbytes + summary_bytes > room:
                self.waiting.appendleft(item)
                break
            placed.append(each)
            if item.record is not None:
                self._log.writing.add(item.record.key)
                if item.ends:
                    # Note the copy now: a tombstone of its source in this batch must end it too.
                    ordinal = former_entries + entries - each.entry_count
                    self._log.copies[item.ends] = location_of(segment.incarnation, ordinal)
        self.waiting.extendleft(reversed(left))
        return placed

    def _kept_for_moves(self) -> float:
        """Return the bytes that callers' tombstones must leave free: 0, except in the last segment.
        Compaction needs that room to empty a segment, or no segment would ever be free again."""
        if not self._reserved or self._may_open():
            return 0
        config = self._log.config
        return (1 + config.compact_at_most) / 2 * config.segment_bytes

    def _verdict(self, item: Pending, room: int, kept: float) -> ItemStatus:
        """Return OK if the item is to be written, or else the status with which it fails."""
        table = self._log.table
        if item.ends and item.record is not None and table.life(item.ends) is not Life.LIVE:
            return ItemStatus.NOT_FOUND  # the source of this copy was deleted
        if item.ends and item.record is None and not table.is_needed(item.ends):
            return ItemStatus.NOT_FOUND  # the segment of this tombstone's record was freed
        if kept and room < kept and item.record is None and not item.exact:
            return ItemStatus.NO_SPACE
        return ItemStatus.OK

    def _write(self, segment: Segment, placed: list[Placed]) -> None:
        log = self._log
        entries = entries_of(placed, log.next_sequence)
        log.next_sequence += len(entries)
        nbytes = batch_nbytes(placed)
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
        self.waiting_bytes -= sum(each.item.nbytes for each in placed)
        durable = any(each.item.durable for each in placed)
        write = _Write(segment, place, placed, nbytes, len(entries), durable)
        self.in_flight += 1
        self._directory.writes.submit(lambda: self._run_write(write, entries, synced))

    def _run_write(self, write: _Write, entries: Any, synced: int) -> None:
        failure: OSError | None = None
        skipped = False
        try:
            header = layout.emit_header(write.place, entries, synced, write.nbytes)
            write.segment.file.write(pieces_of(write.placed, header), write.place.offset)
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
        segment.writing -= write.entry_count
        log.counters.written_bytes += write.nbytes
        if segment.commit.broken:
            segment.commit.drop(write.place.offset)
            self._finish(write, ItemStatus.IO_ERROR)
            self._seal_when_idle(segment)
            return
        segment.commit.wrote(write.place.offset, write if write.durable else None)
        if not write.durable:
            self._finish(write, ItemStatus.OK)
        self._sync(segment)
        self._seal_when_idle(segment)

    def _not_written(self, write: _Write, error: OSError, *, skipped: bool) -> None:
        segment = write.segment
        segment.writing -= write.entry_count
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
        rows = write.segment.entries.rows[at : at + write.entry_count]
        rows["life"] = Life.DEAD.value
        if not good:
            rows["shadow"] = 0
        for each in write.placed:
            here = location_of(write.segment.incarnation, at)
            self._settle(each, here, good=good, durable=write.durable)
            at += each.entry_count
            length = 0 if each.item.record is None else each.item.record.length
            each.item.finish(status, here if length and good else 0, length)

    def _settle(self, each: Placed, here: int, *, good: bool, durable: bool) -> None:
        log, item, record = self._log, each.item, each.item.record
        if record is None:
            if good and durable and not item.exact:
                log.bury(item.ends)
            return
        log.writing.discard(record.key)
        if not good:
            log.copies.pop(item.ends, None)
        elif item.ends:
            log.move_record(Move(item.ends, here, record.key))
            log.counters.compacted_bytes += item.nbytes
        else:
            if former := log.table.index.put(record.key, here):
                log.end_record(former)
            log.table.set_life(here, Life.LIVE)
            log.counters.user_bytes += record.length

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
            if item.record is None and item.durable and self._overflow is not None:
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
