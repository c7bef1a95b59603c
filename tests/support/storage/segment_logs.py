"""Segment logs of small segments, and what tests do with them again and again."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.layout import SegmentState, padded
from dpu_agent.segments.requests import Completion, ItemStatus
from dpu_agent.segments.segment_log import SegmentLog
from tests.support.storage.faulty_volume import Faults, FaultyVolume
from tests.support.storage.segment_blocks import (
    TIMEOUT_S,
    Memory,
    append,
    delete,
    key_of,
)

BLOCK_BYTES = 64 << 10
SEGMENT_BYTES = 512 << 10


def config_for(*paths: Path, segments: int = 6, **options: object) -> SegmentLogConfig:
    for path in paths:
        path.mkdir(exist_ok=True)
    fields: dict[str, object] = {"max_block_bytes": BLOCK_BYTES, **options}
    return SegmentLogConfig(paths, segments * SEGMENT_BYTES, SEGMENT_BYTES, **fields)  # type: ignore[arg-type]


def faulty(config: SegmentLogConfig) -> tuple[SegmentLog, Faults]:
    faults = Faults()
    return SegmentLog.open(config, partial(FaultyVolume, faults=faults)), faults


def fill(log: SegmentLog, first: int = 0) -> dict[int, int]:
    """Append blocks until there is no space; number -> location."""
    memory = Memory(BLOCK_BYTES)
    locations: dict[int, int] = {}
    while True:
        number = first + len(locations)
        done = append(log, [memory.record(number, 1, BLOCK_BYTES)])
        if done.statuses != (ItemStatus.OK,):
            assert done.statuses == (ItemStatus.NO_SPACE,)
            return locations
        locations[number] = done.locations[0]


def delete_for_good(log: SegmentLog, number: int, location: int) -> int:
    """Delete a block of a log that may be full; how often there was no room for it."""
    done, refused = delete(log, [location]), 0
    while done.statuses == (ItemStatus.NO_SPACE,):
        refused += 1
        assert refused < 100, "nothing is ever free again"
        log.compact_once(1 << 20)
        log.moved()
        done = log.wait(log.bury([key_of(number)]), TIMEOUT_S)
    assert done.statuses[0] in (ItemStatus.OK, ItemStatus.NOT_FOUND)
    return refused


def append_one(log: SegmentLog, nbytes: int) -> Completion:
    memory = Memory(BLOCK_BYTES)
    return append(log, [memory.record(1, 1, nbytes)])


def require_right_totals(log: SegmentLog) -> None:
    """Compare the running totals and lists with a scan of all segments."""
    with log._log.lock:
        table = log._log.table
        segments = table.in_use.values()
        lengths = [n for s in segments for n in s.entries.rows["length"][s.entries.live_rows()]]
        assert (table.records, table.live_bytes) == (
            len(lengths),
            sum(map(padded, map(int, lengths))),
        )
        for number, levels in enumerate(table.sealed):
            own = [s for s in segments if (s.directory, s.state) == (number, SegmentState.SEALED)]
            assert sorted(levels.up_to(1)) == sorted(each.incarnation for each in own)
            assert levels.taken_bytes == sum(map(table.taken_bytes, own))
        assert all(each.is_settled or each.incarnation in table.unsynced for each in segments)
