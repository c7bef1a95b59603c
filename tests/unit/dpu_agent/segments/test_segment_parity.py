"""A log with parity keeps what it has acknowledged while directories are lost or damaged."""

import errno
import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from itertools import combinations
from random import Random

import numpy as np
import pytest

from dpu_agent.segments.parity.erasure import StripeCode
from dpu_agent.segments.requests import ItemStatus
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.volume import MANIFEST_FILE, DirectoryVolume
from kvlane.errors import ConfigError, StorageError
from tests.support.storage.segment_blocks import Memory, append, contents, fetch, payload_of
from tests.support.storage.striped_logs import (
    BLOCK_BYTES,
    PAIRS,
    churn,
    found_without,
    plant_faults,
    segment_bytes,
    striped,
    with_faults,
)

MEMORY = Memory(BLOCK_BYTES)


def unwatched(*_):
    pass


def lost_of(log):
    return log.stripes.directories.lost


def filled(folder, steps=60, **options):
    with closing(SegmentLog.open(config := striped(folder, **options))) as log:
        return config, churn(log, Random(0), steps)


@pytest.mark.parametrize(("data", "parity"), [(2, 1), (2, 2), (4, 2), (14, 2)])
def test_parity_is_raid_6_and_any_columns_can_be_lost(data, parity):
    columns = np.random.default_rng(0).integers(256, size=(data + parity, 4096), dtype=np.uint8)
    (code := StripeCode(data, parity)).encode(columns)
    p = q = np.zeros(4096, np.uint8)
    for column in columns[:data][::-1]:
        p, q = p ^ column, (q << 1) ^ (q >> 7) * np.uint8(0x1D) ^ column
    assert (columns[data:] == [p, q][:parity]).all()
    for lost in combinations(range(data + parity), parity):
        (left := columns.copy())[list(lost)] = 0
        code.derive(left, [c for c in range(data + parity) if c not in lost], lost)
        assert (left == columns).all()


@pytest.mark.slow
@pytest.mark.parametrize(
    "end",
    [
        "stop",
        pytest.param("kill", marks=pytest.mark.hard),
        pytest.param("power", marks=pytest.mark.hard),
    ],
)
def test_any_two_directories_may_be_lost(tmp_path, end):
    rng, folder = Random(end), tmp_path / "log"
    log, faults = with_faults(striped(folder))
    kept, memory = churn(log, rng, 150), Memory(BLOCK_BYTES)
    for number in range(100, 106):  # these are not synced, so a power failure tears them
        append(log, [memory.record(number, 1, BLOCK_BYTES)], durable=False)
    for each in faults if end != "stop" else ():
        each.crashed = True
    for each in faults if end == "power" else ():
        each.crash(rng)
    log.close()
    for lost in PAIRS:
        found = found_without(folder, lost, tmp_path / "copy")
        assert {n: version for n, version in found.items() if n < 100} == kept, lost


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("column", range(6))
def test_opening_mends_a_torn_tail_so_that_it_survives_later_losses(tmp_path, column):
    log, faults = with_faults(striped(folder := tmp_path / "log"))
    memory = Memory(BLOCK_BYTES)
    append(log, [memory.record(1, 1, 100)])
    before = segment_bytes(folder)
    append(log, [memory.record(2, 1, BLOCK_BYTES)], durable=False)
    for each in faults:
        each.crashed = True
    log.close()
    for name in [name for name in before if name.parent.name == f"disk-{column}"]:
        (folder / name).write_bytes(before[name])
    SegmentLog.open(striped(folder)).close()
    lost = (column + 1) % 6, (column + 3) % 6
    assert found_without(folder, lost, tmp_path / "copy") == {1: 1, 2: 1}


