"""Line charts as SVG, with a y axis from 0."""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape as escape_markup
from itertools import groupby

from kvlane.base.text.plain_text import plain_text

_STEPS = (1.0, 2.0, 2.5, 5.0, 10.0)
_MOST_TICKS = 7
_SUFFIXES = ((1e15, "P"), (1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k"))
WIDTH, HEIGHT = 520, 320
_LEFT, _TOP, _BOTTOM = 52, 44, 50
_RIGHT, _RIGHT_WITH_LABELS = 16, 96
_LEGEND_ROW = 20
_FONT, _TITLE_FONT = 12, 15
_LETTER_WIDTH = 6.6
_LABEL_HEIGHT = 13
_MOST_MARKS = 24

COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#b8860b", "#56b4e9", "#7f5fd0", "#8c564b")
"""Line colours after Okabe and Ito's colour-blind palette, the fifth darkened to show on white. A
page may override them with the CSS variables ``--line-0`` and so on."""
_DASHES = ("", "7 3", "2 3")
_INK, _GRID, _GROUND = "var(--ink,#222)", "var(--grid,#ddd)", "#fff"
_GREY = "var(--grey,#b8b8b8)"
_BOUND_DASHES = ("9 4", "2 3")

Points = Sequence[tuple[float, float]]


@dataclass(frozen=True, slots=True)
class Axis:
    """A linear or logarithmic range of values."""

    low: float
    high: float
    is_log: bool = False

    def share(self, value: float) -> float:
        """Return a value's position, from 0 at the low end to 1 at the high end."""
        low, high, at = (math.log(x) if self.is_log else x for x in (self.low, self.high, value))
        return (at - low) / (high - low) if high > low else 0.5

    def ticks(self) -> list[float]:
        """Return a few round values within the range."""
        if self.is_log:
            return self._log_ticks()
        step = round_step((self.high - self.low) / (_MOST_TICKS - 1))
        first, last = math.ceil(self.low / step - 1e-9), math.floor(self.high / step + 1e-9)
        return [count * step for count in range(first, last + 1)]

    def _log_ticks(self) -> list[float]:
        """Return the densest ticks that fit, from three per decade to one in three decades."""
        first, last = math.floor(math.log10(self.low)), math.ceil(math.log10(self.high))
        for parts, stride in (((1, 2, 5), 1), ((1, 3), 1), ((1,), 1), ((1,), 2), ((1,), 3)):
            ticks = [
                part * 10.0**decade
                for decade in range(first, last + 1)
                if decade % stride == 0
                for part in parts
            ]
            ticks = [tick for tick in ticks if self.low * 0.999 <= tick <= self.high * 1.001]
            if len(ticks) <= _MOST_TICKS:
                break
        return ticks if len(ticks) > 1 else [self.low, self.high]


def round_step(least: float) -> float:
    """Round up to 1, 2, 2.5 or 5 times a power of ten; return 1 if ``least`` is not positive."""
    if least <= 0:
        return 1.0
    unit = 10.0 ** math.floor(math.log10(least))
    return next(step * unit for step in _STEPS if step * unit >= least * (1 - 1e-9))


def axis_from_zero(values: Iterable[float]) -> Axis:
    """Return an axis from 0 to a round value that covers all values."""
    most = max(values, default=0.0)
    if most <= 0:
        return Axis(0.0, 1.0)
    step = round_step(most / (_MOST_TICKS - 1))
    return Axis(0.0, step * math.ceil(most / step - 1e-9))


def axis_around(values: Iterable[float], *, is_log: bool) -> Axis:
    """Return an axis from the smallest to the largest value."""
    every = list(values) or [1.0]
    return Axis(min(every), max(every), is_log)


def tick_text(value: float) -> str:
    """Format a value briefly: 2.5k, 10M, 0.05."""
    for unit, suffix in _SUFFIXES:
        if abs(value) >= unit:
            return f"{value / unit:.4g}{suffix}"
    return f"{value:.4g}"


def escape(text: str) -> str:
    """Escape markup and control characters for HTML or SVG."""
    return escape_markup(plain_text(text))


@dataclass(frozen=True, slots=True)
class Line:
    """Points in the order of x."""

    name: str
    points: Points
    is_bound: bool = False
    """Whether the line is a limit for the others; it is dashed."""
    is_chosen: bool = False
    """Whether the line is the chart's subject; it is bold."""
    is_faint: bool = False
    """Whether the line is only for comparison; it is grey and has no label."""
    gaps: Sequence[float] = ()
    """Rising values of x without a y. The line breaks there, and the axis covers them."""


@dataclass(frozen=True, slots=True)
class Chart:
    """A chart's title, axes and lines."""

    title: str
    x_name: str
    y_name: str
    lines: Sequence[Line]
    x_labels: Mapping[float, str] = field(default_factory=dict)
    """Ticks of the x axis; if empty, round values are chosen."""
    x_is_log: bool = False
    """Whether the x axis is logarithmic, which needs every x to be positive."""
    label_ends: bool = False
    """Whether each line has its name at its end."""


@dataclass(frozen=True, slots=True)
class Style:
    """How a line is drawn."""

    colour: str
    dash: str
    width: float


def styles(lines: Sequence[Line]) -> list[Style]:
    """Return each line's style. Ordinary lines become dashed once the colours run out."""
    found: list[Style] = []
    bounds = others = 0
    for line in lines:
        width = 3.2 if line.is_chosen else 1.8
        if line.is_bound:
            found.append(Style(_INK, _BOUND_DASHES[bounds % len(_BOUND_DASHES)], width))
            bounds += 1
        elif line.is_faint:
            found.append(Style(_GREY, "", 1.2))
        else:
            number = others % len(COLOURS)
            colour = f"var(--line-{number},{COLOURS[number]})"
            found.append(Style(colour, _DASHES[others // len(COLOURS) % len(_DASHES)], width))
            others += 1
    return found


def as_svg(chart: Chart) -> str:
    """Render a standalone SVG document with title, legend and white background."""
    rows = list(_legend_rows(chart))
    height = HEIGHT + _LEGEND_ROW * len(rows)
    parts = [
        _open_tag(chart, height, 'xmlns="http://www.w3.org/2000/svg" '),
        f'<rect width="{WIDTH}" height="{height}" fill="{_GROUND}"/>',
        _text(WIDTH / 2, 20, chart.title, size=_TITLE_FONT),
        *_plot(chart),
    ]
    for number, row in enumerate(rows):
        y = HEIGHT + _LEGEND_ROW * number + 6
        for x, name, style in row:
            parts += [swatch_line(x, y, style), _text(x + 26, y + 4, name, anchor="start")]
    return "\n".join([*parts, "</svg>", ""])


def as_figure(chart: Chart) -> str:
    """Render only the plot, for a page that adds title and legend."""
    return "\n".join([_open_tag(chart, HEIGHT, ""), *_plot(chart), "</svg>"])


def swatch_line(x: float, y: float, style: Style) -> str:
    """Render a short sample of a line for a legend."""
    return f'<path d="M{x:.1f},{y:.1f}h20" {_stroke(style)}/>'


def _open_tag(chart: Chart, height: int, namespace: str) -> str:
    return (
        f'<svg {namespace}viewBox="0 0 {WIDTH} {height}" role="img" '
        f'aria-label="{escape(chart.title)}" font-family="sans-serif" font-size="{_FONT}">'
    )


def _legend_rows(chart: Chart) -> Iterator[list[tuple[float, str, Style]]]:
    """Lay out the legend as rows of (x, name, style)."""
    row: list[tuple[float, str, Style]] = []
    x = float(_LEFT)
    for line, style in zip(chart.lines, styles(chart.lines), strict=True):
        width = 42 + _LETTER_WIDTH * len(line.name)
        if row and x + width > WIDTH:
            yield row
            row, x = [], float(_LEFT)
        row.append((x, line.name, style))
        x += width
    if row:
        yield row


@dataclass(frozen=True, slots=True)
class _Frame:
    """Maps values to coordinates in the drawing."""

    x_axis: Axis
    y_axis: Axis
    right: float

    def x(self, value: float) -> float:
        return _LEFT + self.x_axis.share(value) * (self.right - _LEFT)

    def y(self, value: float) -> float:
        return HEIGHT - _BOTTOM - self.y_axis.share(value) * (HEIGHT - _TOP - _BOTTOM)


def _plot(chart: Chart) -> list[str]:
    points = [point for line in chart.lines for point in line.points]
    gaps = [x for line in chart.lines for x in line.gaps]
    x_axis = axis_around([x for x, _ in points] + [*gaps, *chart.x_labels], is_log=chart.x_is_log)
    margin = _RIGHT_WITH_LABELS if chart.label_ends else _RIGHT
    heights = [y for _, y in points if y] or [100.0] * chart.y_name.startswith("%")
    frame = _Frame(x_axis, axis_from_zero(heights), WIDTH - margin)
    parts = [*_y_axis(chart, frame), *_x_axis(chart, frame)]
    drawn = list(zip(chart.lines, styles(chart.lines), strict=True))
    # Draw the chosen line last, so that it lies on top.
    for line, style in sorted(drawn, key=lambda each: each[0].is_chosen - each[0].is_faint):
        parts += _line(line, style, frame)
    if chart.label_ends:
        parts += _end_labels(drawn, frame)
    return parts


def _stroke(style: Style) -> str:
    dash = f"stroke-dasharray:{style.dash};" if style.dash else ""
    return f'fill="none" style="stroke:{style.colour};stroke-width:{style.width};{dash}"'


def _text(
    x: float, y: float, text: str, *, anchor: str = "middle", size: int = _FONT, ink: str = _INK
) -> str:
    place = f'x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" font-size="{size}"'
    return f'<text {place} style="fill:{ink}">{escape(text)}</text>'


def _rule(x1: float, y1: float, x2: float, y2: float, colour: str = _GRID) -> str:
    return f'<path d="M{x1:.1f},{y1:.1f}L{x2:.1f},{y2:.1f}" style="stroke:{colour}"/>'


def _y_axis(chart: Chart, frame: _Frame) -> list[str]:
    parts = [_text(6, _TOP - 12, chart.y_name, anchor="start")]
    for value in frame.y_axis.ticks():
        y = frame.y(value)
        parts.append(_rule(_LEFT, y, frame.right, y))
        parts.append(_text(_LEFT - 6, y + 4, tick_text(value), anchor="end"))
    return parts


def _x_axis(chart: Chart, frame: _Frame) -> list[str]:
    base = HEIGHT - _BOTTOM
    labels = chart.x_labels or {value: tick_text(value) for value in frame.x_axis.ticks()}
    parts = [_text((_LEFT + frame.right) / 2, base + 38, chart.x_name)]
    for value, label in labels.items():
        x = frame.x(value)
        middle = min(x, WIDTH - _FONT / 3 * len(label))  # the last label stays in the picture
        parts += [_rule(x, base, x, base + 4), _text(middle, base + 18, label)]
    return parts


def _line(line: Line, style: Style, frame: _Frame) -> list[str]:
    parts = []
    for _, group in groupby(line.points, lambda point: bisect(line.gaps, point[0])):
        piece = list(group)
        path = " ".join(f"{frame.x(x):.1f},{frame.y(y):.1f}" for x, y in piece)
        parts.append(f'<polyline points="{path}" {_stroke(style)}/>')
        if len(piece) == 1 or len(line.points) <= _MOST_MARKS:
            parts += [_mark(line.name, point, style, frame) for point in piece]
    return parts


def _mark(name: str, point: tuple[float, float], style: Style, frame: _Frame) -> str:
    x, y = point
    told = escape(f"{name}: {tick_text(y)} at {tick_text(x)}")
    return (
        f'<circle cx="{frame.x(x):.1f}" cy="{frame.y(y):.1f}" r="{1 + style.width:.1f}" '
        f'style="fill:{style.colour}"><title>{told}</title></circle>'
    )


def _end_labels(drawn: Sequence[tuple[Line, Style]], frame: _Frame) -> list[str]:
    """Render names at the ends of the lines, moved apart so that they do not overlap."""
    ends = [
        (frame.y(line.points[-1][1]), frame.x(line.points[-1][0]), line.name, style)
        for line, style in drawn
        if line.points and not line.is_faint
    ]
    ends.sort(key=lambda end: end[:3])
    parts: list[str] = []
    lowest = HEIGHT - _BOTTOM + 8.0
    places = [end[0] for end in ends]
    for at in range(len(places)):
        places[at] = max(places[at], (places[at - 1] + _LABEL_HEIGHT) if at else _TOP)
    for at in range(len(places) - 1, -1, -1):
        places[at] = min(places[at], lowest - _LABEL_HEIGHT * (len(places) - 1 - at))
    for (y, x, name, style), place in zip(ends, places, strict=True):
        parts.append(_rule(x + 4, y, frame.right + 12, place, style.colour))
        parts.append(_text(frame.right + 15, place + 4, name, anchor="start", ink=style.colour))
    return parts
