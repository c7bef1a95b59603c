"""The API of the segment log: append, read, delete, poll and compact."""

from __future__ import annotations

import contextlib
import errno
import resource
import secrets
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.entry_list import DESCRIBING, Life
from dpu_agent.segments.io_queue import IoQueue, Workers
from dpu_agent.segments.layout import MAX_ENTRIES_PER_BATCH, EntryFlags
from dpu_agent.segments.locations import NOWHERE, incarnation_of
from dpu_agent.segments.parity.striped_volume import StripedVolume
from dpu_agent.segments.reads.cursor import LiveRecords, SegmentCursor, TellUnlisted, with_stamps
from dpu_agent.segments.reads.reading import Reader
from dpu_agent.segments.reads.segment_map import SegmentMap
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import Advance, Completion, ItemStatus, Kept, Read, Record, Usage
from dpu_agent.segments.segment_table import Segment
from dpu_agent.segments.start import opening
from dpu_agent.segments.start.finding import found_state
from dpu_agent.segments.start.revision_witness import RevisionWitness
from dpu_agent.segments.state import LogState, Moves, usage_of
from dpu_agent.segments.tickets import Ticket
from dpu_agent.segments.upkeep.compaction import Compacted, Compactor
from dpu_agent.segments.upkeep.scrubbing import ScrubProgress, TellDamaged, scrub
from dpu_agent.segments.upkeep.wiping import Unwanted, Wiper
from dpu_agent.segments.volume import DirectoryVolume, Volume, VolumeOpener
from dpu_agent.segments.writes.appender import Appender
from dpu_agent.segments.writes.pending import Pending
from kvlane.errors import ConfigError, StorageError

_LEAST_SHARE_BYTES = 4 << 20
"""An append is divided among the directories, but into no shorter parts."""
_CLOSE_TIMEOUT_S = 60.0
_THREADS = Workers()
_SEQUENCE_GAP_BITS = 40
"""A crash may take the newest records. Each opening skips a random count of sequence numbers, so
that no later record has one of theirs: backups tell two writes of a key apart by it."""