@pytest.mark.slow
def test_a_scrub_repairs_1000_faults_and_no_read_is_wrong_meanwhile(tmp_path):
    rng, config, memory = Random(1), striped(tmp_path, segments=64), Memory(BLOCK_BYTES)
    with closing(SegmentLog.open(config)) as log:
        for number in range(600):
            append(log, [memory.record(number, 1, rng.choice((9000, BLOCK_BYTES)))], durable=False)
    with closing(SegmentLog.open(config)) as log, ThreadPoolExecutor(1) as thread:
        sound = segment_bytes(tmp_path)
        plant_faults(tmp_path, rng, 1000)
        scrubbed = thread.submit(log.scrub, unwatched)
        for each in list(log.records())[::-3]:
            right = payload_of(int.from_bytes(each.key, "little"), 1, each.length).tobytes()
            assert fetch(log, each.location, BLOCK_BYTES) == (ItemStatus.OK, right)
        assert (scrubbed.result()["damaged_blocks"], scrubbed.result()["damaged_pages"]) == (0, 0)
        assert segment_bytes(tmp_path) == sound
        assert log.stripes.directories.repaired_pages >= 1000
        assert log.scrub(unwatched)["repaired_pages"] == 0


@pytest.mark.slow
def test_recovery_and_compaction_repair_before_they_judge(tmp_path):
    config, kept = filled(tmp_path, 120)
    plant_faults(tmp_path, Random(2), 80)
    with closing(SegmentLog.open(config)) as log:
        churn(log, Random(3), 150, kept)
        assert contents(log, BLOCK_BYTES) == kept
        assert log.usage().checksum_failures == 0


@pytest.mark.parametrize("parity", [0, 2])
def test_damage_beyond_parity_is_counted_and_never_served(tmp_path, parity):
    config = striped(tmp_path, 6 if parity else 1, parity)
    with closing(SegmentLog.open(config)) as log:
        (place,) = append(log, [MEMORY.record(1, 1, BLOCK_BYTES)]).locations
        for seed, path in enumerate(tmp_path.glob("*/segment-*")):
            with path.open("r+b") as file:
                file.seek(3 * 4096)
                file.write(Random(seed).randbytes(4096))
        assert log.scrub(unwatched)["damaged_blocks"] == 1
        assert fetch(log, place, BLOCK_BYTES)[0] is ItemStatus.BAD_CHECKSUM


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["fail_writes", "fail_syncs"])
def test_a_directory_that_has_failed_returns_as_stale(tmp_path, fault):
    rng, config = Random(4), striped(tmp_path)
    log, faults = with_faults(config)
    kept = churn(log, rng, 30)
    setattr(faults[2], fault, 1)
    churn(log, rng, 40, kept)
    assert list(lost_of(log)) == [2]
    for each in faults:
        each.crashed = True
    log.close()
    with closing(SegmentLog.open(replace(config, directories=config.directories[::-1]))) as log:
        assert (lost_of(log), contents(log, BLOCK_BYTES)) == ({2: "is stale"}, kept)


@pytest.mark.slow
@pytest.mark.parametrize("full", [{1}, {0, 1, 2}])
def test_disks_that_are_full_at_a_start_stay_sound(tmp_path, monkeypatch, full):
    config, kept = filled(tmp_path, 20, count=3, parity=1, segments=24)
    write_manifest = DirectoryVolume.write_manifest

    def write_unless_full(volume, manifest):
        if manifest.position in full:
            raise OSError(errno.ENOSPC, "No space left on device")
        write_manifest(volume, manifest)

    monkeypatch.setattr(DirectoryVolume, "write_manifest", write_unless_full)
    for seed in range(3):
        with closing(SegmentLog.open(config)) as log:
            assert (lost_of(log), contents(log, BLOCK_BYTES)) == ({}, kept)
            churn(log, Random(seed), 5, kept)
    shutil.copytree(config.directories[1], tmp_path / "old")
    with closing(SegmentLog.open(config)) as log:
        monkeypatch.undo()
        log.stripes.look()
        manifests = [each.manifest() for each in log.stripes.directories.volumes.values()]
    old = json.loads((tmp_path / "old" / MANIFEST_FILE).read_text())
    assert min(each.generation for each in manifests) >= old["generation"] + 2


@pytest.mark.slow
@pytest.mark.parametrize("history", ["idle", "writes", "crash"])
def test_an_absent_directory_is_stale_only_if_it_has_missed_a_stripe(tmp_path, history):
    config = striped(tmp_path / "log", 4, 2 if history == "writes" else 1, 24)
    log, faults = with_faults(config)
    kept, away = churn(log, Random(7), 30), config.directories[1]
    for each in faults:
        each.crashed = history == "crash"
    log.close()
    away.rename(tmp_path / "away")
    for _ in range(3):
        with closing(SegmentLog.open(config)) as log:
            assert list(lost_of(log)) == [1]
            log.stripes.look()
            churn(log, Random(8), 5 if history == "writes" else 0, kept)
    (tmp_path / "away").rename(away)
    if history == "idle":
        shutil.rmtree(config.directories[2])
    with closing(SegmentLog.open(config)) as log:
        assert list(lost_of(log)) == [2 if history == "idle" else 1]
        assert contents(log, BLOCK_BYTES) == kept


