"""Blocks that were deleted stay deleted when the file with their delete records is damaged."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES
from dpu_agent.segments.segment_log import SegmentLog
from kvlane.errors import StorageFormatError
from tests.support.storage.faulty_volume import Faults, FaultyVolume
from tests.support.storage.segment_blocks import Memory, append, contents, delete
from tests.support.storage.segment_logs import BLOCK_BYTES, SEGMENT_BYTES, config_for

BLOCKS, DELETED = 10, 3
"""The first file holds seven blocks; the second one holds the others, and the deletes."""


def log_with_deletes(folder: Path) -> Path:
    """Write blocks and delete the first ones; the file that has the deletes and not the blocks."""
    log = SegmentLog.open(config_for(folder))
    memory = Memory(BLOCK_BYTES)
    places = [
        append(log, [memory.record(number, 1, BLOCK_BYTES)]).locations[0]
        for number in range(BLOCKS)
    ]
    delete(log, places[:DELETED])
    log.close()
    first, second = sorted(p for p in folder.glob("segment-*") if b"KVSB" in p.read_bytes())
    assert first.stat().st_size == second.stat().st_size == SEGMENT_BYTES
    return second


def cut_to(nbytes: int) -> Callable[[Path], None]:
    return partial(os.truncate, length=nbytes)


def lose_superblocks(path: Path) -> None:
    path.write_bytes(b"\xff" * FIRST_BATCH + path.read_bytes()[FIRST_BATCH:])


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (cut_to(SEGMENT_BYTES - PAGE_BYTES), "is shorter than it was made"),
        (lose_superblocks, "both its superblocks are damaged"),
    ],
)
def test_a_damaged_file_that_is_renamed_keeps_its_deletes(
    tmp_path: Path, damage: Callable[[Path], None], reason: str
) -> None:
    path = log_with_deletes(tmp_path)
    damage(path)
    aside = f"{path.name}.damaged"
    with pytest.raises(StorageFormatError, match=reason) as caught:
        SegmentLog.open(config_for(tmp_path))
    assert f"rename it to {aside}" in str(caught.value)
    assert f"{DELETED} blocks that were deleted or replaced come back" in str(caught.value)
    path.rename(path.with_name(aside))
    memory = Memory(BLOCK_BYTES)
    for version in (2, 3):
        log = SegmentLog.open(config_for(tmp_path))
        found = contents(log, BLOCK_BYTES)
        append(log, [memory.record(100 + version, 1, 100)])
        log.close()
        assert set(range(DELETED)).isdisjoint(found)
        assert set(range(DELETED, 7)) <= set(found)
    assert 102 in found, "what is written later is not ended by the old file"


def test_a_file_that_is_moved_away_takes_its_deletes_with_it(tmp_path: Path) -> None:
    """As the log says; this is the control of the test above."""
    log_with_deletes(tmp_path).rename(tmp_path / "elsewhere")
    log = SegmentLog.open(config_for(tmp_path))
    found = contents(log, BLOCK_BYTES)
    log.close()
    assert set(range(DELETED)) <= set(found)


def test_a_file_of_which_nothing_is_left_is_said_to_have_had_deletes(tmp_path: Path) -> None:
    cut_to(0)(log_with_deletes(tmp_path))
    with pytest.raises(StorageFormatError, match=r"too short.*cannot be read.*empty all"):
        SegmentLog.open(config_for(tmp_path))


def test_a_second_damaged_file_of_a_number_gets_another_name(tmp_path: Path) -> None:
    path = log_with_deletes(tmp_path)
    path.with_name(f"{path.name}.damaged").write_bytes(b"")
    cut_to(0)(path)
    with pytest.raises(StorageFormatError, match=rf"rename it to {path.name}\.damaged-2:"):
        SegmentLog.open(config_for(tmp_path))


def test_a_damaged_file_whose_records_are_all_gone_may_be_deleted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    path = log_with_deletes(tmp_path)
    path.rename(path.with_name(f"{path.name}.damaged"))
    for other in tmp_path.glob("segment-??????"):
        other.unlink()
    SegmentLog.open(config_for(tmp_path)).close()
    assert f"{path.name}.damaged: no longer needed; delete it" in caplog.text


def test_a_header_that_cannot_be_read_is_said_to_bring_deletes_back(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log_with_deletes(tmp_path)
    faults = Faults(bad_pages=frozenset([FIRST_BATCH]))
    SegmentLog.open(config_for(tmp_path), partial(FaultyVolume, faults=faults)).close()
    assert "blocks whose delete records lay there are back" in caplog.text
