"""Renders tables for standard output. Lines wrap on a terminal, and stay whole in a pipe."""

from __future__ import annotations

import sys
from typing import Any

from rich.console import Console, RenderableType
from rich.measure import Measurement
from rich.table import Column, Table
from rich.text import Text

from kvlane.base.text.plain_text import plain_text

_WHOLE_LINES = 1_000_000
"""The width assumed for a pipe, which no line reaches."""
_WHOLE_PAGE = 1_000_000
_BARS = str.maketrans({"█": "#"})


def cell(text: str) -> Text:
    """Return a table cell that shows ``text`` literally, without rich's markup."""
    return Text(plain_text(text, getattr(sys.stdout, "encoding", None) or "utf-8"), overflow="fold")


def figures_table(title: str, labels: list[str], figures: list[str], **style: Any) -> Table:
    """Return an empty table with columns for labels, then right-aligned columns for figures."""
    return Table(*labels, *(Column(n, justify="right") for n in figures), title=title, **style)


def pairs_table(title: str, rows: list[tuple[str, str]], **style: Any) -> Table:
    """Return a table of names and values, without headings."""
    table = figures_table(title, ["name"], ["value"], show_header=False, **style)
    for row in rows:
        table.add_row(*map(cell, row))
    return table


def terminal_columns() -> int:
    """Return the terminal's width, or a huge number if standard output is not a terminal."""
    return Console().width if sys.stdout.isatty() else _WHOLE_LINES


def terminal_lines() -> int:
    """Return the terminal's height, or a huge number if standard output is not a terminal."""
    return Console().height if sys.stdout.isatty() else _WHOLE_PAGE


def fits(part: RenderableType, columns: int) -> bool:
    """Whether a table needs no more columns than there are."""
    console = Console(width=_WHOLE_LINES)
    return Measurement.get(console, console.options, part).maximum <= columns


def terminal_text(*parts: RenderableType, width: int | None = None) -> str:
    """Render tables and texts to a string, by default at the width of standard output."""
    console = Console(width=width or terminal_columns())
    with console.capture() as captured:
        for part in parts:
            console.print(part, highlight=False)
    lines = (line.rstrip() for line in captured.get().split("\n"))
    text = "\n".join(lines)
    return text.translate(_BARS) if console.options.ascii_only else text
