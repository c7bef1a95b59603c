"""The segment log: appends, reads, deletes and compaction."""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import ValuesView
from pathlib import Path

import pytest

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.entry_list import EntryList
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES
from dpu_agent.segments.requests import ItemStatus, Read, Record
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.segment_table import Segment
from kvlane.errors import CapacityError, ConfigError, StorageError
from tests.support.storage.segment_blocks import (
    TIMEOUT_S,
    Memory,
    append,
    contents,
    delete,
    fetch,
    key_of,
    payload_of,
)
from tests.support.storage.segment_logs import (
    BLOCK_BYTES,
    SEGMENT_BYTES,
    append_one,
    config_for,
    delete_for_good,
    fill,
)
from tests.support.waiting import is_readable


@pytest.mark.slow
@pytest.mark.parametrize("offset", [0, 8])
@pytest.mark.parametrize("nbytes", [1, 4095, 4096, 4097, BLOCK_BYTES])
def test_bytes_come_back_from_and_to_any_address(tmp_path: Path, nbytes: int, offset: int) -> None:
    log = SegmentLog.open(config_for(tmp_path))
    memory = Memory(2 * BLOCK_BYTES)
    done = append(log, [memory.record(7, 1, nbytes, offset)])
    wanted = payload_of(7, 1, nbytes).tobytes()
    memory.bytes[:] = 0xEE
    read = log.read([Read(done.locations[0], memory.address + offset, nbytes)])
    assert log.wait(read, TIMEOUT_S).statuses == (ItemStatus.OK,)
    assert memory.bytes[offset : offset + nbytes].tobytes() == wanted
    assert set(memory.bytes[:offset].tolist() + memory.bytes[offset + nbytes :].tolist()) == {0xEE}
    log.close()


def test_many_small_blocks_share_a_batch_and_a_read(tmp_path: Path) -> None:
    log = SegmentLog.open(config_for(tmp_path))
    memory = Memory(64 * PAGE_BYTES)
    records = [memory.record(n, 1, PAGE_BYTES, n * PAGE_BYTES) for n in range(64)]
    done = append(log, records)
    assert log.usage().written_bytes < 64 * PAGE_BYTES + 6 * PAGE_BYTES
    target = Memory(64 * PAGE_BYTES)
    reads = [Read(at, target.address + n * 4096, 4096) for n, at in enumerate(done.locations)]
    assert set(log.wait(log.read(reads), TIMEOUT_S).statuses) == {ItemStatus.OK}
    assert (target.bytes == memory.bytes).all()
    log.close()


def test_a_new_record_of_a_key_takes_the_place_of_the_old(tmp_path: Path) -> None:
    log = SegmentLog.open(config_for(tmp_path / "a", tmp_path / "b"))
    memory = Memory(2 * PAGE_BYTES)
    both = append(log, [memory.record(1, 1, 100), memory.record(1, 2, 100, PAGE_BYTES)])
    assert fetch(log, both.locations[0], 4096)[0] is ItemStatus.NOT_FOUND
    assert contents(log, 4096) == {1: 2}
    delete(log, [both.locations[1]])
    log.close()
    log = SegmentLog.open(config_for(tmp_path / "a", tmp_path / "b"))
    assert contents(log, 4096) == {}
    log.close()


def test_reads_say_what_is_wrong_with_them(tmp_path: Path) -> None:
    config = config_for(tmp_path)
    log = SegmentLog.open(config)
    memory = Memory(BLOCK_BYTES)
    good, bad = (append(log, [memory.record(n, 1, 5000)]).locations[0] for n in (1, 2))
    log.close()
    path = tmp_path / "segment-000001"
    data = bytearray(path.read_bytes())
    at = data.find(payload_of(2, 1, 5000).tobytes())
    data[at + 4999] ^= 1
    path.write_bytes(data)
    log = SegmentLog.open(config)
    places = range(memory.address, memory.address + 3 * 8192, 8192)
    reads = [Read(where, at, 8192) for where, at in zip((bad, good, 999), places, strict=True)]
    reads.append(Read(good, memory.address, 4999))
    done = log.wait(log.read(reads), TIMEOUT_S)
    assert done.statuses == (
        ItemStatus.BAD_CHECKSUM,
        ItemStatus.OK,
        ItemStatus.NOT_FOUND,
        ItemStatus.TOO_SHORT,
    )
    assert done.lengths[3] == 5000
    assert log.usage().checksum_failures == 1
    log.close()


def test_the_descriptor_is_readable_while_there_are_completions(tmp_path: Path) -> None:
    log = SegmentLog.open(config_for(tmp_path))
    memory = Memory(4096)
    ticket = log.append([memory.record(1, 1, 10)], durable=True)
    assert is_readable(log.fileno(), TIMEOUT_S)
    assert [done.ticket for done in log.poll()] == [ticket]
    assert not is_readable(log.fileno())
    log.close()


