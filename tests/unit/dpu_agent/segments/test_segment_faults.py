"""The segment log on devices that are full, fail or have damaged pages."""

from __future__ import annotations

import errno
import os
import random
import shutil
from functools import partial
from pathlib import Path

import pytest

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES
from dpu_agent.segments.locations import incarnation_of
from dpu_agent.segments.requests import ItemStatus
from dpu_agent.segments.segment_log import SegmentLog
from kvlane.errors import StorageError
from tests.support.storage.faulty_volume import Faults, FaultyVolume
from tests.support.storage.segment_blocks import (
    Memory,
    append,
    contents,
    delete,
    fetch,
    key_of,
)
from tests.support.storage.segment_logs import (
    BLOCK_BYTES,
    SEGMENT_BYTES,
    append_one,
    config_for,
    faulty,
    fill,
)


@pytest.mark.parametrize("lack", [errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE])
def test_a_system_that_gives_no_more_files_is_named_and_nothing_is_lost(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, lack: int
) -> None:
    log, faults = faulty(config_for(tmp_path))
    memory = Memory(BLOCK_BYTES)
    append(log, [memory.record(0, 1, 100)])
    faults.error, faults.no_new_files = lack, True
    more = fill(log, 1)
    assert 0 < len(more) < 8
    assert log.usage().failed_directories == ()
    assert log.troubled_directories() == (1, 0)
    (warning,) = [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
    assert str(tmp_path) in warning
    assert os.strerror(lack) in warning
    faults.no_new_files = False
    assert set(delete(log, list(more.values())).statuses) == {ItemStatus.OK}
    log.close()
    log = SegmentLog.open(config_for(tmp_path))
    assert contents(log, BLOCK_BYTES) == {0: 1}
    log.close()


def test_free_bytes_are_those_that_the_disk_has(tmp_path: Path) -> None:
    log, faults = faulty(config_for(tmp_path, segments=64))
    append_one(log, 100)
    before = log.usage()
    faults.no_new_files = True
    now = log.usage()
    log.close()
    assert before.free_bytes > 60 * SEGMENT_BYTES
    assert now.free_bytes < 3 * SEGMENT_BYTES
    assert now.live_bytes == before.live_bytes


@pytest.mark.parametrize("writes", [1, 2, 3])
def test_a_write_that_fails_is_said_and_the_rest_is_kept(tmp_path: Path, writes: int) -> None:
    log, faults = faulty(config_for(tmp_path / "a", tmp_path / "b"))
    memory = Memory(BLOCK_BYTES)
    append(log, [memory.record(1, 1, 5000)])
    faults.fail_writes = writes
    failed = append(log, [memory.record(2, 1, 5000)])
    assert failed.statuses[0] is ItemStatus.IO_ERROR
    faults.fail_writes = 0
    # The other directory goes on.
    later = append(log, [memory.record(3, 1, 5000)])
    assert later.statuses == (ItemStatus.OK,)
    assert len(log.usage().failed_directories) == 1
    assert log.usage().io_errors >= 1
    log.close()
    log = SegmentLog.open(config_for(tmp_path / "a", tmp_path / "b"))
    assert contents(log, BLOCK_BYTES) == {1: 1, 3: 1}
    log.close()


def with_own_faults(config: SegmentLogConfig) -> tuple[SegmentLog, dict[str, Faults]]:
    """A log whose directories fail each for itself; by name."""
    faults = {path.name: Faults() for path in config.directories}
    log = SegmentLog.open(
        config, lambda path, direct: FaultyVolume(path, direct, faults[path.name])
    )
    return log, faults


@pytest.mark.slow
@pytest.mark.parametrize("broken", [["fail_writes"], ["fail_syncs"], ["fail_writes", "fail_syncs"]])
def test_a_directory_goes_on_for_ever_beside_one_that_has_failed(
    tmp_path: Path, broken: list[str]
) -> None:
    log, faults = with_own_faults(config_for(tmp_path / "a", tmp_path / "b"))
    locations = fill(log)
    for name in broken:
        setattr(faults["a"], name, 1 << 30)
    delete(log, list(locations.values()))
    memory = Memory(BLOCK_BYTES)
    statuses = []
    for turn in range(60):
        done = append(log, [memory.record(1000 + turn, 1, BLOCK_BYTES)])
        statuses += done.statuses
        delete(log, list(done.locations))
        log.compact_once(1 << 30)
        log.moved()
    assert set(statuses[10:]) == {ItemStatus.OK}
    assert log.usage().failed_directories == (str(tmp_path / "a"),)
    log.close()


@pytest.mark.hard
@pytest.mark.slow
def test_a_record_is_kept_while_the_one_in_its_place_may_be_lost(tmp_path: Path) -> None:
    """That one was written, and its device fails before it is synced."""
    config = config_for(tmp_path / "a", tmp_path / "b")
    log, faults = with_own_faults(config)
    memory = Memory(BLOCK_BYTES)
    places = [
        append(log, [memory.record(1, version, 100)], durable=version == 1).locations[0]
        for version in (1, 2)
    ]
    directories = [log._log.table.in_use[incarnation_of(place)].directory for place in places]
    assert directories == [0, 1]
    faults["b"].fail_syncs = 1 << 30
    while not log.usage().failed_directories:
        append(log, [memory.record(2, 1, 100)])
    fill(log, 10)
    delete(log, [kept.location for kept in log.records() if kept.key != key_of(1)])
    for _ in range(4):
        log.compact_once(1 << 30)
        log.moved()
    rng = random.Random(1)
    rng.choice = lambda kept: kept[0]  # type: ignore[method-assign]  # What was not synced is lost.
    for each in faults.values():
        each.crash(rng)
    log.close()
    log = SegmentLog.open(config)
    assert contents(log, BLOCK_BYTES) == {1: 1}
    log.close()


def test_a_sync_that_fails_acknowledges_nothing(tmp_path: Path) -> None:
    log, faults = faulty(config_for(tmp_path))
    memory = Memory(BLOCK_BYTES)
    first = append(log, [memory.record(1, 1, 5000)])
    faults.fail_syncs = 1
    assert append(log, [memory.record(2, 1, 5000)]).statuses == (ItemStatus.IO_ERROR,)
    assert append(log, [memory.record(3, 1, 5000)]).statuses == (ItemStatus.IO_ERROR,)
    assert fetch(log, first.locations[0], 8192)[0] is ItemStatus.OK
    assert log.usage().failed_directories == (str(tmp_path),)
    log.close()


def test_a_read_that_fails_is_an_error_of_that_read(tmp_path: Path) -> None:
    log, faults = faulty(config_for(tmp_path))
    where = append_one(log, 5000).locations[0]
    faults.fail_reads = 1
    assert fetch(log, where, 8192)[0] is ItemStatus.IO_ERROR
    assert fetch(log, where, 8192)[0] is ItemStatus.OK
    log.close()


def test_a_damaged_header_in_an_open_segment_costs_its_own_batch(tmp_path: Path) -> None:
    """Also once more has been appended."""
    config = config_for(tmp_path / "a")
    log = SegmentLog.open(config)
    memory = Memory(BLOCK_BYTES)
    for number in range(12):
        append(log, [memory.record(number, 1, 5000)])
    shutil.copytree(tmp_path / "a", tmp_path / "killed")
    log.close()
    (path,) = (p for p in (tmp_path / "killed").glob("segment-*") if b"KVSB" in p.read_bytes())
    data = bytearray(path.read_bytes())
    data[FIRST_BATCH + 2 * 3 * PAGE_BYTES + 130] ^= 1
    path.write_bytes(data)
    wanted = {number: 1 for number in range(12) if number != 2}
    for number in (20, 21):
        log = SegmentLog.open(config_for(tmp_path / "killed"))
        assert contents(log, BLOCK_BYTES) == wanted
        append(log, [memory.record(number, 1, 5000)])
        wanted[number] = 1
        log.close()


@pytest.mark.slow
@pytest.mark.parametrize("is_sealed", [False, True])
@pytest.mark.parametrize("page", [0, 1, 2, 5])
def test_a_page_that_cannot_be_read_costs_no_more_than_its_batch(
    tmp_path: Path, page: int, is_sealed: bool
) -> None:
    """Superblocks and headers: the agent starts, and goes on elsewhere."""
    config = config_for(tmp_path)
    log = SegmentLog.open(config)
    memory = Memory(BLOCK_BYTES)
    for number in range(12):
        append(log, [memory.record(number, 1, 5000)])
    if is_sealed:
        log._for_callers[0].seal()
    log.close()
    faults = Faults(bad_pages=frozenset([page * PAGE_BYTES]))
    open_volume = partial(FaultyVolume, faults=faults)
    log = SegmentLog.open(config, open_volume)
    lost = set() if is_sealed else {2: {0}, 5: {1}}.get(page, set())  # a summary has them
    wanted = {number: 1 for number in range(12) if number not in lost}
    assert contents(log, BLOCK_BYTES) == wanted
    assert append(log, [memory.record(20, 1, 5000)]).statuses == (ItemStatus.OK,)
    log.close()
    log = SegmentLog.open(config, open_volume)
    # Page 2 is bad in every file, so also where the last one was written.
    assert contents(log, BLOCK_BYTES) == (wanted if page == 2 else wanted | {20: 1})
    log.close()


def test_a_device_that_reads_nothing_is_named(tmp_path: Path) -> None:
    config = config_for(tmp_path)
    SegmentLog.open(config).close()
    open_volume = partial(FaultyVolume, faults=Faults(fail_reads=1 << 30))
    with pytest.raises(StorageError, match="look at the device"):
        SegmentLog.open(config, open_volume)
