"""The steps that open a log: compare the manifests, scan the segments, and reopen some."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

from dpu_agent.segments import layout
from dpu_agent.segments.config import SegmentLogConfig, longest_block_in
from dpu_agent.segments.direct_file import SegmentFile, failure_of
from dpu_agent.segments.entry_list import EntryList, found_rows
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, SegmentState
from dpu_agent.segments.parity.striped_file import StripedFile
from dpu_agent.segments.segment_table import FreeSegment, Segment
from dpu_agent.segments.start.page_reader import PageReader, scanned
from dpu_agent.segments.start.recovery import Contents, Resolver, entries_in
from dpu_agent.segments.start.revision_witness import Revisions
from dpu_agent.segments.start.salvage import advice_on, end_records_of_set_aside, ended_in
from dpu_agent.segments.state import FULL_DISK, LogState, write_superblock
from dpu_agent.segments.summaries import can_have_summary, make_whole, read_summary, write_summary
from dpu_agent.segments.upkeep.scrubbing import mend_batch
from dpu_agent.segments.volume import MOVE_BY_BACKUP, Manifest, Volume
from dpu_agent.segments.writes.group_commit import GroupCommit
from kvlane.errors import CapacityError, ConfigError, StorageError, StorageFormatError

_log = logging.getLogger(__name__)
_OPEN_SEGMENTS = 2
"""One for callers, one for compaction."""
_PROGRESS_EVERY_S = 5.0
_LOST_DELETES = (
    "; blocks whose delete records lay there are back. To be sure that none is, empty all "
    "directories of the log"
)


def agree_on_log(volumes: Sequence[Volume], fresh_id: bytes) -> bytes:
    """Return the id of the log that the directories belong to, or ``fresh_id``. Writes nothing.

    All directories must be present: an unmounted one may hold tombstones, and deleted records would
    reappear without them. If the manifests disagree on the count, the lowest applies. The agent
    then stopped while new directories were joining, and those hold nothing.
    """
    manifests = [volume.manifest() for volume in volumes]
    known = [manifest for manifest in manifests if manifest is not None]
    if len({manifest.log_id for manifest in known}) > 1:
        names = ", ".join(volume.name for volume in volumes)
        raise ConfigError(f"{names}: directories of different logs; name those of one")
    if striped := next((manifest for manifest in known if manifest.parity), None):
        raise ConfigError(
            f"the log has {striped.directories} directories and parity {striped.parity}, but the "
            f"settings have no parity; {MOVE_BY_BACKUP}"
        )
    used = [m for v, m in zip(volumes, manifests, strict=True) if m is not None and v.segments()]
    least = min((manifest.directories for manifest in used), default=0)
    if len(known) < least:
        empty = [v.name for v, m in zip(volumes, manifests, strict=True) if m is None]
        raise ConfigError(
            f"the log has {least} directories and only {len(known)} are here"
            f"{' (empty: ' + ', '.join(empty) + ')' if empty else ''}; mount and name all of "
            f"them, or empty all of them to begin anew"
        )
    for volume, manifest in zip(volumes, manifests, strict=True):
        if manifest is None and volume.segments():
            raise StorageFormatError(
                f"{volume.name}: has segments and no manifest; move them away, or restore it"
            )
    return bytes.fromhex(known[0].log_id) if known else fresh_id


def enrol(volumes: Sequence[Volume], log_id: bytes, *, only_new: bool) -> None:
    """Write the manifests. New directories get theirs before their first file, and the others once
    all directories are usable. Until then the log can open without the new ones."""
    wanted = Manifest(log_id.hex(), len(volumes))
    for volume in volumes:
        manifest = volume.manifest()
        if manifest is None or (manifest != wanted and not only_new):
            volume.write_manifest(wanted)


@dataclass(frozen=True, slots=True)
class _FoundFile:
    """A segment file, with its entries where it is in use."""

    directory: int
    number: int
    file: SegmentFile
    superblock: layout.Superblock | None
    revisions: Revisions
    summary: Any = None
    """A sound summary. Without one, ``contents`` has the result of a scan."""
    contents: Contents | None = None
    unreadable: int = 0
    """Pages that the device could not read."""


def find_segments(log: LogState) -> list[int]:
    """Read all segment files into the table. Return the records that still need tombstones."""
    resolver, heads, unusable = Resolver(log.table), list[Revisions](), list[_Damaged]()
    damaged: dict[int, int] = {}
    for each in _looked_at(log):
        if isinstance(each, _Damaged):
            unusable.append(each)
            continue
        _add_to_table(log, each, resolver)
        heads.append(each.revisions)
        if each.superblock and each.contents and each.contents.damaged:
            damaged[each.superblock.incarnation] = each.contents.damaged
    end_records_of_set_aside([d.volume for d in log.directories], log.table, log.log_id)
    resolver.end_shadowed()
    losers = resolver.index_keys()
    for each in unusable:
        volume = log.directories[each.directory].volume
        advice = advice_on(volume, each.number, each.ended, log.table)
        raise StorageFormatError(f"{volume.name}: segment {each.number} {each.reason}; {advice}")
    if log.witness is not None and log.witness.begin(heads, damaged):
        log.losses.add((0, 0))
    log.next_sequence = resolver.highest_sequence + 1
    return losers


def _looked_at(log: LogState) -> Iterator[_FoundFile | _Damaged]:
    """Read the files on all devices at once, but only a few ahead of the caller."""
    names = sorted((number, d.number) for d in log.directories for number in d.volume.segments())
    depth, progress = log.config.read_depth * len(log.directories), _Progress("read", len(names))
    with ThreadPoolExecutor(depth, "segments-scan") as pool:
        ahead: deque[Future[_FoundFile | _Damaged]] = deque()
        for number, directory in names:
            ahead.append(pool.submit(_look_at, log, directory, number))
            if len(ahead) > depth:
                yield ahead.popleft().result()
                progress.advance()
        yield from (each.result() for each in ahead)


class _Progress:
    """Logs how far a long step of the opening has come."""

    def __init__(self, verb: str, segments: int) -> None:
        self._verb, self._segments, self._done = verb, segments, 0
        self._next_s = time.monotonic() + _PROGRESS_EVERY_S

    def advance(self) -> None:
        self._done += 1
        if (now_s := time.monotonic()) >= self._next_s:
            self._next_s = now_s + _PROGRESS_EVERY_S
            _log.info("%s %d of %d segments", self._verb, self._done, self._segments)


@dataclass(frozen=True, slots=True)
class _Damaged:
    """A segment file whose damage keeps the log from opening."""

    directory: int
    number: int
    reason: str
    ended: set[int]
    """The locations that its readable entries shadow."""


def _look_at(log: LogState, directory: int, number: int) -> _FoundFile | _Damaged:
    volume = log.directories[directory].volume
    where = f"{volume.name}: segment {number}"
    try:
        file = volume.open_segment(number)
        try:
            return _read(log, directory, number, file)
        except layout.DamagedSegmentError as error:
            return _Damaged(directory, number, str(error), ended_in(file, log.log_id))
    except OSError as error:
        raise StorageError(f"{where}: cannot be read ({error}); look at the device") from error
    except StorageFormatError as error:
        raise StorageFormatError(f"{where} {error}") from error


def _read(log: LogState, directory: int, number: int, file: SegmentFile) -> _FoundFile:
    if file.nbytes() < FIRST_BATCH:
        raise layout.DamagedSegmentError("is too short to be a segment")
    reader = PageReader(file)
    superblock = layout.current_superblock(head := reader.read(0, FIRST_BATCH))
    revisions = Revisions.of(superblock, head, is_readable=not reader.unreadable)
    if len(reader.unreadable) * PAGE_BYTES == FIRST_BATCH:
        raise layout.DamagedSegmentError(
            "cannot be read (neither of its superblocks); look at the device"
        )
    if superblock is not None:
        _check(superblock, log, file)
    summary = contents = None
    if superblock is not None and superblock.state is not SegmentState.FREE:
        summary = read_summary(file, superblock.end, superblock.summary)
        if summary is None:
            contents = _scanned(log, directory, reader, file, superblock)
    return _FoundFile(
        directory, number, file, superblock, revisions, summary, contents, len(reader.unreadable)
    )


def _scanned(
    log: LogState, directory: int, reader: PageReader, file: SegmentFile, made: layout.Superblock
) -> Contents:
    name = made.incarnation, made.revision
    synced = log.witness.synced_end(directory, name) if log.witness else 0
    contents = scanned(reader, file, made, synced)
    for batch in contents.batches:
        if isinstance(file, StripedFile) and batch.offset >= contents.stable:
            file.record_losses()  # its data is whole, but its parity may be torn
            mend_batch(file, batch)
    return contents


def require_segment_bytes(superblock: layout.Superblock, config: SegmentLogConfig) -> None:
    """Raise ``StorageFormatError`` for another size. With parity, pass ``config.striped()``."""
    if superblock.segment_bytes != config.segment_bytes:
        data_files = max(config.stripe_bytes // layout.PAGE_BYTES, 1)
        file_bytes = (
            layout.FIRST_BATCH + (superblock.segment_bytes - layout.FIRST_BATCH) // data_files
        )
        remedy = "set that"
        if (most_bytes := longest_block_in(file_bytes)) < config.max_block_bytes:
            remedy = f"it takes blocks of up to {most_bytes} bytes, so lower store.block_bytes"
        raise StorageFormatError(
            f"was made with segment_bytes {file_bytes}; {remedy}, or empty all directories, which "
            f"loses their blocks"
        )


def _check(superblock: layout.Superblock, log: LogState, file: SegmentFile) -> None:
    if superblock.log_id != log.log_id:
        raise StorageFormatError("belongs to another log; move it away")
    require_segment_bytes(superblock, log.config)
    if file.nbytes() < superblock.segment_bytes:
        raise layout.DamagedSegmentError("is shorter than it was made")


def _add_to_table(log: LogState, found: _FoundFile, resolver: Resolver) -> None:
    superblock, contents = found.superblock, found.contents
    where = f"{log.directories[found.directory].volume.name}: segment {found.number}"
    if found.unreadable:
        lost = f"{found.unreadable} pages cannot be read, so their entries are lost"
        _log.error("%s: %s; look at the device%s", where, lost, _LOST_DELETES)
    if superblock is not None:
        table = log.table
        table.next_incarnation = max(table.next_incarnation, superblock.incarnation + 1)
    if superblock is None or superblock.state is SegmentState.FREE:
        revision = 0 if superblock is None else superblock.revision
        log.table.free[found.directory].append(FreeSegment(found.number, revision, found.file))
        return
    if twin := log.table.in_use.get(superblock.incarnation):
        name = log.directories[twin.directory].volume.name
        raise StorageFormatError(
            f"{where} is a copy of segment {twin.number} in {name}; remove one"
        )
    end = contents.end if contents else superblock.end
    segment = Segment(
        found.directory,
        found.number,
        superblock.incarnation,
        superblock.revision,
        found.file,
        superblock.state,
        end,
        entries_in(contents) if contents else EntryList(found_rows(found.summary)),
        layout.NO_SUMMARY if contents else superblock.summary,
        takes_more=not found.unreadable,
        has_gaps=bool(found.unreadable or (contents and contents.damaged)),
        commit=GroupCommit(end),
    )
    resolver.add(segment)
    if contents and contents.damaged:
        log.losses.add((segment.incarnation, 0))
    if contents and (contents.damaged or contents.torn):
        _log.warning(
            "%s: %d batches were torn and are dropped, %d pages are damaged%s",
            where,
            contents.torn,
            contents.damaged,
            _LOST_DELETES if contents.damaged else "",
        )


def add_summaries(log: LogState) -> None:
    """Write the summaries that are damaged, or that an earlier version has not written."""
    lacking = [
        each
        for each in log.table.in_use.values()
        if each.is_settled and each.summary == layout.NO_SUMMARY
        if can_have_summary(log.config, each)
    ]

    def add(segment: Segment) -> None:
        summary = write_summary(log.config, segment)
        segment.file.sync()
        write_superblock(log, segment, segment.state, segment.end, summary=summary)
        segment.entries.shrink()

    progress = _Progress("wrote summaries for", len(lacking))
    with ThreadPoolExecutor(log.config.write_depth * len(log.directories), "segments-scan") as pool:
        for _ in pool.map(partial(failure_of, add), lacking):  # the next start tries again
            progress.advance()


def keep_room(log: LogState) -> None:
    """Preallocate a free file in each directory, so deletes and compaction survive a full disk."""
    for directory, free in zip(log.directories, log.table.free, strict=True):
        used = log.table.numbers[directory.number]
        if free or len(used) >= log.config.segments_per_directory:
            continue
        number = next(n for n in range(len(used) + 1) if n not in used)
        try:
            file = directory.volume.create_segment(number, log.config.segment_bytes)
        except OSError as error:
            if error.errno not in FULL_DISK:
                raise
            raise CapacityError(
                f"{directory.volume.name}: no room for a segment of {log.config.segment_bytes} "
                f"bytes ({error.strerror}); make room, or lower segment_bytes"
            ) from error
        free.append(FreeSegment(number, 0, file))


def reopen(log: LogState) -> list[list[Segment]]:
    """Return up to two open segments of each directory, emptiest first, and seal the others.

    A segment with unreadable pages is always sealed. A directory without an open or free segment
    reopens its shortest sealed one, because freeing anything needs room for tombstones and copies.
    Each gets a new revision, which invalidates unacknowledged batches beyond its end.
    """
    kept: list[list[Segment]] = [[] for _ in log.directories]
    segments = log.table.in_use.values()
    was_open = [s for s in segments if s.state is SegmentState.OPEN]
    for directory, free in zip(log.directories, log.table.free, strict=True):
        own = [s for s in segments if s.directory == directory.number and s.takes_more]
        if own and not free and not any(s in was_open for s in own):
            was_open.append(min(own, key=lambda each: each.end))
    for segment in sorted(was_open, key=lambda each: each.end):
        goes_on = segment.takes_more and len(kept[segment.directory]) < _OPEN_SEGMENTS
        state = SegmentState.OPEN if goes_on else SegmentState.SEALED
        make_whole(log, segment)
        segment.file.sync()
        write_superblock(log, segment, state, segment.end)
        segment.state = state
        log.table.note_state(segment)
        if goes_on:
            # Skip ordinals that the crash lost: existing shadows would end the new records.
            segment.entries.skip_to(segment.shadowed_ordinals)
            kept[segment.directory].append(segment)
    return kept


def check_descriptors(config: SegmentLogConfig, soft_limit: int) -> None:
    """Raise ``ConfigError`` if the limit of open files is too low for all segments."""
    wanted = config.segments_per_directory * len(config.directories) + 64
    if wanted > soft_limit:
        raise ConfigError(
            f"segment_bytes ({config.segment_bytes}): needs {wanted} file descriptors and this "
            f"process may have {soft_limit}; raise segment_bytes, or the limit (ulimit -n)"
        )
