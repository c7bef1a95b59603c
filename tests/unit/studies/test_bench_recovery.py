"""The bench of recovery: its log holds what it says, and its reads are those of recovery."""

from __future__ import annotations

from pathlib import Path

import pytest

from dpu_agent.segments.layout import FIRST_BATCH
from dpu_agent.segments.start.page_reader import PageReader
from kvlane.errors import KvlaneError
from tests.studies.storage import recovery
from tests.studies.storage.recovery import FilledLog

BLOCKS = 50


def test_all_blocks_are_found(tmp_path: Path) -> None:
    log = FilledLog(tmp_path / "log", BLOCKS)
    assert log.opened() == BLOCKS
    assert log.headers_read() == BLOCKS


def test_reads_are_those_that_opening_makes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = FilledLog(tmp_path / "log", BLOCKS)
    made: list[tuple[int, int]] = []
    read = PageReader.read

    def noted(pages: PageReader, offset: int, nbytes: int) -> bytes:
        made.append((offset, nbytes))
        return read(pages, offset, nbytes)

    monkeypatch.setattr(PageReader, "read", noted)
    log.opened()
    assert sorted(made) == sorted((ask.offset, ask.nbytes) for _, ask in log._asks)
    assert (0, FIRST_BATCH) in made


def test_a_log_that_lost_a_block_is_no_result(tmp_path: Path) -> None:
    log = FilledLog(tmp_path / "log", BLOCKS)
    log._blocks += 1
    with pytest.raises(KvlaneError, match="are found"):
        log.opened()


def test_both_comparisons_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "_SEGMENT_BYTES", 4 << 20)
    report = recovery.run(1, lambda _: None, blocks=32)
    assert [result.name for result in report.results] == ["recovery", "recovery-growth"]
    assert [result.target for result in report.results] == [None, 0.75]
