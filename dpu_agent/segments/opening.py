"""The steps that open a log: compare the manifests, scan the segments, and reopen some."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from dpu_agent.segments import layout
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.direct_file import SegmentFile
from dpu_agent.segments.group_commit import GroupCommit
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, SegmentState
from dpu_agent.segments.page_reader import PageReader
from dpu_agent.segments.recovery import Contents, load, resolve
from dpu_agent.segments.revision_witness import Revisions
from dpu_agent.segments.salvage import advice_on, end_records_of_set_aside, ended_in
from dpu_agent.segments.scrubbing import mend_batch, scanned
from dpu_agent.segments.segment_table import FreeSegment, Segment
from dpu_agent.segments.state import FULL_DISK, LogState, write_superblock
from dpu_agent.segments.striped_file import StripedFile
from dpu_agent.segments.volume import MOVE_BY_BACKUP, Manifest, Volume
from kvlane.errors import CapacityError, ConfigError, StorageError, StorageFormatError

_log = logging.getLogger(__name__)
_OPEN_SEGMENTS = 2
"""One for callers, one for compaction."""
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
    """A segment file, with its contents where it is in use."""

    directory: int
    number: int
    file: SegmentFile
    superblock: layout.Superblock | None
    revisions: Revisions
    contents: Contents | None = None
    unreadable: int = 0
    """Pages that the device could not read."""


def find_segments(log: LogState) -> list[Segment]:
    """Scan all segment files into the table, and return the segments in use."""
    names = [(d, number) for d in log.directories for number in d.volume.segments()]
    depth = log.config.read_depth * len(log.directories)
    with ThreadPoolExecutor(depth, "segments-scan") as pool:
        looked_at = list(pool.map(lambda name: _look_at(log, name[0].number, name[1]), names))
    for each in looked_at:
        if isinstance(each, _FoundFile):
            _add_to_table(log, each)
    segments = list(log.table.in_use.values())
    end_records_of_set_aside([d.volume for d in log.directories], log.table, log.log_id)
    for each in looked_at:
        if isinstance(each, _Damaged):
            resolve(log.table, segments)
            volume = log.directories[each.directory].volume
            where = f"{volume.name}: segment {each.number}"
            advice = advice_on(volume, each.number, each.ended, log.table)
            raise StorageFormatError(f"{where} {each.reason}; {advice}")
    found = [each for each in looked_at if isinstance(each, _FoundFile)]
    damaged = {
        each.superblock.incarnation: each.contents.damaged
        for each in found
        if each.superblock and each.contents and each.contents.damaged
    }
    if log.witness is not None and log.witness.begin([each.revisions for each in found], damaged):
        log.losses.add((0, 0))
    return segments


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
    contents = None
    if superblock is not None and superblock.state is not SegmentState.FREE:
        name = superblock.incarnation, superblock.revision
        synced = log.witness.synced_end(directory, name) if log.witness else 0
        contents = scanned(reader, file, superblock, synced)
        for batch in contents.batches:
            if isinstance(file, StripedFile) and batch.offset >= contents.stable:
                file.record_losses()  # its data is whole, but its parity may be torn
                mend_batch(file, batch)
    return _FoundFile(
        directory, number, file, superblock, revisions, contents, len(reader.unreadable)
    )


def require_segment_bytes(superblock: layout.Superblock, config: SegmentLogConfig) -> None:
    """Raise ``StorageFormatError`` for another size. With parity, pass ``config.striped()``."""
    if superblock.segment_bytes != config.segment_bytes:
        data_files = max(config.stripe_bytes // layout.PAGE_BYTES, 1)
        file_bytes = (
            layout.FIRST_BATCH + (superblock.segment_bytes - layout.FIRST_BATCH) // data_files
        )
        raise StorageFormatError(
            f"was made with segment_bytes {file_bytes}; set that, or empty all directories to "
            f"begin anew"
        )


def _check(superblock: layout.Superblock, log: LogState, file: SegmentFile) -> None:
    if superblock.log_id != log.log_id:
        raise StorageFormatError("belongs to another log; move it away")
    require_segment_bytes(superblock, log.config)
    if file.nbytes() < superblock.segment_bytes:
        raise layout.DamagedSegmentError("is shorter than it was made")


def _add_to_table(log: LogState, found: _FoundFile) -> None:
    superblock, contents = found.superblock, found.contents
    where = f"{log.directories[found.directory].volume.name}: segment {found.number}"
    if found.unreadable:
        lost = f"{found.unreadable} pages cannot be read, so their entries are lost"
        _log.error("%s: %s; look at the device%s", where, lost, _LOST_DELETES)
    if superblock is not None:
        table = log.table
        table.next_incarnation = max(table.next_incarnation, superblock.incarnation + 1)
    if superblock is None or contents is None:
        revision = 0 if superblock is None else superblock.revision
        log.table.free[found.directory].append(FreeSegment(found.number, revision, found.file))
        return
    segment = Segment(
        found.directory, found.number, superblock.incarnation, superblock.revision, found.file
    )
    segment.takes_more = not found.unreadable
    load(segment, contents)
    log.table.add(segment)
    if contents.damaged:
        log.losses.add((segment.incarnation, 0))
    if contents.damaged or contents.torn:
        _log.warning(
            "%s: %d batches were torn and are dropped, %d pages are damaged%s",
            where,
            contents.torn,
            contents.damaged,
            _LOST_DELETES if contents.damaged else "",
        )
    segment.state = superblock.state
    segment.commit = GroupCommit(segment.end)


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


def reopen(log: LogState, segments: Sequence[Segment]) -> list[list[Segment]]:
    """Return up to two open segments of each directory, emptiest first, and seal the others.

    A segment with unreadable pages is always sealed. A directory without an open or free segment
    reopens its shortest sealed one, because freeing anything needs room for tombstones and copies.
    Each gets a new revision, which invalidates unacknowledged batches beyond its end.
    """
    kept: list[list[Segment]] = [[] for _ in log.directories]
    was_open = [s for s in segments if s.state is SegmentState.OPEN]
    for directory, free in zip(log.directories, log.table.free, strict=True):
        own = [s for s in segments if s.directory == directory.number and s.takes_more]
        if own and not free and not any(s in was_open for s in own):
            was_open.append(min(own, key=lambda each: each.end))
    for segment in sorted(was_open, key=lambda each: each.end):
        goes_on = segment.takes_more and len(kept[segment.directory]) < _OPEN_SEGMENTS
        state = SegmentState.OPEN if goes_on else SegmentState.SEALED
        segment.file.sync()
        write_superblock(log, segment, state, segment.end)
        segment.state = state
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
