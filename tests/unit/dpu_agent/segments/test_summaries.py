"""A start reads summaries, and their damage costs only time."""

import os
import shutil
import threading
from collections import Counter
from contextlib import closing
from dataclasses import replace

import pytest

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import DescriptorFile
from dpu_agent.segments.layout import FIRST_BATCH, NO_SUMMARY, EntryFlags
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.start import opening
from dpu_agent.segments.writes import appender
from dpu_agent.tiers.ssd.found_blocks import found_in
from kvlane.errors import StorageError
from tests.support.storage.segment_blocks import (
    TIMEOUT_S,
    Memory,
    append,
    contents,
    delete,
    fetch,
    key_of,
)
from tests.support.storage.segment_logs import BLOCK_BYTES, append_one, config_for, faulty

BLOCKS, DELETED, REPLACED, MARKED = 40, (3, 17), 5, 8
WANTED = {number: 1 + (number == REPLACED) for number in range(BLOCKS) if number not in DELETED}


def written(root, parity=0):
    """Deletes, a replacement and marks lie in later segments than their records."""
    config = config_for(*(root / str(n) for n in range(1 + 2 * parity)), segments=16, parity=parity)
    memory, places = Memory(BLOCK_BYTES), {}
    with closing(SegmentLog.open(config)) as log:
        for number in range(BLOCKS):
            places[number] = append(log, [memory.record(number, 1, BLOCK_BYTES)]).locations[0]
            if number == 20:
                delete(log, [places[each] for each in DELETED])
                append(log, [memory.record(REPLACED, 2, 5000)])
                log.wait(log.mark([key_of(MARKED)]), TIMEOUT_S)
                log.wait(log.restamp([key_of(MARKED)], [77]), TIMEOUT_S)
    return config


def require_whole(log):
    assert contents(log, BLOCK_BYTES) == WANTED
    marked = {each.key: (each.flags, each.stamp) for each in log.records() if each.flags}
    assert marked == {key_of(MARKED): (EntryFlags.PERSISTENT, 77)}
    assert log.usage().records == len(WANTED)


def summarized(root, directory=0):
    """Return the superblock of each file that has a summary."""
    found = {}
    for path in sorted((root / str(directory)).glob("segment-*")):
        head = path.read_bytes()[:FIRST_BATCH]
        pages = layout.with_stripes(head[:4096], b"") + layout.with_stripes(head[4096:], b"")
        if (made := layout.current_superblock(pages)) and made.summary != NO_SUMMARY:
            found[path] = made
    assert len(found) > 1
    return found


def flip(path, at):
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 1]), at)


def compact_all(log):
    for segment in log._log.table.in_use.values():
        log._log.table.condemned[segment.incarnation] = segment
    for _ in range(8):
        log.compact_once(1 << 30)
        log.moved()


@pytest.fixture
def scans(monkeypatch):
    """The states of the segments whose headers a start has scanned."""
    states, scan = [], opening.scanned
    monkeypatch.setattr(opening, "scanned", lambda *a: states.append(a[2].state.name) or scan(*a))
    return states


@pytest.mark.slow
@pytest.mark.parametrize("parity", [0, 1])
def test_a_start_scans_only_open_segments_and_keeps_no_key_of_the_others(tmp_path, scans, parity):
    with closing(SegmentLog.open(written(tmp_path, parity))) as log:
        require_whole(log)
        segments = log._log.table.in_use.values()
        assert [each.entries.is_whole for each in segments if each.is_settled] == [False] * (
            len(segments) - 1
        )
    assert scans == ["OPEN"]


def test_a_start_after_a_clean_stop_reads_no_unused_room(tmp_path, monkeypatch):
    config, read, nbytes = config_for(tmp_path), DescriptorFile.read, []
    with closing(SegmentLog.open(config)) as log:
        append_one(log, 10)
    monkeypatch.setattr(DescriptorFile, "read", lambda *a: nbytes.append(len(a[1][0])) or read(*a))
    SegmentLog.open(config).close()
    assert sum(nbytes) <= 32 << 10


@pytest.mark.slow
def test_damaged_summaries_lose_nothing_and_the_start_writes_them_again(tmp_path, scans):
    config = written(tmp_path)
    for path, made in (damaged := summarized(tmp_path)).items():
        flip(path, made.end + 40)
    for _ in range(2):
        with closing(SegmentLog.open(config)) as log:
            require_whole(log)
            assert log.losses == 0
    assert Counter(scans) == {"SEALED": len(damaged), "OPEN": 2}


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("parity", [0, 1])
def test_a_log_without_summaries_opens_whole_after_a_kill_at_any_write_of_its_migration(
    tmp_path, monkeypatch, parity
):
    write, lock, kills = DescriptorFile.write, threading.Lock(), []

    def after_a_copy(*arguments):
        with lock:
            kills.append(shutil.copytree(tmp_path / "old", tmp_path / f"kill-{len(kills)}"))
            write(*arguments)

    (tmp_path / "old").mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(appender, "can_have_summary", lambda *_: False)
        config = written(tmp_path / "old", parity)
        patch.setattr(DescriptorFile, "write", after_a_copy)
        SegmentLog.open(config).close()
    count = len(summarized(tmp_path / "old"))
    assert len(kills) > 2 * count
    for root in kills:
        directories = tuple(root / each.name for each in config.directories)
        with closing(SegmentLog.open(replace(config, directories=directories))) as log:
            require_whole(log)
            assert log.losses == 0
        assert len(summarized(root)) == count


