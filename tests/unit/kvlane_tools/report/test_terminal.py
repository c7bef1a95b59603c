"""Tables on standard output: lines of the terminal's width, whole lines in a pipe."""

from __future__ import annotations

import io
import sys

import pytest
from rich.table import Table

from kvlane_tools.report.terminal import cell, fits, terminal_text

LONG = "word " * 60 + "x" * 100


def table(text: str) -> Table:
    made = Table("name", "value")
    made.add_row(cell(text), "1")
    return made


def test_a_pipe_gets_whole_lines() -> None:
    (line,) = [line for line in terminal_text(table(LONG)).splitlines() if "word" in line]
    assert LONG in line


def test_a_terminal_gets_every_letter_in_its_width() -> None:
    text = terminal_text(table(LONG), width=40)
    assert max(map(len, text.splitlines())) <= 40
    assert text.count("word") == 60
    assert text.count("x") == 100


def test_a_table_fits_where_no_line_has_to_be_cut() -> None:
    widest = max(map(len, terminal_text(table("some words")).splitlines()))
    assert fits(table("some words"), widest)
    assert not fits(table("some words"), widest - 1)


def test_an_old_terminal_gets_letters_and_lines_that_it_has(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old = io.TextIOWrapper(io.BytesIO(), encoding="latin-1")
    monkeypatch.setattr(sys, "stdout", old)
    text = terminal_text(table("é 模 █"))
    assert "é \\u6a21 \\u2588" in text
    text.encode("latin-1")
