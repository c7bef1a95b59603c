"""Unreadable pages of a log with parity cost nothing that other pages hold, even in a rebuild."""

import shutil
from contextlib import closing, contextmanager
from itertools import permutations
from random import Random

import pytest

from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES
from dpu_agent.segments.parity import striped_volume
from dpu_agent.segments.requests import ItemStatus
from dpu_agent.segments.segment_log import SegmentLog
from kvlane.errors import StorageError
from tests.support.storage.segment_blocks import Memory, append, contents, fetch, payload_of
from tests.support.storage.striped_logs import (
    BLOCK_BYTES,
    FILE_BYTES,
    churn,
    found_without,
    striped,
    with_faults,
)

MEMORY = Memory(BLOCK_BYTES)
PAGES = range(FIRST_BATCH, FILE_BYTES, PAGE_BYTES)


def unwatched(*_):
    pass


@contextmanager
def degraded(folder, lost, count=6, parity=2):
    """A log whose first directories are replaced, the faults of the last one, and its blocks."""
    with closing(SegmentLog.open(config := striped(folder, count, parity))) as log:
        kept = churn(log, Random(0), 60)
    for path in config.directories[:lost]:
        shutil.rmtree(path)
        path.mkdir()
    log, faults = with_faults(config)
    with closing(log):
        yield log, faults[-1], kept


def readable(log):
    """The version of each block that can be read; none may be wrong."""
    found = {}
    for each in log.records():
        number, version = int.from_bytes(each.key, "little"), int.from_bytes(each.tag, "little")
        status, payload = fetch(log, each.location, BLOCK_BYTES)
        if status is ItemStatus.OK:
            assert payload == payload_of(number, version, each.length).tobytes()
            found[number] = version
        else:
            assert status is ItemStatus.IO_ERROR, "the tiers would give the block up"
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("count", "parity"), [(3, 1), (6, 2)])
def test_bad_sectors_of_all_directories_in_different_stripes_cost_no_block(tmp_path, count, parity):
    log, faults = with_faults(striped(tmp_path, count, parity))
    with closing(log):
        kept = churn(log, Random(1), 40)
        for at, each in enumerate(faults):
            each.bad_pages = frozenset(PAGES[at // parity :: 3])
        assert contents(log, BLOCK_BYTES) == kept


@pytest.mark.parametrize(("unreadable", "damaged"), list(permutations(range(3), 2)))
def test_a_bad_sector_does_not_spread_the_damage_of_another_stripe(tmp_path, unreadable, damaged):
    log, faults = with_faults(striped(tmp_path, 3, 1))
    with closing(log):
        append(log, [MEMORY.record(1, 1, BLOCK_BYTES)])
        faults[unreadable].bad_pages = frozenset([PAGES[1]])
        for path in tmp_path.glob(f"disk-{damaged}/segment-*"):
            with path.open("r+b") as file:
                file.seek(PAGES[3])
                file.write(b"damage")
        assert contents(log, BLOCK_BYTES) == {1: 1}


@pytest.mark.slow
def test_a_rebuild_with_parity_left_reads_around_unreadable_pages(tmp_path):
    with degraded(tmp_path / "log", 1) as (log, faults, kept):
        faults.bad_pages = frozenset(PAGES[::3])
        assert log.stripes.rebuild(unwatched, unwatched) == ([tmp_path / "log/disk-0"], 0)
    assert found_without(tmp_path / "log", (4, 5), tmp_path / "copy") == kept


@pytest.mark.slow
@pytest.mark.parametrize(("count", "parity"), [(3, 1), (6, 2)])
@pytest.mark.parametrize("page", PAGES[:12:3])
def test_a_rebuild_with_unreadable_stripes_keeps_all_blocks_that_were_readable(
    tmp_path, count, parity, page
):
    with degraded(tmp_path, parity, count, parity) as (log, faults, kept):
        faults.bad_pages = frozenset([page])
        before = readable(log)
        filled, unreadable = log.stripes.rebuild(unwatched, unwatched)
        assert (len(filled), bool(unreadable)) == (parity, True)
        assert kept.items() >= readable(log).items() >= before.items()
        counts = log.scrub(unwatched)
        assert counts["damaged_blocks"] + counts["damaged_pages"] or readable(log) == kept
        assert readable(log).items() >= before.items()


@pytest.mark.slow
@pytest.mark.parametrize(("count", "parity"), [(3, 1), (6, 2)])
@pytest.mark.parametrize("meanwhile", ["nothing", "reads", "scrub"])
def test_stripes_that_a_rebuild_could_not_read_are_whole_once_they_are_readable(
    tmp_path, count, parity, meanwhile
):
    with degraded(tmp_path, parity, count, parity) as (log, faults, kept):
        faults.bad_pages = frozenset(PAGES[1::7])
        assert log.stripes.rebuild(unwatched, unwatched)[1]
        {"nothing": unwatched, "reads": readable, "scrub": lambda log: log.scrub(unwatched)}[
            meanwhile
        ](log)
        faults.bad_pages = frozenset()
        counts = log.scrub(unwatched)
        assert (counts["damaged_blocks"], counts["damaged_pages"]) == (0, 0)
        assert contents(log, BLOCK_BYTES) == kept


@pytest.mark.slow
def test_a_rebuild_from_a_dead_device_fails_and_can_be_repeated(tmp_path, monkeypatch):
    monkeypatch.setattr(striped_volume, "_MOST_UNREADABLE_STRIPES", 8)
    with degraded(tmp_path / "log", 2) as (log, faults, kept):
        faults.bad_pages = frozenset(PAGES)
        with pytest.raises(StorageError, match="the rebuild has failed"):
            log.stripes.rebuild(unwatched, unwatched)
        assert sorted(log.stripes.directories.lost) == [0, 1]
        faults.bad_pages = frozenset()
        assert log.stripes.rebuild(unwatched, unwatched)[1] == 0
    assert found_without(tmp_path / "log", (4, 5), tmp_path / "copy") == kept
