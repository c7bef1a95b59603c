"""Long runs of records and tombstones are cut into batches, and act as their items would."""

import random
import zlib
from dataclasses import replace

import numpy as np
import pytest

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.layout import MAX_ENTRIES_PER_BATCH, PAGE_BYTES, padded
from dpu_agent.segments.locations import incarnation_of
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import ItemStatus, Record
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.writes import batching
from kvlane.errors import ConfigError
from tests.support.storage.segment_blocks import TIMEOUT_S, Memory, append, contents, delete, key_of

LONGEST_BYTES = 2 * PAGE_BYTES


def config_of(*folders, segment_bytes=1 << 20):
    for folder in folders:
        folder.mkdir(exist_ok=True)
    return SegmentLogConfig(folders, 16 * segment_bytes, segment_bytes, LONGEST_BYTES)


def records_of(memory, numbers, first_version=1, nbytes=100):
    return [
        memory.record(number, first_version + at, nbytes, at * padded(nbytes))
        for at, number in enumerate(numbers)
    ]


def require_contents(log, config, wanted, nbytes):
    for is_reopened in (False, True):
        log = SegmentLog.open(config) if is_reopened else log
        assert contents(log, LONGEST_BYTES) == wanted
        usage = log.usage()
        assert (usage.records, usage.live_bytes) == (len(wanted), len(wanted) * padded(nbytes))
        log.close()


def test_a_batch_has_the_fields_of_its_records():
    records = [Record(key_of(n), n, n, 7, bytes([n] * 16), 1, 1 << 63, 1, -n) for n in (1, 2, 3)]
    batch = RecordBatch.checked(records, 3)
    assert (list(batch), batch[1], list(batch[1:])) == (records, records[1], records[1:])
    with pytest.raises(ConfigError, match="a record of 3 bytes"):
        RecordBatch.checked(batch, 2)


def test_a_run_longer_than_a_batch_and_a_segment(tmp_path):
    count, config = MAX_ENTRIES_PER_BATCH + 200, config_of(tmp_path, segment_bytes=5 << 19)
    log, memory = SegmentLog.open(config), Memory(count * PAGE_BYTES)
    done = append(log, records_of(memory, range(count)))
    assert set(done.statuses) == {ItemStatus.OK}
    assert len(set(map(incarnation_of, done.locations))) == 2
    assert set(delete(log, list(done.locations[3:])).statuses) == {ItemStatus.OK}
    require_contents(log, config, {0: 1, 1: 2, 2: 3}, 100)


@pytest.mark.parametrize(("parity", "batches"), [(0, [16, 16, 8]), (1, [4] * 10)])
def test_one_run_makes_long_batches_unless_they_need_parity(tmp_path, monkeypatch, parity, batches):
    monkeypatch.setattr(batching, "BATCH_BYTES", 4 * PAGE_BYTES)
    monkeypatch.setattr(batching, "RUN_BYTES", 16 * PAGE_BYTES)
    counts, entries = [], batching.BatchPlan.entries
    monkeypatch.setattr(
        batching.BatchPlan,
        "entries",
        lambda plan, sequence: counts.append(plan.entry_count) or entries(plan, sequence),
    )
    folders = [tmp_path / str(number) for number in range(1 + 2 * parity)]
    config = replace(config_of(*folders), parity=parity)
    log, memory = SegmentLog.open(config), Memory(40 * PAGE_BYTES)
    assert set(append(log, records_of(memory, range(40))).statuses) == {ItemStatus.OK}
    assert counts == batches
    require_contents(log, config, {number: number + 1 for number in range(40)}, 100)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_repeated_keys_and_deletes_in_overlapping_runs(tmp_path, seed):
    rng, config = random.Random(seed), config_of(tmp_path, segment_bytes=1 << 19)
    log, wanted, nbytes = SegmentLog.open(config), {}, PAGE_BYTES + 1
    for turn in range(3):
        memories, tickets = [Memory(40 * LONGEST_BYTES) for _ in range(2)], []
        for version, memory in zip((100 * turn + 1, 100 * turn + 51), memories, strict=True):
            numbers = [rng.randrange(60) for _ in range(40)]
            wanted |= {number: version + at for at, number in enumerate(numbers)}
            tickets.append(log.append(records_of(memory, numbers, version, nbytes), durable=False))
        for ticket in tickets:
            assert set(log.wait(ticket, TIMEOUT_S).statuses) == {ItemStatus.OK}
        gone = rng.sample(list(log.records()), 25)
        locations = [each.location for each in gone]
        statuses = delete(log, [1 << 50, *locations, *locations[:3]], durable=turn == 1).statuses
        assert statuses == (ItemStatus.NOT_FOUND, *[ItemStatus.OK] * 28)
        for each in gone:
            del wanted[int.from_bytes(each.key, "little")]
        log.compact_once(1 << 30)
        for _ in range(2):
            log.moved()
    require_contents(log, config, wanted, nbytes)


def test_a_long_append_is_divided_among_the_directories(tmp_path):
    config = config_of(tmp_path / "a", tmp_path / "b", segment_bytes=16 << 20)
    log, memory, count = SegmentLog.open(config), Memory(LONGEST_BYTES), 1280
    keys = np.frombuffer(b"".join(map(key_of, range(count))), np.uint8).reshape(count, -1)
    columns = memory.address, LONGEST_BYTES, zlib.crc32(memory.bytes)
    done = append(log, RecordBatch.of_blocks(keys, *(np.full(count, each) for each in columns)))
    log.close()
    _, counts = np.unique(incarnation_of(np.array(done.locations)), return_counts=True)
    assert counts.tolist() == [count // 2] * 2