@pytest.mark.slow
def test_an_older_copy_of_a_directory_is_stale(tmp_path):
    config, kept = filled(folder := tmp_path / "log")
    shutil.copytree(folder / "disk-1", tmp_path / "old")
    with closing(SegmentLog.open(config)) as log:
        churn(log, Random(5), 20, kept)
    shutil.copytree(tmp_path / "old", folder / "disk-1", dirs_exist_ok=True)
    with closing(SegmentLog.open(config)) as log:
        assert (lost_of(log), contents(log, BLOCK_BYTES)) == ({1: "is stale"}, kept)


def test_an_unreadable_page_is_written_again_and_its_directory_stays(tmp_path):
    log, faults = with_faults(striped(tmp_path))
    with closing(log):
        kept = churn(log, Random(6), 30)
        faults[0].fail_reads = faults[3].fail_reads = 5
        assert (contents(log, BLOCK_BYTES), lost_of(log)) == (kept, {})
        faults[0].bad_pages = faults[3].bad_pages = frozenset(range(8192, 65536, 4096))
        assert (contents(log, BLOCK_BYTES), lost_of(log)) == (kept, {})
        assert log.stripes.directories.repaired_pages


@pytest.mark.slow
@pytest.mark.parametrize(("count", "parity"), [(3, 1), (6, 2)])
def test_appends_are_refused_without_parity_until_a_rebuild(tmp_path, count, parity):
    config, kept = filled(tmp_path, 30, count=count, parity=parity)
    for path in config.directories[:parity]:
        shutil.rmtree(path)
    with closing(SegmentLog.open(config)) as log:
        assert append(log, [MEMORY.record(99, 1, 1)]).statuses == (ItemStatus.IO_ERROR,)
        with pytest.raises(ConfigError, match="mount its device"):
            log.stripes.rebuild(unwatched, unwatched)
        config.directories[0].mkdir()
        log.revive()
        assert not log.takes_appends(), "a rebuild has begun by itself"
        assert log.stripes.rebuild(unwatched, unwatched) == ([config.directories[0]], 0)
        log.revive()
        churn(log, Random(7), 20, kept)
    shutil.rmtree(config.directories[-1])
    with closing(SegmentLog.open(config)) as log:
        assert contents(log, BLOCK_BYTES) == kept


@pytest.mark.slow
def test_a_rebuild_beside_writes_and_compaction_fills_its_directory(tmp_path):
    config, kept = filled(folder := tmp_path / "log", 100)
    rng, is_over = Random(8), threading.Event()
    with closing(SegmentLog.open(config)) as log, ThreadPoolExecutor(1) as thread:

        def write():
            while not is_over.is_set():
                churn(log, rng, 5, kept)

        writer = thread.submit(write)
        try:
            for path in config.directories[:3]:
                path.rename(tmp_path / path.name)
                path.mkdir()
                assert log.stripes.rebuild(unwatched, unwatched) == ([path], 0)
        finally:
            is_over.set()
        writer.result()
        assert log.scrub(unwatched)["repaired_pages"] == 0
    assert found_without(folder, (3, 4), tmp_path / "copy") == kept


@pytest.mark.slow
@pytest.mark.parametrize("first", ["look", "scrub", "record", "close"])
def test_two_directories_that_are_emptied_at_once_are_both_rebuilt(tmp_path, first):
    config, kept = filled(folder := tmp_path / "log", 30)
    log = SegmentLog.open(config)
    churn(log, Random(10), 5, kept)
    for path in config.directories[:2]:
        shutil.rmtree(path)
        path.mkdir()
    {
        "look": log.stripes.look,
        "scrub": lambda: log.scrub(unwatched),
        "record": lambda: log.stripes.directories.record(anew=True),
        "close": log.close,
    }[first]()
    with closing(log := SegmentLog.open(config) if first == "close" else log):
        assert log.stripes.rebuild(unwatched, unwatched) == ([*config.directories[:2]], 0)
    assert found_without(folder, (2, 3), tmp_path / "copy") == kept