class SegmentLog:
    """Stores blocks in files. Any thread may call any method.

    A location is valid until its record is deleted. After compaction moves a record, the old
    location stays valid for two calls of ``moved``: one reports the move, the next confirms it.
    """

    def __init__(self, log: LogState) -> None:
        """Use ``open``."""
        self._log, self.config = log, log.config
        volume = log.directories[0].volume
        self.stripes = volume if isinstance(volume, StripedVolume) else None
        directories = log.directories
        self._for_compaction = [Appender(log, directory, self._kick) for directory in directories]
        self._for_callers = [
            Appender(log, directory, self._kick, spare)
            for directory, spare in zip(directories, self._for_compaction, strict=True)
        ]
        self._turns = list(range(len(directories)))
        self._reader = Reader(log)
        self.compactors = [
            Compactor(
                log,
                directory,
                reader=self._reader,
                for_callers=self._for_callers[directory.number],
                for_copies=self._for_compaction[directory.number],
                give_up=self._give_up,
            )
            for directory in directories
        ]
        self._told: list[Moves] = []
        self._held: Counter[int] = Counter()
        self._map: SegmentMap | None = None
        self._closed = False

    @classmethod
    def open(
        cls,
        config: SegmentLogConfig,
        open_volume: VolumeOpener = DirectoryVolume,
        workers: Workers = _THREADS,
        witness: RevisionWitness | None = None,
    ) -> SegmentLog:
        """Lock the directories and recover their records. Raises ``ConfigError``, ``StorageError``
        or ``StorageFormatError``."""
        opening.check_descriptors(config, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        with contextlib.ExitStack() as undo:
            volumes: list[Volume] = []
            for path in [None] if config.parity else config.directories:
                volumes.append(
                    open_volume(path, config.direct) if path else StripedVolume(config, open_volume)
                )
                undo.callback(volumes[-1].close)
            try:
                log = _recovered(config, volumes, workers, witness, undo)
            except OSError as error:
                raise StorageError(f"the log cannot be opened: {error}") from error
            undo.pop_all()
        return log

    def open_map(self) -> SegmentMap:
        """Return the map by which compiled code reads records. Its readers end before ``close``."""
        with self._log.lock:
            table = self._log.table
            self._map = segments = SegmentMap(table.in_use.values())
            table.on_add, table.on_retire = segments.put, segments.remove
        if self.stripes is not None:
            self.stripes.call_before_close(segments.await_submits)
            self._follow_losses()
        return segments

    def cursor(self, tell: TellUnlisted = lambda _: None, life: Life = Life.LIVE) -> SegmentCursor:
        """Return a cursor over the live records, or over those with another ``life``."""

        def on_loss(records: int) -> None:
            self._reader.on_loss()
            tell(records)

        return SegmentCursor(self._log, on_loss, life)

    def listed(self, tell: TellUnlisted = lambda _: None) -> Iterator[LiveRecords]:
        """Yield all records of a cursor, with their stamps."""
        return with_stamps(self._log, self.cursor(tell).rest())

    def records(self) -> Iterator[Kept]:
        """Return all live records, including the recovered ones."""
        kept = (each for part in self.listed() for each in _kept_in(part))
        return iter({each.key: each for each in kept}.values())

    def fetch(self, records: Sequence[Record]) -> Sequence[ItemStatus]:
        """Read records by key, and wait. One with another checksum or length is NOT_FOUND."""
        ended: list[Completion] = []
        with self._log.lock:
            self._require_open()
            reads = []
            locations = self._log.table.locations_of([each.key for each in records], Life.LIVE)
            for each, location in zip(records, locations, strict=True):
                found = self._log.table.find(location)
                is_same = found and found[1][DESCRIBING[:2]].item() == (each.length, each.checksum)
                reads.append(Read(location if is_same else NOWHERE, each.address, each.length))
            self._reader.start(Ticket(0, len(reads), ended.append), reads)
            self._log.lock.wait_for(lambda: ended or not reads)
        return ended[0].statuses if reads else ()

    def scrub(
        self,
        advance: Advance,
        tell: TellDamaged = lambda _: None,
        progress: ScrubProgress | None = None,
    ) -> Counter[str]:
        """Check all records, headers and parity, and mend them as far as parity can. It blocks."""
        progress = progress or ScrubProgress()
        try:
            if self.stripes is None:
                counts = scrub(self._log, advance, tell, progress)
            else:
                before = self.stripes.directories.repaired_pages
                self.stripes.check_files()
                counts = scrub(self._log, advance, tell, progress)
                counts["repaired_pages"] = self.stripes.directories.repaired_pages - before
        except OSError as error:
            raise StorageError(f"scrubbing has failed ({error}); check the devices") from error
        with self._log.lock:
            for appender in (*self._for_callers, *self._for_compaction):
                if appender.segment in self._log.table.condemned.values():
                    appender.seal()
        return counts

    def wipe(self, is_unwanted: Unwanted, advance: Advance, wake: Callable[[], None]) -> int:
        """Remove the bytes of deleted records from the files; see ``Wiper``. It blocks."""
        rewritten = Wiper(self._log, self.compactors, advance, wake).run(is_unwanted)
        if self.stripes is not None and self.stripes.directories.lost:
            raise StorageError("a directory is lost; erase or replace its device, and rebuild it")
        return rewritten

    @property
    def losses(self) -> int:
        """A number that grows whenever the opening or a read finds new damage beyond repair."""
        return len(self._log.losses)

    def call_on_loss(self, listener: Callable[[], None]) -> None:
        """Tell of each new damaged record before its read ends, and so before it is dropped."""
        self._reader.on_loss = listener

    def append(self, records: Sequence[Record], *, durable: bool) -> int:
        """Start to append records, and return a ticket. A record replaces any other of its key. The
        ticket completes after the sync if ``durable``, otherwise after the write."""
        batch = RecordBatch.checked(records, self._log.config.max_block_bytes)
        with self._log.lock:
            self._require_open()
            ticket = self._log.desk.open(len(batch))
            run, first = Pending.of_records(ticket, batch, durable=durable), 0
            share_bytes = max(-(-run.nbytes // len(self._for_callers)), _LEAST_SHARE_BYTES)
            while first < len(run):
                last = int(run.payload_ends.searchsorted(run.payload_bytes(first) + share_bytes))
                self._put(self._choose_appender(), run.part(first, last + 1))
                first = last + 1
            self._kick()
            return ticket.number

    def read(self, reads: Sequence[Read]) -> int:
        """Start to read records, and return a ticket. OK means that the checksum was verified."""
        with self._log.lock:
            self._require_open()
            ticket = self._log.desk.open(len(reads))
            self._reader.start(ticket, reads)
            return ticket.number

    def delete(self, locations: Sequence[int], *, durable: bool) -> int:
        """Delete records at once, start to write their tombstones, and return a ticket.

        With ``durable`` the ticket completes after the sync. Otherwise the records may reappear
        after a crash, or at the next ``open`` if the log had no room for the tombstones.
        """
        with self._log.lock:
            self._require_open()
            return self._end(locations, durable=durable)

    def bury(self, keys: Sequence[bytes]) -> int:
        """Start to make earlier deletes of these keys durable, and return a ticket. It has one item
        for each key that could still reappear, or one NOT_FOUND item if no key could."""
        with self._log.lock:
            self._require_open()
            places = self._log.table.locations_of(keys, Life.DELETED)
            return self._end([*filter(None, places)] or [NOWHERE], durable=True)

    def mark(self, keys: Sequence[bytes]) -> int:
        """Start to note durably that the records of these keys are persistent; return a ticket."""
        return self._mark(keys, EntryFlags.PERSISTENT, [0] * len(keys))

    def restamp(self, keys: Sequence[bytes], stamps: Sequence[int]) -> int:
        """Start to raise the stamps of these keys' records durably; return a ticket."""
        return self._mark(keys, EntryFlags.NONE, stamps)

    def _mark(self, keys: Sequence[bytes], flags: int, stamps: Sequence[int]) -> int:
        with self._log.lock:
            self._require_open()
            ticket, table = self._log.desk.open(len(keys)), self._log.table
            marks: dict[int, dict[int, tuple[bytes, int, int, int]]] = {}
            named = zip(keys, stamps, table.locations_of(keys, Life.LIVE), strict=True)
            for index, (key, stamp, location) in enumerate(named):
                if (found := table.find(location)) is None:
                    ticket.finish(index, ItemStatus.NOT_FOUND)
                    continue
                segment, entry = found
                entry["flags"] = flags or entry["flags"]
                mark = key, int(entry["sequence"]), flags, stamp
                marks.setdefault(segment.directory, {})[index] = mark
            for home, own in marks.items():
                self._put_tombstones(Pending.of_marks(ticket, [*own], [*own.values()]), home)
            self._kick()
            return ticket.number

    def poll(self) -> list[Completion]:
        """Return the tickets that have completed since the last call."""
        with self._log.lock:
            return self._log.desk.poll()

    @property
    def log_id(self) -> bytes:
        """The random id that all files of this log carry."""
        return self._log.log_id

    def has_records(self, keys: Sequence[bytes]) -> list[bool]:
        """Return for each key whether it has a record, or a crash could bring one back."""
        with self._log.lock:
            return [*map(bool, self._log.table.locations_of(keys, Life.LIVE, Life.DELETED))]

    def takes_appends(self) -> bool:
        """Whether a directory is left whose device has not failed."""
        with self._log.lock:
            return not all(directory.failed for directory in self._log.directories)

    def has_room(self) -> bool:
        """Whether any directory can take an append now."""
        with self._log.lock:
            return any(appender.takes_more for appender in self._for_callers)

    def troubled_directories(self) -> tuple[int, int]:
        """Return the number of directories whose disk is full, and the number that have failed."""
        with self._log.lock:
            found = self._log.directories
            return sum(d.full_is_told for d in found), sum(d.failed for d in found)

    def troubles(self) -> dict[str, int]:
        """Return the errno of each directory that is full or has failed."""
        found = self._log.directories
        return {d.volume.name: d.error_number for d in found if d.failed or d.full_is_told}

    def take_slowest_ns(self) -> int:
        """Return the time of the slowest I/O that runs, or has ended since the last call."""
        queues = [q for d in self._log.directories for q in (d.reads, d.writes, d.upkeep)]
        return max((q.take_slowest_ns() for q in queues if isinstance(q, IoQueue)), default=0)

    def take_read_failure(self) -> str:
        """Return the place and cause of the last failed read since the last call, or nothing."""
        with self._log.lock:
            failure = self._log.read_failure
            self._log.read_failure = ""
            return failure

    def revive(self) -> None:
        """Return the full and the failed directories to service, if they work again. Blocks."""
        for compactor in self.compactors:
            with compactor.running:
                self._require_open()
                compactor.revive()

    def fileno(self) -> int:
        """A descriptor that is readable while ``poll`` has something."""
        return self._log.desk.fileno()

    def wait(self, ticket: int, timeout_s: float = 30.0) -> Completion:
        """Wait for one ticket, which ``poll`` then does not return; for tests and tools."""
        with self._log.lock:
            return self._log.desk.wait(ticket, timeout_s)

    def hold(self, location: int) -> bool:
        """Keep a location valid until ``release``, even after a move. False if it is invalid."""
        with self._log.lock:
            found = self._log.table.find(location)
            if found is None or found[1]["life"] not in (Life.LIVE, Life.MOVED):
                return False
            found[0].holders += 1
            self._held[location] += 1
            return True

    def release(self, location: int) -> None:
        """Undo one ``hold``."""
        with self._log.lock:
            if not self._held[location]:
                raise ConfigError(f"location {location} is not held; release each hold once")
            self._held[location] -= 1
            self._log.table.in_use[incarnation_of(location)].holders -= 1

    def compact_once(self, budget_bytes: int) -> Compacted:
        """Move up to about ``budget_bytes`` out of mostly dead segments, and free them. The call
        blocks, so give it a thread of its own."""
        moved_bytes = 0
        freed = 0
        # The fullest directory goes first, because the budget may not reach the others.
        for compactor in sorted(self.compactors, key=lambda each: each.room().free_bytes):
            with compactor.running:
                self._require_open()
                done = compactor.run(budget_bytes - moved_bytes)
            moved_bytes += done.moved_bytes
            freed += done.freed_segments
        return Compacted(moved_bytes, freed)

    def moved(self) -> list[tuple[int, int]]:
        """Return the old and new location of each record moved since the last call. Calling also
        confirms that the caller no longer uses the old locations from the previous call."""
        with self._log.lock:
            for moves in self._told:
                self._log.table.in_use[incarnation_of(moves.olds[0])].unfollowed -= len(moves.olds)
            self._told, self._log.moved = self._log.moved, []
            pairs: list[tuple[int, int]] = []
            for moves in self._told:
                pairs += zip(moves.olds, moves.news, strict=True)
            return pairs

    def keys_at(self, locations: Sequence[int]) -> list[bytes]:
        """Return the keys at old or new locations that ``moved`` has just reported."""
        with self._log.lock:
            keys: dict[int, bytes] = {}
            for moves in self._told:
                keys.update(zip(moves.olds + moves.news, moves.keys * 2, strict=True))
            return [*filter(None, map(keys.get, locations))]

    @property
    def live_bytes(self) -> int:
        """The padded bytes of all live records. This takes no lock."""
        return self._log.table.live_bytes

    @property
    def written_bytes(self) -> int:
        """The bytes of all batches since the opening, with their parity. This takes no lock."""
        nbytes = self._log.counters.written_bytes
        if self.stripes is None:
            return nbytes
        count, parity = len(self.stripes.directories.paths), self.stripes.directories.parity
        return nbytes * count // (count - parity)

    def usage(self) -> Usage:
        """Return the log's use of space and its counters."""
        with self._log.lock:
            return usage_of(self._log)

    def close(self) -> None:
        """Finish pending work, record the ends of open segments, and unlock the directories."""
        with contextlib.ExitStack() as resting:
            for compactor in self.compactors:
                resting.enter_context(compactor.running)
                compactor.expect_room(is_expected=False)
            with self._log.lock:
                if self._closed:
                    return
                self._closed = True
                self._drain()
            for directory in self._log.directories:
                for queue in (directory.reads, directory.writes, directory.upkeep):
                    queue.close()
            self._close_files()

    def _follow_losses(self) -> None:
        """Stop appending when no parity is left; ``revive`` resumes after a rebuild."""
        if self.stripes is not None and self._map is not None:
            self._map.pause(is_paused=bool(self.stripes.directories.lost))
        if self.stripes is not None and not self.stripes.takes_appends:
            directory = self._log.directories[0]
            directory.failed, directory.error_number = True, errno.EROFS

    def _resume(self, found_open: Sequence[Sequence[Segment]]) -> None:
        """Give reopened segments to the appenders. Compaction goes first, to keep its reserve."""
        for number, segments in enumerate(found_open):
            appenders = [self._for_compaction[number], self._for_callers[number]]
            reserved = self._log.reserved(self._log.directories[number])
            if len(segments) == 1 and len(self._log.table.free[number]) > reserved:
                appenders.reverse()
            for appender, segment in zip(appenders, segments, strict=False):
                appender.segment = segment

    def _end_losers(self, locations: Sequence[int]) -> None:
        """Write tombstones for superseded records, so they stay dead if the newer ones go."""
        for first in range(0, len(locations), MAX_ENTRIES_PER_BATCH):
            part = locations[first : first + MAX_ENTRIES_PER_BATCH]
            with self._log.lock:
                homes = [self._log.table.in_use[incarnation_of(each)] for each in part]
                for home, indices in _by_directory(homes).items():
                    ends, ticket = [part[index] for index in indices], _unheard(len(part))
                    run = Pending.of_tombstones(ticket, indices, ends, exact=True)
                    self._for_compaction[home].put(run)
                self._kick()

    def _drain(self) -> None:
        appenders = [*self._for_callers, *self._for_compaction]
        self._log.lock.wait_for(
            lambda: self._log.desk.idle and all(appender.idle for appender in appenders),
            _CLOSE_TIMEOUT_S,
        )
        for appender in appenders:
            appender.leave_open()
        segments = self._log.table.unsynced.values()
        self._log.lock.wait_for(lambda: not any(s.sealing for s in segments), _CLOSE_TIMEOUT_S)

    def _close_files(self) -> None:
        self._log.close_files()
        for directory in self._log.directories:
            directory.volume.close()
        self._log.desk.close()

    def _require_open(self) -> None:
        if self._closed:
            raise StorageError("the segment log is closed; open it again")

    def _kick(self) -> None:
        for appender in (*self._for_callers, *self._for_compaction):
            appender.pump()
        self._log.lock.notify_all()

    def _give_up(self, segment: Segment) -> None:
        own = self._for_callers[segment.directory]
        (own if own.segment is segment else self._for_compaction[segment.directory]).give_up(
            segment
        )
        self._kick()

    def _choose_appender(self) -> Appender | None:
        """Choose the least busy appender, then the one with most room. Full ones take turns."""
        appenders = self._for_callers
        full = self.config.segments_per_directory - self.config.spare_segments

        def load(number: int) -> tuple[int, int]:
            batches = appenders[number].waiting_bytes // _LEAST_SHARE_BYTES
            batches += appenders[number].in_flight
            return batches, min(len(self._log.table.numbers[number]), full)

        able = [number for number in self._turns if appenders[number].takes_more]
        able = able or [number for number in self._turns if appenders[number].may_wait]
        if not able:
            return None
        self._turns.remove(chosen := min(able, key=load))
        self._turns.append(chosen)
        return appenders[chosen]

    def _put(self, appender: Appender | None, item: Pending) -> None:
        if appender is None:
            item.finish(ItemStatus.NO_SPACE if self.takes_appends() else ItemStatus.IO_ERROR)
        else:
            appender.put(item)

    def _end(self, locations: Sequence[int], *, durable: bool) -> int:
        ticket = self._log.desk.open(len(locations))
        homes = self._log.mark_deleted(locations)
        for index in [index for index, segment in enumerate(homes) if segment is None]:
            ticket.finish(index, ItemStatus.NOT_FOUND)
        for home, indices in _by_directory(homes).items():
            ends = [locations[index] for index in indices]
            run = Pending.of_tombstones(ticket, indices, ends, durable=durable)
            run.held = [segment for index in indices if (segment := homes[index])]
            for segment in run.held:
                segment.holders += 1
            if not durable:
                ticket.finish_all(indices, ItemStatus.OK)
                # Still write tombstones if there is room, so the deletes survive a restart.
                run.ticket, run.indices = _unheard(len(run)), range(len(run))
            self._put_tombstones(run, home)
        self._kick()
        return ticket.number

    def _put_tombstones(self, item: Pending, home: int) -> None:
        """Queue entries, in ``home`` if possible. Durable ones may use compaction's room."""
        order = [home, *(n for n in range(len(self._for_callers)) if n != home)]
        kinds = (self._for_callers, self._for_compaction) if item.durable else (self._for_callers,)
        able = (kind[n] for n in order for kind in kinds if kind[n].takes_more)
        self._put(next(able, None), item)


def _unheard(count: int) -> Ticket:
    return Ticket(0, count, lambda _: None)


def _by_directory(segments: Sequence[Segment | None]) -> dict[int, list[int]]:
    """Return the positions of each directory's segments."""
    positions: defaultdict[int, list[int]] = defaultdict(list)
    for position, segment in enumerate(segments):
        if segment is not None:
            positions[segment.directory].append(position)
    return positions


def _recovered(
    config: SegmentLogConfig,
    volumes: list[Volume],
    workers: Workers,
    witness: RevisionWitness | None,
    undo: contextlib.ExitStack,
) -> SegmentLog:
    state, losers = found_state(config, volumes, workers, witness, undo)
    opening.enrol(volumes, state.log_id, only_new=True)
    opening.keep_room(state)
    state.next_sequence += secrets.randbits(_SEQUENCE_GAP_BITS)
    log = SegmentLog(state)
    log._resume(opening.reopen(state))
    # A write of stripes would make a directory stale that is only missing at this start.
    if log.stripes is None or not log.stripes.directories.lost:
        opening.add_summaries(state)
    if witness is not None:
        witness.forget_synced()
    opening.enrol(volumes, state.log_id, only_new=False)
    log._end_losers(losers)
    if log.stripes is not None:
        log.stripes.directories.on_change = log._follow_losses
        log._follow_losses()
    return log


def _kept_in(live: LiveRecords) -> Iterator[Kept]:
    fields = (live.entries[name].tolist() for name in DESCRIBING)
    return map(Kept, live.entries["key"].tolist(), live.locations.tolist(), *fields)
