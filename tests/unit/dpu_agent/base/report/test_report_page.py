"""HTML reports are well-formed and self-contained, and escape all text."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from dpu_agent.base.report.line_chart import Chart, Line
from dpu_agent.base.report.over_time import TimeAxis, bytes_figure, hits_figure
from dpu_agent.base.report.page import (
    Section,
    Text,
    charts,
    check_can_write,
    facts,
    figure,
    note,
    page,
    paragraph,
    run_line,
    run_section,
    table,
    write_page,
)
from dpu_agent.base.report.run import Run
from kvlane.errors import ConfigError
from tests.support.html_page import PageReader

EVIL = '<script src="//evil/x.js">&"\''


def whole(text: str) -> str:
    chart = Chart(text, text, text, [Line(text, [(1, 1)])], x_labels={1: text})
    parts = [
        paragraph(text),
        note(text),
        facts([(text, text)]),
        table([text], [[text], [Text(text)]]),
    ]
    parts.append(charts([figure(chart, text, [text], [[text]] * 20)]))
    return page(text, [Section(text, parts)])


def test_a_page_is_well_formed_and_fetches_nothing() -> None:
    reader = PageReader(whole("plain"))
    assert reader.fetched == []
    assert reader.headings == ["plain", "plain", "plain"]
    assert {"svg", "table", "dl", "details"} <= set(reader.tags)


def test_text_from_outside_stays_text() -> None:
    page = whole(EVIL)
    reader = PageReader(page)
    assert "script" not in reader.tags
    assert "<script" not in page
    assert reader.headings == [EVIL] * 3
    assert sorted(set(reader.tags)) == sorted(set(PageReader(whole("plain")).tags))


def test_any_name_of_a_file_can_be_shown(tmp_path: Path) -> None:
    page = whole("\x00\x1b[31m \udcff \u202e 模型 Модель")
    assert {"\x00", "\x1b", "\udcff", "\u202e"}.isdisjoint(page)
    for shown in ("\\x00\\x1b[31m", "\\udcff", "模型 Модель"):
        assert shown in PageReader(page).text
    write_page(tmp_path / "report.html", page)


def test_two_runs_can_be_told_apart() -> None:
    first = Run(
        "t.jsonl", "emulated:", "dram lru", "0.1.0", "2026-12-24 22:00 UTC", "kvlane replay"
    )
    second = replace(first, policy="dram <mq>")
    pages = [page("", [Section("", run_line(run)), *run_section(run)]) for run in (first, second)]
    for run, text in zip((first, second), map(PageReader, pages), strict=True):
        assert all(value in text.text for _, value in run.rows())
        assert f"policy: {run.policy}; kvlane: 0.1.0; date: 2026-12-24" in text.text
    assert run_line(Run()) == run_section(Run()) == []


def test_a_page_fits_a_phone_and_the_dark() -> None:
    page = whole("plain")
    assert 'name="viewport"' in page
    assert "prefers-color-scheme: dark" in page


def test_a_page_is_written_whole_or_not_at_all(tmp_path: Path) -> None:
    path = tmp_path / "report.html"
    write_page(path, "first")
    write_page(path, "second")
    assert path.read_text() == "second"
    assert list(tmp_path.iterdir()) == [path]
    with pytest.raises(ConfigError, match="name a file in a folder"):
        write_page(tmp_path / "none" / "report.html", "x")


def test_whether_a_page_can_be_written_is_known_before_it_is_there(tmp_path: Path) -> None:
    check_can_write(tmp_path / "report.html")
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(ConfigError, match="name a file in a folder"):
        check_can_write(tmp_path / "none" / "report.html")


def test_where_nothing_was_asked_for_no_hit_rate_is_drawn() -> None:
    drawn = hits_figure(TimeAxis("seconds", [1, 2, 3]), [4, 0, 2], {"dram": [1, 0, 2]})
    assert [told in drawn for told in (" 25 at 1", "at 2", "100 at 3")] == [True, False, True]
    assert drawn.count("<polyline") == 2, "the line breaks at the gap"
    assert "<td>2</td><td>-</td>" in drawn
    assert "<svg" in hits_figure(TimeAxis("seconds", [1]), [0], {"dram": [0]})


@pytest.mark.parametrize(
    ("most", "unit", "drawn"), [(0, "KiB", "0"), (5 << 19, "MiB", "2.5"), (4000 << 40, "TiB", "4k")]
)
def test_bytes_are_drawn_in_a_unit_that_suits_them(most: float, unit: str, drawn: str) -> None:
    chart = bytes_figure(TimeAxis("seconds", [1, 2]), {"promoted": [0, most]})
    assert f"{unit} in each window" in chart
    assert f"promoted: {drawn} at 2" in chart