def test_a_full_disk_loses_no_directory(tmp_path):
    log, faults = with_faults(striped(tmp_path))
    with closing(log):
        kept = churn(log, Random(9), 5)
        faults[1].error, faults[1].fail_writes = errno.ENOSPC, 1
        assert append(log, [MEMORY.record(99, 1, 1)]).statuses == (ItemStatus.NO_SPACE,)
        assert (contents(log, BLOCK_BYTES), lost_of(log)) == (kept, {})


@pytest.mark.slow
@pytest.mark.parametrize("harm", ["remove", "cut", "manifest"])
def test_a_directory_with_a_missing_or_cut_file_is_lost(tmp_path, harm):
    config, kept = filled(tmp_path)
    path = config.directories[4] / ("manifest.json" if harm == "manifest" else "segment-000001")
    path.unlink() if harm == "remove" else path.write_bytes(path.read_bytes()[:50])
    with closing(SegmentLog.open(config)) as log:
        assert (list(lost_of(log)), contents(log, BLOCK_BYTES)) == ([4], kept)


@pytest.mark.slow
@pytest.mark.parametrize("harm", ["remove", "cut"])
def test_a_scrub_finds_the_directory_that_the_next_start_would_refuse(tmp_path, harm):
    config, kept = filled(folder := tmp_path / "log")
    with closing(SegmentLog.open(config)) as log:
        path = config.directories[4] / "segment-000001"
        path.unlink() if harm == "remove" else path.write_bytes(path.read_bytes()[:20_000])
        log.scrub(unwatched)
        assert list(lost_of(log)) == [4]
        log.stripes.rebuild(unwatched, unwatched)
    assert found_without(folder, (0, 1), tmp_path / "copy") == kept


@pytest.mark.slow
@pytest.mark.parametrize(
    ("made", "opened"),
    [((4, 0), (4, 2)), ((4, 2), (4, 0)), ((4, 2), (4, 1)), ((5, 1), (4, 1)), ((4, 2), (5, 2))],
)
def test_another_parity_or_number_of_directories_is_refused_with_nothing_changed(
    tmp_path, made, opened
):
    def files():
        return {p: p.read_bytes() for p in tmp_path.glob("*/*") if p.name != "lock"}

    config, kept = filled(tmp_path, 10, count=made[0], parity=made[1])
    (tmp_path / "disk-4").mkdir(exist_ok=True)
    before = files()
    with pytest.raises(ConfigError, match="make a backup"):
        SegmentLog.open(striped(tmp_path, *opened))
    assert files() == before
    with closing(SegmentLog.open(config)) as log:
        assert contents(log, BLOCK_BYTES) == kept


@pytest.mark.slow
@pytest.mark.parametrize("at", [0, 5])
def test_a_directory_of_another_log_is_named(tmp_path, at):
    (config, _), (other, _) = filled(tmp_path / "log", 1), filled(tmp_path / "other", 1)
    paths = list(config.directories)
    paths[at] = other.directories[at]
    with pytest.raises(ConfigError, match=f"^{paths[at]}: another log"):
        SegmentLog.open(replace(config, directories=tuple(paths)))


@pytest.mark.slow
def test_three_missing_directories_stop_the_opening_and_may_return(tmp_path):
    config, kept = filled(tmp_path)
    for path in config.directories[:3]:
        path.rename(path.with_suffix(".away"))
    with pytest.raises(StorageError, match="3 directories are lost"):
        SegmentLog.open(config)
    for path in config.directories[:3]:
        path.with_suffix(".away").rename(path)
    with closing(SegmentLog.open(config)) as log:
        assert (lost_of(log), contents(log, BLOCK_BYTES)) == ({}, kept)


@pytest.mark.parametrize(("count", "parity"), [(2, 1), (3, 2), (17, 2), (6, 3)])
def test_parity_needs_a_fitting_number_of_directories(tmp_path, count, parity):
    with pytest.raises(ConfigError, match="parity 1 needs 3"):
        striped(tmp_path, count, parity)
