"""The state that all parts of an open log share. Access it only under ``LogState.lock``."""

from __future__ import annotations

import errno
import logging
import os
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.mappings import remove_keys
from dpu_agent.segments.config import SegmentLogConfig, reserved_of
from dpu_agent.segments.direct_file import SegmentFile, aligned_pages
from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.io_queue import JobQueue
from dpu_agent.segments.layout import PAGE_BYTES, SegmentState, Superblock
from dpu_agent.segments.requests import Usage
from dpu_agent.segments.segment_table import Segment, SegmentTable, unsure_lives
from dpu_agent.segments.start.revision_witness import RevisionWitness
from dpu_agent.segments.tickets import TicketDesk
from dpu_agent.segments.volume import Volume

_ROOM_ON_DISK = "make room on the disk, or lower capacity_bytes"
_MORE_DESCRIPTORS = "raise the limit of open files (ulimit -n; LimitNOFILE= of a systemd unit)"
FULL_DISK = (errno.ENOSPC, errno.EDQUOT)
"""Error numbers of a full disk or quota."""
WANTED_FOR_FILES = {
    **dict.fromkeys(FULL_DISK, _ROOM_ON_DISK),
    errno.EMFILE: _MORE_DESCRIPTORS,
    errno.ENFILE: _MORE_DESCRIPTORS,
}
"""Remedies for errors that mean a lack of space or descriptors, not a failed device."""
_log = logging.getLogger(__name__)


