"""Return a full or failed directory to service, without a restart.

A batch whose write or sync has failed may have reached the disk all the same. No later tombstone
would name its records, so its segment is cut back to the last good sync before appends resume.
"""

from __future__ import annotations

import logging

from dpu_agent.segments.direct_file import failure_of
from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.layout import PAGE_BYTES, SegmentState
from dpu_agent.segments.segment_table import Segment
from dpu_agent.segments.state import LogFolder, LogState, write_superblock

_log = logging.getLogger(__name__)


def revive(log: LogState, directory: LogFolder) -> None:
    """Try a directory's disk, and clear the marks that no longer hold. Compaction must rest."""
    if not (directory.failed or directory.full_is_told) or failure_of(directory.volume.probe):
        return
    with log.lock:
        settled = [each for each in _uncut(log, directory) if each.is_settled]
    for segment in settled:
        failure_of(_cut, log, segment)
    has_room = log.room_bytes(directory) >= log.config.segment_bytes
    with log.lock:
        if directory.failed and not _uncut(log, directory):
            directory.failed = False
            _log.info("%s: the device works again", directory.volume.name)
        if has_room:
            directory.full = False
            log.opened(directory)


def _uncut(log: LogState, directory: LogFolder) -> list[Segment]:
    own = (each for each in log.table.unsynced.values() if each.directory == directory.number)
    return [each for each in own if each.commit.sound_end is not None]


def _cut(log: LogState, segment: Segment) -> None:
    with log.lock:
        end, rows = segment.commit.sound_end, segment.entries.rows
        if end is None or (rows["life"][rows["page"] >= end // PAGE_BYTES] == Life.LIVE).any():
            return  # only appends that are not durable lie there, and they would be lost
    write_superblock(log, segment, SegmentState.SEALED, end)
    with log.lock:
        segment.end = segment.commit.synced_through = end
        segment.commit.sound_end = None
        log.table.note_state(segment)
