"""``charts``: Retrieve and Store against block size and against queue depth, over each link.

Each point has its own agent, buffers and limit, cycles through the same number of bytes at every
block size, and is the median of its rounds.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path

from rich.table import Table

from dpu_agent.base.report.line_chart import Chart, Line, as_svg
from kvlane_tools.bench.report import Report, markdown_table
from kvlane_tools.bench.rounds import Progress, alternate
from kvlane_tools.bench.workload import LINKS, MIB
from kvlane_tools.report.terminal import terminal_text
from tests.studies.data_path.transfer import (
    GBPS,
    LIMIT_NAMES,
    Size,
    limit_of,
    open_host,
    our_retrieve,
    our_store,
)

NAME = "charts"
RETRIEVE, STORE, LIMIT = "Retrieve", "Store", "limit"
_KIB = 1024
_BAR_CELLS = 12


@dataclass(frozen=True, slots=True)
class Sweep:
    """The series of workloads along one chart's x axis."""

    name: str
    """Prefix of the chart's file names."""
    x_name: str
    sizes: tuple[Size, ...]
    x: Callable[[Size], int]
    label: Callable[[Size], str]


def _size(block_bytes: int, depth: int) -> Size:
    """Cycle through 64 MiB, more than a core's caches hold, four times per turn."""
    return Size(block_bytes, depth, stored=max(depth, 64 * MIB // block_bytes), repeat=4)


def _bytes_label(size: Size) -> str:
    kib = size.block_bytes // _KIB
    return f"{kib} KiB" if kib < _KIB else f"{kib // _KIB} MiB"


SWEEPS = (
    Sweep(
        name="block-size",
        x_name="bytes of a block, 16 blocks in flight",
        sizes=tuple(_size(4 * _KIB << shift, 16) for shift in range(0, 12, 2)),
        x=lambda size: size.block_bytes,
        label=_bytes_label,
    ),
    Sweep(
        name="queue-depth",
        x_name="blocks in flight, of 1 MiB each",
        sizes=tuple(_size(MIB, 1 << shift) for shift in range(7)),
        x=lambda size: size.depth,
        label=lambda size: str(size.depth),
    ),
)


@dataclass(frozen=True, slots=True)
class Point:
    """The median rates at one x value, in GB/s."""

    sweep: str
    link: str
    block_bytes: int
    depth: int
    label: str
    retrieve: float
    store: float
    limit: float
    limit_name: str


@dataclass(slots=True)
class Curves:
    """All points, in the order in which they were measured."""

    points: list[Point] = field(default_factory=list)

    def as_json(self) -> str:
        """Format as one JSON object."""
        return json.dumps({"points": [asdict(point) for point in self.points]})

    def as_markdown(self) -> str:
        """Format as a Markdown table."""
        heads = ("sweep", "link", "at", "Retrieve, GB/s", "Store, GB/s", "limit, GB/s", "limit is")
        return markdown_table(heads, [_cells(point) for point in self.points])

    def as_text(self) -> str:
        """Format as bar charts for a terminal."""
        return terminal_text(
            *(
                _bars(f"{link}: {GBPS} by {sweep.x_name}", points)
                for sweep, link, points in self._charts()
            )
        )

    def write_svg(self, folder: Path) -> list[Path]:
        """Write a chart for every sweep and link; return the paths."""
        folder.mkdir(parents=True, exist_ok=True)
        written = []
        for sweep, link, points in self._charts():
            path = folder / f"{sweep.name}-{link}.svg"
            path.write_text(as_svg(_chart(sweep, link, points)))
            written.append(path)
        return written

    def _charts(self) -> Iterator[tuple[Sweep, str, list[Point]]]:
        for sweep in SWEEPS:
            for link in LINKS:
                points = [p for p in self.points if (p.sweep, p.link) == (sweep.name, link)]
                if points:
                    yield sweep, link, points


def _cells(point: Point) -> tuple[str, ...]:
    rates = (f"{rate:.3g}" for rate in (point.retrieve, point.store, point.limit))
    return (point.sweep, point.link, point.label, *rates, point.limit_name)


def _chart(sweep: Sweep, link: str, points: Sequence[Point]) -> Chart:
    xs = [float(sweep.x(Size(point.block_bytes, point.depth))) for point in points]
    return Chart(
        title=f"Retrieve and Store over {link}",
        x_name=sweep.x_name,
        y_name=GBPS,
        lines=(
            Line(RETRIEVE, [(x, point.retrieve) for x, point in zip(xs, points, strict=True)]),
            Line(STORE, [(x, point.store) for x, point in zip(xs, points, strict=True)]),
            Line(
                points[0].limit_name,
                [(x, point.limit) for x, point in zip(xs, points, strict=True)],
                is_bound=True,
            ),
        ),
        x_labels={x: point.label for x, point in zip(xs, points, strict=True)},
        x_is_log=True,
    )


def _bars(title: str, points: Sequence[Point]) -> Table:
    table = Table(title=title, title_justify="left")
    for heading in ("at", RETRIEVE, STORE, f"{LIMIT}: {points[0].limit_name}"):
        table.add_column(heading, min_width=7)
    most = max(max(point.retrieve, point.store, point.limit) for point in points)
    for point in points:
        rates = (point.retrieve, point.store, point.limit)
        table.add_row(point.label, *(_bar(rate, most) for rate in rates))
    return table


def _bar(rate: float, most: float) -> str:
    return f"{'█' * max(1, round(_BAR_CELLS * rate / most))} {rate:.3g}"


def run(rounds: int, progress: Progress, sweeps: Sequence[Sweep] = SWEEPS) -> Curves:
    """Run the benchmark."""
    curves = Curves()
    for sweep in sweeps:
        for link in LINKS:
            for size in sweep.sizes:
                progress(f"{sweep.name} over {link}: {sweep.label(size)}")
                curves.points.append(_point(sweep, link, size, rounds))
    return curves


def _point(sweep: Sweep, link: str, size: Size, rounds: int) -> Point:
    with ExitStack() as undo:
        host = open_host(link, size, undo)
        sides = {
            # Rebuilt for every turn, to retrieve the most recently stored blocks.
            RETRIEVE: lambda: our_retrieve(host, size)(),
            STORE: our_store(host, size),
            LIMIT: limit_of(link, size, undo),
        }
        values = alternate(rounds, sides, lambda _: None, Report())
    retrieve, store, limit = (statistics.median(values[name]) for name in sides)
    place = (sweep.name, link, size.block_bytes, size.depth, sweep.label(size))
    return Point(*place, retrieve, store, limit, LIMIT_NAMES[link])