def left_for_others_bytes(room_bytes: int) -> int:
    """Return the part of a disk's room that segments leave, above all to the catalogue.

    It has the default catalogue twice, for a copy. Large disks list more blocks.
    """
    return max(min(room_bytes // 8, 512 << 20), room_bytes // 1024)


@dataclass(eq=False, slots=True)
class LogFolder:
    """One directory of an open log, with its I/O queues."""

    number: int
    volume: Volume
    reads: JobQueue
    writes: JobQueue
    upkeep: JobQueue
    """The queue that opens, syncs and seals segments."""
    failed: bool = False
    """Whether the device has failed, so that nothing is appended until it works again."""
    error_number: int = 0
    """The errno that last made the directory full or failed."""
    claimed: set[int] = field(default_factory=set)
    """The numbers of the segments that are being opened."""
    full: bool = False
    """Whether Linux refused another segment file although ``capacity_bytes`` allows one."""
    full_is_told: bool = False
    """Whether the lack of room was logged and has not ended since."""
    expects_room: bool = False
    """Whether a segment is about to be freed, so that appends wait instead of being refused."""
    sharers: int = 1
    """The number of the log's directories on this disk, which share its free room."""


@dataclass(slots=True)
class Counters:
    """The counters of ``Usage``, since the log was opened."""

    user_bytes: int = 0
    written_bytes: int = 0
    compacted_bytes: int = 0
    checksum_failures: int = 0
    io_errors: int = 0


class Moves(NamedTuple):
    """Records of one segment that compaction has copied."""

    olds: list[int]
    news: list[int]
    keys: list[bytes]


@dataclass(eq=False, slots=True)
class LogState:
    """The log in memory."""

    config: SegmentLogConfig
    log_id: bytes
    lock: threading.Condition
    table: SegmentTable
    directories: list[LogFolder]
    desk: TicketDesk
    writing: set[bytes] = field(default_factory=set)
    """Keys with an unfinished append. Another append of such a key waits."""
    copies: dict[int, int] = field(default_factory=dict)
    """Maps a location to its copy, from the start of the move until the old segment is freed."""
    moved: list[Moves] = field(default_factory=list)
    counters: Counters = field(default_factory=Counters)
    next_sequence: int = 1
    read_failure: str = ""
    """The place and cause of the last failed read, until it is asked for."""
    losses: set[tuple[int, int]] = field(default_factory=set)
    """Incarnation and offset of each record that a read has found beyond repair. The offset 0
    stands for the entries that a segment lacked when the log was opened, and the incarnation 0 for
    whole files."""
    witness: RevisionWitness | None = None

    def close_files(self) -> None:
        """Close all segment files."""
        files = [segment.file for segment in self.table.in_use.values()]
        files += [free.file for each in self.table.free for free in each if free.file is not None]
        for file in files:
            with suppress(OSError):
                file.close()

    def segments_left(self, directory: LogFolder) -> int:
        """Return how many more segments may be opened, in free files or new ones."""
        free = len(self.table.free[directory.number])
        if directory.full:
            return free
        used = len(self.table.numbers[directory.number]) + len(directory.claimed)
        return max(self.config.segments_per_directory - used, free)

    def reserved(self, directory: LogFolder) -> int:
        """Return how many of those are kept for compaction and for tombstones."""
        used = len(self.table.numbers[directory.number]) + len(directory.claimed)
        return reserved_of(used + self.segments_left(directory))

    def segments_of(self, directory: LogFolder) -> int:
        """Return how many segments a directory can have, given the free space on its disk."""
        used = len(self.table.numbers[directory.number]) + len(directory.claimed)
        if directory.failed:
            return used
        free = len(self.table.free[directory.number])
        if self.segments_left(directory) == free:
            return used + free
        fit = self.room_bytes(directory) // directory.sharers // self.config.segment_bytes
        return used + free + min(self.segments_left(directory) - free, fit)

    def room_bytes(self, directory: LogFolder) -> int:
        """Return the room of a directory's disk for new segments, without that of other files."""
        number, free_bytes = directory.number, directory.volume.room_bytes()
        files = len(self.table.numbers[number]) + len(self.table.free[number])
        whole_bytes = free_bytes + files * self.config.segment_bytes * directory.sharers
        return max(free_bytes - left_for_others_bytes(whole_bytes), 0)

    def create_segment(self, directory: LogFolder, number: int) -> SegmentFile:
        """Create a file within ``room_bytes``, or raise ``OSError``. Needs no lock."""
        # On a disk without any room, Linux names the cause.
        if self.room_bytes(directory) < self.config.segment_bytes <= directory.volume.room_bytes():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return directory.volume.create_segment(number, self.config.segment_bytes)

    def is_short(self, directory: LogFolder) -> bool:
        """Whether a directory has so few segments left that costly compaction is justified."""
        few = max(self.config.spare_segments // 2, self.reserved(directory))
        return self.segments_left(directory) <= few

    def is_healthy(self, segment: Segment) -> bool:
        """Whether a segment's device has not failed."""
        return not self.directories[segment.directory].failed

    def unsure_incarnations(self) -> set[int]:
        """Return the segments that must not be freed, because records that replace theirs were
        never synced on a device that has failed."""
        failed = (each for each in self.table.unsynced.values() if not self.is_healthy(each))
        return {incarnation for segment in failed for incarnation in unsure_lives(segment)}

    def chain_of(self, location: int) -> list[int]:
        """Return a location and all later copies of its record. A delete must end them all."""
        chain = [location]
        while chain[-1] in self.copies:
            chain.append(self.copies[chain[-1]])
        return chain

    def mark_deleted(self, locations: Sequence[int]) -> list[Segment | None]:
        """End records in memory, and note that their tombstones are not durable yet.

        Return each one's segment, or None if it needs no tombstone.
        """
        deleted = self.table.delete_neighbours(set(locations).difference(self.copies))
        return [deleted.get(each) or self._mark_one_deleted(each) for each in locations]

    def _mark_one_deleted(self, location: int) -> Segment | None:
        found, lives = self.table.find(location), map(self.table.life, self.chain_of(location))
        if found is None or {Life.LIVE, Life.WRITING, Life.DELETED}.isdisjoint(lives):
            return None
        self.end_record(location, Life.DELETED)
        return found[0]

    def bury(self, location: int) -> None:
        """Note that a deleted record's tombstone has become durable."""
        for place in self.chain_of(location):
            if self.table.life(place) is Life.DELETED:
                self.table.set_life(place, Life.DEAD)

    def end_record(self, location: int, life: Life = Life.DEAD) -> None:
        """Give a record's last written copy this state. The earlier ones are DEAD."""
        chain = self.chain_of(location)
        written = [place for place in chain if self.table.life(place) is not Life.WRITING]
        for place in written:
            self.table.set_life(place, life if place == written[-1] else Life.DEAD)

    def move_records(self, olds: NDArray[np.int64], news: NDArray[np.int64], keys: Any) -> None:
        """Let finished copies take the place of their records, unless those have ended for good."""
        lives = self.table.lives(olds)
        is_live = lives == Life.LIVE.value
        has_moved = is_live | (lives == Life.DELETED.value)
        if has_moved.any():
            self.table.hand_over(olds[has_moved], news[has_moved])
            self.table.index.put(keys[has_moved], news[has_moved])
        if is_live.any():
            self.moved.append(Moves(*(each[is_live].tolist() for each in (olds, news, keys))))

    def forget(self, segment: Segment) -> None:
        """Remove the notes on the copies of a segment that is being freed."""
        remove_keys(self.copies, segment.copied)

    def not_opened(self, directory: LogFolder, error: OSError) -> None:
        """Mark a directory as full or as failed after a segment could not be opened."""
        if error.errno in WANTED_FOR_FILES:
            directory.full = True
            self.tell_full(directory, error)
        else:
            self.fail_directory(directory, error, "opening a segment")

    def tell_full(self, directory: LogFolder, error: OSError) -> None:
        """Warn once that a directory cannot grow to ``capacity_bytes``."""
        if directory.full_is_told:
            return
        directory.full_is_told, directory.error_number = True, error.errno or 0
        _log.warning(
            "%s: there is no room for files of capacity_bytes (%s), so blocks are evicted "
            "earlier; %s",
            directory.volume.name,
            error.strerror,
            WANTED_FOR_FILES[error.errno or 0],
        )

    def opened(self, directory: LogFolder) -> None:
        """Note that a new file could be made."""
        if directory.full_is_told:
            directory.full_is_told = False
            _log.info("%s: there is room for more files again", directory.volume.name)

    def fail_directory(self, directory: LogFolder, error: OSError, doing: str) -> None:
        """Stop appending to a directory whose device has failed. Reads continue."""
        self.counters.io_errors += 1
        if not directory.failed:
            directory.failed, directory.error_number = True, error.errno or 0
            _log.error(
                "%s: %s failed (%s); nothing is appended there until it works again. Check the "
                "device and its mount",
                directory.volume.name,
                doing,
                error,
            )


def write_superblock(
    log: LogState, segment: Segment, state: SegmentState, end: int = 0, **more: Any
) -> None:
    """Write a segment's next superblock beside the current one, and sync it. Needs no lock.

    ``more`` has further fields of ``Superblock``.
    """
    size, revision = log.config.segment_bytes, segment.revision + 1
    superblock = Superblock(state, size, log.log_id, segment.incarnation, revision, end, **more)
    page = aligned_pages(PAGE_BYTES).data
    page[:] = superblock.emit()
    segment.file.write([page], superblock.page)
    segment.revision, segment.summary = revision, superblock.summary
    segment.file.sync()
    if log.witness is not None:
        log.witness.add(1)


def usage_of(log: LogState) -> Usage:
    """Compute a log's use of space. The caller must hold the lock."""
    table, config = log.table, log.config
    capacity = sum(map(log.segments_of, log.directories)) * config.segment_bytes
    unwritten = sum(
        config.segment_bytes - segment.commit.given
        for segment in table.unsynced.values()
        if segment.state is SegmentState.OPEN and log.is_healthy(segment)
    )
    used = len(table.in_use) * config.segment_bytes - unwritten
    return Usage(
        capacity_bytes=capacity,
        live_bytes=table.live_bytes,
        dead_bytes=used - table.live_bytes,
        free_bytes=max(capacity - used, 0),
        records=table.records,
        **asdict(log.counters),
        failed_directories=tuple(d.volume.name for d in log.directories if d.failed),
        sealed_share=_sealed_share(log),
    )


def _sealed_share(log: LogState) -> float:
    table = log.table
    healthy = [table.sealed[each.number] for each in log.directories if not each.failed]
    unsure = [
        table.in_use[incarnation]
        for incarnation in log.unsure_incarnations()
        if any(incarnation in each for each in healthy)
    ]
    count = sum(map(len, healthy)) - len(unsure)
    taken_bytes = sum(each.taken_bytes for each in healthy) - sum(map(table.taken_bytes, unsure))
    return taken_bytes / (count * table.segment_bytes) if count else 1.0