@pytest.mark.slow
@pytest.mark.parametrize("part", ["summary", "header"])
def test_listing_scrubbing_and_compaction_need_only_summary_or_headers(tmp_path, part):
    with closing(SegmentLog.open(config := written(tmp_path))) as log:
        for path, made in (damaged := summarized(tmp_path)).items():
            flip(path, made.end + 40 if part == "summary" else FIRST_BATCH + 130)
        require_whole(log)
        counter = "repaired_pages" if part == "summary" else "damaged_pages"
        assert log.scrub(lambda *_: None)[counter] >= len(damaged)
        for _ in range(8):
            log.compact_once(1 << 30)
            log.moved()
        assert log.scrub(lambda *_: None)[counter] == 0
        assert log.losses == 0
    with closing(SegmentLog.open(config)) as log:
        require_whole(log)


@pytest.mark.slow
def test_a_record_without_summary_and_header_is_a_loss_but_is_still_served(tmp_path):
    with closing(SegmentLog.open(written(tmp_path))) as log:
        told, first = [], next(each for each in log.records() if each.key == key_of(0))
        log.call_on_loss(lambda: told.append(True))
        path, made = next(each for each in summarized(tmp_path).items() if each[1].incarnation == 1)
        flip(path, made.end + 40)
        flip(path, FIRST_BATCH + 130)
        assert contents(log, BLOCK_BYTES).keys() == WANTED.keys() - {0}
        assert (told, log.losses) == ([True], 1)
        list(log.listed((unlisted := []).append))
        assert unlisted == [1]
        compact_all(log)
        assert fetch(log, first.location, BLOCK_BYTES)[0].name == "OK"
        delete(log, [first.location])
        compact_all(log)
        assert 1 not in log._log.table.in_use


def test_a_device_that_fails_after_the_opening_fails_the_start_and_loses_no_key(tmp_path):
    log, faults = faulty(written(tmp_path))
    with closing(log):
        faults.fail_reads = 1 << 30
        with pytest.raises(StorageError, match="cannot be read again"):
            found_in(log)
        compact_all(log)
        faults.fail_reads = 0
        require_whole(log)


def test_a_summary_brings_back_no_record_whose_write_has_failed(tmp_path):
    log, faults = faulty(config := config_for(tmp_path))
    memory = Memory(BLOCK_BYTES)
    with closing(log):
        append(log, [memory.record(1, 1, 100)])
        faults.fail_writes, faults.error = 1, 28
        assert append(log, [memory.record(2, 1, 100)]).statuses[0].name == "NO_SPACE"
    with closing(SegmentLog.open(config)) as log:
        assert contents(log, BLOCK_BYTES) == {1: 1}


def test_a_copy_of_a_segment_is_refused_by_name(tmp_path):
    config = written(tmp_path)
    shutil.copy(next(iter(summarized(tmp_path))), tmp_path / "0/segment-000099")
    with pytest.raises(StorageError, match="segment 99 is a copy of segment"):
        SegmentLog.open(config)


@pytest.mark.slow
def test_a_rebuild_fills_the_summaries_too(tmp_path, scans):
    config = written(tmp_path, parity=1)
    for lost in range(3):
        shutil.rmtree(tmp_path / str(lost))
        (tmp_path / str(lost)).mkdir()
        with closing(SegmentLog.open(config)) as log:
            require_whole(log)
            log.stripes.rebuild(lambda _: None, lambda *_: None)
            assert log.scrub(lambda *_: None)["repaired_pages"] == 0
    assert set(scans) == {"OPEN"}


def test_a_listing_misses_no_record_that_is_moved_or_replaced_meanwhile(tmp_path):
    with closing(SegmentLog.open(written(tmp_path))) as log:
        parts = log.listed()
        keys = set(next(parts).entries["key"].tolist())
        append(log, [(_memory := Memory(BLOCK_BYTES)).record(30, 2, 100)])
        compact_all(log)
        keys.update(key for part in parts for key in part.entries["key"].tolist())
        assert keys == set(map(key_of, WANTED))


def test_a_start_finds_the_order_of_writes_across_directories_and_compaction(tmp_path):
    config, memory = config_for(tmp_path / "a", tmp_path / "b", segments=12), Memory(BLOCK_BYTES)
    with closing(SegmentLog.open(config)) as log:
        for number in range(BLOCKS):
            append(log, [memory.record(number, 1, BLOCK_BYTES)])
        compact_all(log)
        assert log.usage().compacted_bytes
    with closing(SegmentLog.open(config)) as log:
        found = found_in(log)
    assert found.blocks["key"][found.oldest_first].tolist() == list(map(key_of, range(BLOCKS)))