@pytest.mark.slow
def test_a_full_log_takes_deletes_and_compaction_makes_room(tmp_path: Path) -> None:
    log = SegmentLog.open(config_for(tmp_path))
    locations = fill(log)
    doomed = [number for number in locations if number % 3]
    done = delete(log, [locations[number] for number in doomed])
    assert set(done.statuses) == {ItemStatus.OK}
    fragmented = log.usage().fragmentation
    assert fragmented > 0.5
    for _ in range(6):
        log.compact_once(1 << 30)
        for old, new in log.moved():
            number = next(n for n, at in locations.items() if at == old)
            locations[number] = new
    assert log.usage().fragmentation < fragmented / 2
    left = {number: 1 for number in locations if number % 3 == 0}
    assert contents(log, BLOCK_BYTES) == left
    again = fill(log, 1000)
    assert len(again) > len(doomed) // 2
    log.close()
    log = SegmentLog.open(config_for(tmp_path))
    assert contents(log, BLOCK_BYTES) == left | dict.fromkeys(again, 1)
    log.close()


@pytest.mark.slow
def test_write_amplification_of_compaction_is_bounded(tmp_path: Path) -> None:
    """Over many turns of a log that is kept two thirds full, whatever is deleted."""
    log = SegmentLog.open(config_for(tmp_path, segments=12, compact_below=0.5))
    memory = Memory(BLOCK_BYTES)
    index: dict[int, int] = {}
    for turn in range(400):
        number = turn * 7 % 48 if turn >= 48 else turn
        if number in index:
            delete(log, [index.pop(number)], durable=False)
        done = append(log, [memory.record(number, turn, BLOCK_BYTES)], durable=False)
        if done.statuses[0] is ItemStatus.OK:
            index[number] = done.locations[0]
        log.compact_once(1 << 20)
        moves = dict(log.moved())
        index = {n: moves.get(at, at) for n, at in index.items()}
    usage = log.usage()
    assert usage.compacted_bytes <= usage.user_bytes
    assert usage.written_bytes < 2.3 * usage.user_bytes
    log.close()


def test_a_location_that_is_held_outlives_compaction(tmp_path: Path) -> None:
    log = SegmentLog.open(config_for(tmp_path))
    locations = fill(log)
    kept = locations.pop(0)
    delete(log, list(locations.values()))
    assert log.hold(kept)
    assert not log.hold(12345)
    for _ in range(3):
        log.compact_once(1 << 30)
        log.moved()
    assert fetch(log, kept, BLOCK_BYTES)[0] is ItemStatus.OK
    log.release(kept)
    with pytest.raises(ConfigError, match="not held"):
        log.release(kept)
    # One more may go with it: sealing ends when it ends, and the last turn may have been early.
    assert log.compact_once(1 << 30).freed_segments >= 1
    assert fetch(log, kept, BLOCK_BYTES)[0] is ItemStatus.NOT_FOUND
    assert contents(log, BLOCK_BYTES) == {0: 1}
    log.close()


def test_a_delete_by_the_old_location_ends_the_moved_record(tmp_path: Path) -> None:
    log = SegmentLog.open(config_for(tmp_path))
    locations = fill(log)
    kept = locations.pop(0)
    delete(log, list(locations.values()))
    log.compact_once(1 << 30)
    assert [old for old, _ in log.moved()] == [kept]
    assert delete(log, [kept]).statuses == (ItemStatus.OK,)
    log.close()
    log = SegmentLog.open(config_for(tmp_path))
    assert contents(log, BLOCK_BYTES) == {}
    log.close()


def test_a_file_that_was_made_and_never_used_is_free(tmp_path: Path) -> None:
    config = config_for(tmp_path)
    SegmentLog.open(config).close()
    (tmp_path / "segment-000000").write_bytes(bytes(SEGMENT_BYTES))
    log = SegmentLog.open(config)
    assert append_one(log, 10).statuses == (ItemStatus.OK,)
    assert len(list(tmp_path.glob("segment-*"))) == 2
    log.close()


def test_without_o_direct_one_warning_says_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    real_open = os.open

    def refuses_direct(path: object, flags: int, mode: int = 0o777) -> int:
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return real_open(path, flags, mode)  # type: ignore[arg-type]

    monkeypatch.setattr(os, "open", refuses_direct)
    with caplog.at_level(logging.WARNING):
        log = SegmentLog.open(config_for(tmp_path))
        fill(log)
        log.close()
    assert [record.message for record in caplog.records] == [
        f"{tmp_path}: O_DIRECT does not work here (Invalid argument); files go through the page "
        "cache, which costs memory and a copy"
    ]
    with pytest.raises(ConfigError, match="set direct to auto"):
        SegmentLog.open(config_for(tmp_path, direct="require"))


