"""A failed or full directory returns to service, and its failed appends never come back."""

from __future__ import annotations

import errno
import random
from pathlib import Path

import pytest

from dpu_agent.segments.locations import incarnation_of
from dpu_agent.segments.requests import ItemStatus
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.volume import DirectoryVolume
from tests.support.storage.segment_blocks import Memory, append, contents, delete
from tests.support.storage.segment_logs import BLOCK_BYTES, SEGMENT_BYTES, config_for, faulty, fill
from tests.support.waiting import wait_until


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("times", [1, 1 << 30])
@pytest.mark.parametrize("fault", ["fail_writes", "fail_syncs"])
def test_a_device_that_works_again_is_used(
    fault: str, times: int, seed: int, tmp_path: Path
) -> None:
    log, faults = faulty(config := config_for(tmp_path))
    memory, faults.error = Memory(BLOCK_BYTES), errno.EROFS
    append(log, [memory.record(1, 1, 100)])
    setattr(faults, fault, times)
    assert append(log, [memory.record(2, 1, 100)]).statuses == (ItemStatus.IO_ERROR,)
    if times > 1:
        log.revive()
    assert log.troubles() == {str(tmp_path): errno.EROFS}
    with faults.lock:
        setattr(faults, fault, 0)
    wait_until(lambda: log.revive() or not log.troubles())
    delete(log, list(append(log, [memory.record(2, 2, 100)]).locations))
    append(log, [memory.record(3, 1, 100)])
    faults.crash(random.Random(seed))
    log.close()
    log = SegmentLog.open(config)
    assert contents(log, BLOCK_BYTES) == {1: 1, 3: 1}
    log.close()


def test_a_disk_that_has_room_again_gets_new_files(tmp_path: Path) -> None:
    log, faults = faulty(config_for(tmp_path, segments=12))
    faults.no_new_files = True
    first = fill(log)
    log.revive()
    assert log.troubles() == {str(tmp_path): errno.ENOSPC}
    faults.no_new_files = False
    log.revive()
    assert not log.troubles()
    assert fill(log, len(first))
    log.close()


def test_no_append_follows_pages_that_a_sync_of_compaction_may_have_lost(tmp_path: Path) -> None:
    (log, faults), memory = faulty(config := config_for(tmp_path, segments=12)), Memory(BLOCK_BYTES)
    places = [append(log, [memory.record(n, 1, BLOCK_BYTES)]).locations[0] for n in range(9)]
    delete(log, places[:7])
    wait_until(lambda: log._log.table.find(places[0])[0].is_settled)
    unsynced = log.wait(log.append([memory.record(50, 1, 100)], durable=False))
    log._log.mark_deleted(unsynced.locations)
    faults.fail_syncs = 1
    log.compact_once(1 << 20)
    assert log.troubles()
    wait_until(lambda: log.revive() or not log.troubles())
    (later,) = append(log, [memory.record(99, 1, 100)]).locations
    assert incarnation_of(later) > incarnation_of(places[-1])
    log.close()
    log = SegmentLog.open(config)
    assert set(contents(log, BLOCK_BYTES)) == {7, 8, 99}
    log.close()


def test_directories_on_one_disk_count_its_room_once_and_leave_an_eighth(tmp_path: Path) -> None:
    class SmallDisk(DirectoryVolume):
        def room_bytes(self) -> int:
            return (24 - len([*tmp_path.glob("*/segment-*")])) * SEGMENT_BYTES

    log = SegmentLog.open(config_for(tmp_path / "a", tmp_path / "b", segments=20), SmallDisk)
    assert log.usage().capacity_bytes == 20 * SEGMENT_BYTES
    log.close()
