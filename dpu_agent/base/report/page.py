"""Builds a report as one HTML file without scripts or external resources. All text is escaped."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from dpu_agent.base.report.line_chart import COLOURS, Chart, as_figure, escape, styles, swatch_line
from dpu_agent.base.report.run import Run
from kvlane.errors import ConfigError

_DARK_COLOURS = (
    "#4aa8e0",
    "#ff8a4c",
    "#3ccfa0",
    "#e9a6cb",
    "#e2b84a",
    "#9ad6ff",
    "#b7a3ff",
    "#cf9a8c",
)
_TEXT_CLASS = ' class="text"'
_TELLING = ("policy", "target", "kvlane", "date")
_MOST_NARROW_COLUMNS = 3
"""On a phone, each row of a wider table becomes a block of labelled values."""
_MOST_OPEN_ROWS = 8
"""A longer table below a chart is folded up."""


def _variables(colours: Sequence[str], **others: str) -> str:
    named = {f"line-{number}": colour for number, colour in enumerate(colours)} | others
    return ";".join(f"--{name}:{colour}" for name, colour in named.items())


_LIGHT = _variables(
    COLOURS,
    ink="#1c1c1c",
    faint="#5a5a5a",
    grey="#b8b8b8",
    grid="#ddd",
    ground="#fff",
    warning="#e08a00",
    fault="#c4161c",
)
_DARK = _variables(
    _DARK_COLOURS,
    ink="#e8e8e8",
    faint="#a8a8a8",
    grey="#666",
    grid="#3a3a3a",
    ground="#161616",
    warning="#ffb340",
    fault="#ff5c5c",
)


_CSS = f"""
:root {{
  color-scheme: light dark;
  {_LIGHT}
}}
@media (prefers-color-scheme: dark) {{
  :root {{ {_DARK} }}
}}
body {{
  margin: 0 auto; padding: 1rem; max-width: 72rem;
  background: var(--ground); color: var(--ink); font: 1rem/1.5 system-ui, sans-serif;
}}
h1 {{ font-size: 1.5rem; margin: .5rem 0; overflow-wrap: anywhere; }}
h2 {{
  font-size: 1.2rem; margin: 2rem 0 .5rem; padding-top: 1rem; border-top: 1px solid var(--grid);
}}
h3 {{ font-size: 1rem; margin: 0 0 .25rem; }}
p {{ max-width: 46rem; margin: .5rem 0; overflow-wrap: anywhere; }}
.note, figcaption, summary {{ color: var(--faint); font-size: .9rem; }}
.charts {{
  display: grid; gap: 1.5rem; margin: 1rem 0;
  grid-template-columns: repeat(auto-fill, minmax(min(100%, 30rem), 1fr));
}}
figure {{ margin: 0; min-width: 0; max-width: 36rem; }}
figure.wide {{ max-width: none; }}
.fault {{ border: solid var(--fault); border-width: 1px 1px 1px .5rem; padding: .5rem .75rem; }}
.fault strong {{ display: block; color: var(--fault); }}
.fault strong::first-letter {{ text-transform: uppercase; }}
svg {{ display: block; width: 100%; height: auto; }}
.legend {{
  display: flex; flex-wrap: wrap; gap: .1rem 1rem;
  list-style: none; margin: .25rem 0; padding: 0; font-size: .85rem;
}}
.legend svg {{ display: inline-block; width: 22px; height: 10px; margin-right: .35rem; }}
.scroll {{ overflow-x: auto; }}
table {{
  border-collapse: collapse; margin: .5rem 0;
  font-size: .9rem; font-variant-numeric: tabular-nums;
}}
th, td {{
  padding: .2rem .7rem; border-bottom: 1px solid var(--grid);
  text-align: right;
}}
td {{ white-space: nowrap; }}
th {{ font-weight: 600; vertical-align: bottom; }}
th:first-child, td:first-child {{ text-align: left; padding-left: 0; }}
th.text, td.text {{ text-align: left; }}
td:first-child, td.text {{ white-space: normal; }}
td.text {{ overflow-wrap: anywhere; min-width: 7rem; }}
@media (max-width: 44rem) {{
  th, td {{ padding: .2rem .4rem; white-space: normal; }}
  .stacked, .stacked tbody, .stacked td {{ display: block; }}
  .stacked thead {{ display: none; }}
  .stacked tr {{
    display: grid; gap: .2rem .6rem; grid-template-columns: repeat(auto-fill, minmax(6rem, 1fr));
    padding: .5rem 0; border-bottom: 1px solid var(--grid);
  }}
  .stacked td {{ padding: 0; border: 0; text-align: left; overflow-wrap: anywhere; }}
  .stacked td:first-child, .stacked td.text {{ grid-column: 1 / -1; }}
  .stacked td:first-child {{ font-weight: 600; }}
  .stacked td::before {{
    content: attr(data-label); display: block;
    color: var(--faint); font-size: .8rem; font-weight: 400;
  }}
}}
.facts {{
  display: grid; gap: .75rem; margin: 1rem 0;
  grid-template-columns: repeat(auto-fill, minmax(min(10.5rem, 45%), 1fr));
}}
.facts div {{ border: 1px solid var(--grid); border-radius: .4rem; padding: .5rem .75rem; }}
.facts dt {{ font-size: .85rem; color: var(--faint); }}
.facts dd {{ margin: 0; font-size: 1.3rem; font-weight: 600; overflow-wrap: anywhere; }}
"""


@dataclass(frozen=True, slots=True)
class Text:
    """A table cell with prose, which is left-aligned and may wrap."""

    text: str


Cell = str | Text


@dataclass(frozen=True, slots=True)
class Section:
    """A heading and the HTML fragments below it."""

    title: str
    parts: Sequence[str]


def paragraph(text: str) -> str:
    """Render a paragraph."""
    return f"<p>{escape(text)}</p>"


def note(text: str) -> str:
    """Render a paragraph in small, faint type."""
    return f'<p class="note">{escape(text)}</p>'


def fault(name: str, text: str) -> str:
    """Render a fault, so that it stands out. Text between backticks becomes code."""
    marked = re.sub("`([^`]+)`", r"<code>\1</code>", escape(text))
    return f'<p class="fault" role="alert"><strong>{escape(name)}</strong>{marked}</p>'


def facts(pairs: Sequence[tuple[str, str]]) -> str:
    """Render headline figures as tiles, from (name, value) pairs."""
    cells = (f"<div><dt>{escape(name)}</dt><dd>{escape(value)}</dd></div>" for name, value in pairs)
    return f'<dl class="facts">{"".join(cells)}</dl>'


def table(headings: Sequence[str], rows: Sequence[Sequence[Cell]]) -> str:
    """Render a table that shows all its columns on a phone too."""
    texts = [isinstance(cell, Text) for cell in rows[0]] if rows else [False] * len(headings)
    head = "".join(
        f'<th scope="col"{_TEXT_CLASS if is_text else ""}>{escape(heading)}</th>'
        for heading, is_text in zip(headings, texts, strict=True)
    )
    is_wide = len(headings) > _MOST_NARROW_COLUMNS
    labels = [f' data-label="{escape(heading)}"' * is_wide for heading in headings]
    body = "".join(f"<tr>{''.join(map(_cell, row, labels))}</tr>" for row in rows)
    kind = ' class="stacked"' * is_wide
    return (
        f'<div class="scroll"><table{kind}><thead><tr>{head}</tr></thead>'
        f"<tbody>{body}</tbody></table></div>"
    )


def _cell(cell: Cell, label: str) -> str:
    if isinstance(cell, Text):
        return f"<td{_TEXT_CLASS}{label}>{escape(cell.text)}</td>"
    return f"<td{label}>{escape(cell)}</td>"


def figure(
    chart: Chart,
    caption: str,
    headings: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    folds: bool = False,
) -> str:
    """Render a chart with its legend, caption and table of numbers. ``folds`` folds up a short
    table too."""
    numbers = table(headings, rows)
    if folds or len(rows) > _MOST_OPEN_ROWS:
        numbers = folded("The numbers", numbers)
    return (
        f"<figure><h3>{escape(chart.title)}</h3>{as_figure(chart)}{_legend(chart)}"
        f"<figcaption>{escape(caption)}</figcaption>{numbers}</figure>"
    )


def folded(summary: str, part: str) -> str:
    """Wrap HTML in a collapsed element that opens on a click."""
    return f"<details><summary>{escape(summary)}</summary>{part}</details>"


def _legend(chart: Chart) -> str:
    items = (
        f'<li><svg viewBox="0 0 22 10" aria-hidden="true">{swatch_line(1, 5, style)}</svg>'
        f"{escape(line.name)}</li>"
        for line, style in zip(chart.lines, styles(chart.lines), strict=True)
        if not line.is_faint
    )
    return f'<ul class="legend">{"".join(items)}</ul>'


def run_line(run: Run) -> list[str]:
    """A line with policy, target, version and date, as far as they are known."""
    known = [f"{name}: {value}" for name, value in run.rows() if name in _TELLING]
    return [note("; ".join(known))] if known else []


def run_section(run: Run) -> list[Section]:
    """Return a section with the details needed to repeat the run, if any are known."""
    rows: list[list[Cell]] = [[name, Text(value)] for name, value in run.rows()]
    return [Section("This run", [table(["what", "value"], rows)])] if rows else []


def charts(figures: Sequence[str]) -> str:
    """Lay out figures side by side, as far as they fit."""
    return f'<div class="charts">{"".join(figures)}</div>'


def page(title: str, sections: Sequence[Section], *, head: str = "", lead: str = "") -> str:
    """Render the whole document. The HTML of ``head`` ends its head, and that of ``lead`` follows
    its title."""
    body = "".join(
        f"<section><h2>{escape(section.title)}</h2>{''.join(section.parts)}</section>"
        for section in sections
    )
    return (
        '<!DOCTYPE html>\n<html lang="en"><head><meta charset="utf-8"/>'
        '<meta name="viewport" content="width=device-width, initial-scale=1"/>'
        f"<title>{escape(title)}</title><style>{_CSS}</style>{head}</head>"
        f"<body><h1>{escape(title)}</h1>{lead}{body}</body></html>\n"
    )


def check_can_write(path: Path, *others: Path | None) -> None:
    """Raise ``ConfigError`` if ``write_page`` would fail, or replace one of the command's other
    files. Call this before a long run."""
    if os.path.realpath(path) in map(os.path.realpath, filter(None, others)):
        raise ConfigError(f"{path}: this command uses the file already; name another")
    with _written_beside(path, ""):
        pass


def write_page(path: Path, text: str) -> None:
    """Write the file atomically, or raise ``ConfigError``."""
    with _written_beside(path, text) as beside:
        beside.replace(path)


@contextlib.contextmanager
def _written_beside(path: Path, text: str) -> Iterator[Path]:
    """Write a temporary file beside ``path``, and delete it at exit unless it was moved."""
    beside = path.with_name(f".{path.name}.{os.getpid()}.new")
    try:
        beside.write_text(text, encoding="utf-8")
        yield beside
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be written ({error.strerror}); name a file in a folder that this "
            f"user may write to"
        ) from error
    finally:
        with contextlib.suppress(OSError):
            beside.unlink()