def test_bad_requests_are_refused(tmp_path: Path) -> None:
    log = SegmentLog.open(config_for(tmp_path, max_waiting=2))
    for record in (Record(b"short", 0, 10, 0), Record(bytes(32), 0, BLOCK_BYTES + 1, 0)):
        with pytest.raises(ConfigError):
            log.append([record], durable=True)
    with pytest.raises(CapacityError):
        log.delete([1, 2, 3], durable=True)
    log.close()
    log.close()
    with pytest.raises(StorageError, match="closed"):
        log.read([])


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"directories": ()}, "one or more"),
        ({"segment_bytes": 5000}, "multiple"),
        ({"segment_bytes": 1 << 16}, "must hold a block"),
        ({"capacity_bytes": 3 << 20}, "4 segments"),
        ({"direct": "maybe"}, "direct must be one of"),
        ({"compact_below": 0.95}, "compact_below"),
        ({"read_depth": 0}, "read_depth"),
    ],
)
def test_configurations_that_cannot_work(options: dict[str, object], text: str) -> None:
    fields: dict[str, object] = {
        "directories": (Path("x"),),
        "capacity_bytes": 8 << 20,
        "segment_bytes": 1 << 20,
        "max_block_bytes": 1 << 16,
    }
    with pytest.raises(ConfigError, match=text):
        SegmentLogConfig(**{**fields, **options})  # type: ignore[arg-type]


def test_payload_begins_at_a_page(tmp_path: Path) -> None:
    log = SegmentLog.open(config_for(tmp_path))
    append_one(log, 5000)
    log.close()
    data = (tmp_path / "segment-000001").read_bytes()
    assert data.find(payload_of(1, 1, 5000).tobytes()) == FIRST_BATCH + PAGE_BYTES


@pytest.mark.slow
def test_a_full_log_that_is_opened_and_closed_all_the_time_takes_deletes(tmp_path: Path) -> None:
    """Each opening goes on where the last one stopped: none costs a segment."""
    config = config_for(tmp_path)
    log = SegmentLog.open(config)
    kept = dict.fromkeys(fill(log), 1)
    for number in list(kept):
        log.close()
        log = SegmentLog.open(config)
        location = next(r.location for r in log.records() if r.key == key_of(number))
        assert delete_for_good(log, number, location) < 4
        del kept[number]
    assert contents(log, BLOCK_BYTES) == {}
    log.close()


@pytest.mark.slow
def test_tombstones_leave_room_to_empty_a_segment(tmp_path: Path) -> None:
    """Single deletes of small blocks in a full log: some are refused, and then there is room."""
    log = SegmentLog.open(config_for(tmp_path))
    memory = Memory(PAGE_BYTES)
    index: dict[int, int] = {}
    while True:
        done = append(log, [memory.record(len(index), 1, PAGE_BYTES)], durable=False)
        if done.statuses[0] is not ItemStatus.OK:
            break
        index[len(index)] = done.locations[0]
    refused = 0
    for number in [n for n in index if n % 10]:
        refused += delete_for_good(log, number, index.pop(number))
        index = {int.from_bytes(kept.key, "little"): kept.location for kept in log.records()}
    assert refused
    assert contents(log, PAGE_BYTES) == dict.fromkeys(index, 1)
    log.close()


class CountedTable(dict[int, Segment]):
    """The segments in use, with a count of the scans over all of them."""

    listings = 0

    def values(self) -> ValuesView[Segment]:
        self.listings += 1
        return super().values()


def test_appends_usage_and_compaction_do_not_go_through_all_segments(tmp_path: Path) -> None:
    """There may be thousands, and it has the lock of the log."""
    log = SegmentLog.open(config_for(tmp_path / "a", tmp_path / "b"))
    table = log._log.table
    table.in_use = segments = CountedTable(table.in_use)
    locations = fill(log)
    delete(log, list(locations.values()))
    assert len(segments) > 4
    log.usage()
    assert log.compact_once(1 << 30).freed_segments
    assert segments.listings == 0
    log.close()


def watched_entries(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Collect the entry lists that are scanned from now on."""
    looks: set[int] = set()

    def watched(former: property) -> property:
        return former.getter(lambda entries: looks.add(id(entries)) or former.fget(entries))

    for name in ("rows", "shadows", "marks"):
        monkeypatch.setattr(EntryList, name, watched(getattr(EntryList, name)))
    return looks


def test_compaction_does_not_go_through_the_entries_of_full_segments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There may be millions, and it has the lock of the log."""
    log = SegmentLog.open(config_for(tmp_path, segments=32))
    memory = Memory(BLOCK_BYTES)
    for number in range(50):
        append(log, [memory.record(number, 1, BLOCK_BYTES)])
    assert len(log._log.table.in_use) > 4
    looks = watched_entries(monkeypatch)
    log.compact_once(1 << 20)
    assert not looks
    log.close()


@pytest.mark.slow
def test_a_full_log_finds_its_emptiest_segments_without_a_look_into_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = SegmentLog.open(config_for(tmp_path, segments=24))
    locations = fill(log)
    delete(log, [locations[number] for number in range(0, len(locations), 7)])
    segments = [segment for segment in log._log.table.in_use.values() if segment.is_settled]
    assert len(segments) > 16
    looks = watched_entries(monkeypatch)
    chosen = log.compactors[0]._victims(is_costly=True)
    assert 0 < len(chosen) <= len(looks) <= 8
    table = log._log.table
    others = [table.weight(segment) for segment in segments if segment not in chosen]
    assert max(map(table.weight, chosen)) <= min(others)
    log.close()
