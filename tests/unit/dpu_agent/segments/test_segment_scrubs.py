"""A scrub finds all damage in one pass, with a thread for each directory."""

import errno
import os
import threading
from contextlib import closing, contextmanager
from random import Random

import pytest

from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.upkeep import batch_checker, scrubbing
from dpu_agent.segments.upkeep.scrubbing import ScrubProgress
from kvlane.errors import StorageError
from tests.support.storage.segment_blocks import TIMEOUT_S, Memory, append
from tests.support.storage.striped_logs import (
    BLOCK_BYTES,
    churn,
    segment_bytes,
    striped,
    with_faults,
)

LENGTHS = 1, 9000, PAGE_BYTES, BLOCK_BYTES, 100, 2 * PAGE_BYTES, 5000
STEPS = pytest.mark.parametrize("step_pages", [1, 5, 1024])


def unwatched(*_):
    pass


def append_one_batch(log):
    memory = Memory(len(LENGTHS) * BLOCK_BYTES)
    append(log, [memory.record(n, 1, each, n * BLOCK_BYTES) for n, each in enumerate(LENGTHS)])


def files_with_batches(folder):
    """The files of the only segment that has a batch."""
    paths = [*folder.glob("*/segment-*")]
    (name,) = {each.name for each in paths if any(each.read_bytes()[FIRST_BATCH:])}
    return [each for each in paths if each.name == name]


def flip(path, offset):
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1]), offset)


@contextmanager
def three_directories(folder):
    """Give a log without parity that has several segments in each directory, and their faults."""
    memory = Memory(BLOCK_BYTES)
    with closing(SegmentLog.open(striped(folder, 3, 0))) as log:
        for number in range(24):
            append(log, [memory.record(number, 1, BLOCK_BYTES)], durable=False)
    log, faults = with_faults(striped(folder, 3, 0))
    with closing(log):
        yield log, faults


@pytest.mark.slow
@STEPS
@pytest.mark.parametrize(("count", "parity"), [(1, 0), (3, 0), (4, 1), (6, 2)])
def test_sound_batches_are_not_mended(tmp_path, monkeypatch, step_pages, count, parity):
    monkeypatch.setattr(batch_checker, "_STEP_BYTES", step_pages * PAGE_BYTES)
    monkeypatch.setattr(scrubbing, "mend_batch", lambda _, batch: pytest.fail(str(batch.entries)))
    with closing(SegmentLog.open(striped(tmp_path, count, parity))) as log:
        append_one_batch(log)
        churn(log, Random(0), 30, numbers=10)
        assert log.scrub(unwatched)["checked_bytes"] > sum(LENGTHS)


@pytest.mark.slow
@STEPS
def test_damage_in_the_last_byte_of_any_record_is_found(tmp_path, monkeypatch, step_pages):
    monkeypatch.setattr(batch_checker, "_STEP_BYTES", step_pages * PAGE_BYTES)
    with closing(SegmentLog.open(striped(tmp_path, 1, 0))) as log:
        append_one_batch(log)
        (path,), start = files_with_batches(tmp_path), FIRST_BATCH + PAGE_BYTES
        for length in LENGTHS:
            flip(path, start + length - 1)
            assert log.scrub(unwatched)["damaged_blocks"] == 1
            flip(path, start + length - 1)
            start += length + -length % PAGE_BYTES


@pytest.mark.slow
@STEPS
def test_any_single_page_of_data_padding_or_parity_is_repaired(tmp_path, monkeypatch, step_pages):
    monkeypatch.setattr(batch_checker, "_STEP_BYTES", step_pages * PAGE_BYTES)
    with closing(SegmentLog.open(striped(tmp_path))) as log:
        append_one_batch(log)
        sound, file_bytes = segment_bytes(tmp_path), log.scrub(unwatched)["checked_bytes"] // 4
        assert file_bytes > PAGE_BYTES
        for path in files_with_batches(tmp_path):
            for offset in range(FIRST_BATCH, FIRST_BATCH + file_bytes, PAGE_BYTES):
                flip(path, offset + PAGE_BYTES - 1)
                log.scrub(unwatched)
                assert segment_bytes(tmp_path) == sound, (path, offset)


@pytest.mark.slow
def test_all_directories_are_read_at_once(tmp_path, monkeypatch):
    together, arrived = threading.Barrier(3, timeout=TIMEOUT_S), set()

    def meet(_name):
        if threading.get_ident() not in arrived:
            arrived.add(threading.get_ident())
            together.wait()

    with three_directories(tmp_path) as (log, faults), monkeypatch.context() as patch:
        for each in faults:
            patch.setattr(each, "strike", meet)
        assert log.scrub(unwatched)["checked_bytes"] > 24 * BLOCK_BYTES
    assert len(arrived) == 3


@pytest.mark.slow
@pytest.mark.parametrize("failing", range(3))
def test_a_scrub_goes_on_with_all_that_a_failed_directory_has_left(tmp_path, failing):
    progress = ScrubProgress()
    with three_directories(tmp_path) as (log, faults):
        faults[failing].error, faults[failing].fail_reads = errno.ENOMEM, 1 << 20
        with pytest.raises(StorageError, match="scrubbing has failed"):
            log.scrub(unwatched, progress=progress)
        faults[failing].fail_reads = 0
        paths = [*tmp_path.glob(f"disk-{failing}/segment-*")]
        for path in paths:
            flip(path, FIRST_BATCH + PAGE_BYTES)
        damaged = log.scrub(unwatched)["damaged_blocks"]
        assert log.scrub(unwatched, progress=progress)["damaged_blocks"] == damaged > 1
