"""Charts of tier activity over time, for real and virtual replays."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from dpu_agent.base.report.line_chart import Chart, Line
from dpu_agent.base.report.page import figure
from dpu_agent.base.report.units import bytes_text, share_text

Series = Mapping[str, Sequence[float]]
"""One value per window, for each named line."""
SparseSeries = Mapping[str, Sequence[float | None]]
"""A ``Series`` in which some windows have no value."""
_UNITS = (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10))
_TIMES = (("hours", 3600), ("minutes", 60), ("seconds", 1), ("milliseconds", 1e-3))


@dataclass(frozen=True, slots=True)
class TimeAxis:
    """The label of a time axis, with its unit, and the end time of each window."""

    name: str
    ends: Sequence[float]

    @classmethod
    def over(cls, subject: str, ends_s: Sequence[float]) -> TimeAxis:
        """Return the axis of a trace or a replay, in the unit that suits its length."""
        last_s = max(ends_s, default=0)
        unit, unit_s = next((each for each in _TIMES if last_s >= 2 * each[1]), _TIMES[-1])
        return cls(f"{unit} of the {subject}", [end_s / unit_s for end_s in ends_s])


def hits_figure(time: TimeAxis, asked: Sequence[int], hits: Mapping[str, Sequence[int]]) -> str:
    """Chart each tier's hit rate over time."""
    counts = dict(hits)
    if len(hits) > 1:
        counts["all tiers"] = [sum(each) for each in zip(*hits.values(), strict=True)]
    rates = {
        name: [rate and 100 * rate for rate in hit_rates(each, asked)]
        for name, each in counts.items()
    }
    return time_figure(
        "Hits per tier over time",
        "% of the blocks asked for",
        time,
        rates,
        "In each window: blocks of unbroken prefixes that were found in a tier.",
        lambda value: share_text(value / 100),
        bounds=("all tiers",),
    )


def hit_rates(hits: Sequence[int], asked: Sequence[int]) -> list[float | None]:
    """Return each window's hit rate, or None for a window without lookups."""
    return [hit / whole if whole else None for hit, whole in zip(hits, asked, strict=True)]


def unit_of_bytes(series: Series) -> tuple[str, int]:
    """Return the name and size of the binary unit that suits the largest value."""
    most = max((value for values in series.values() for value in values), default=0)
    return next((each for each in _UNITS if most >= each[1]), _UNITS[-1])


def bytes_figure(time: TimeAxis, moved: Series) -> str:
    """Chart the bytes moved in each direction over time."""
    unit, size = unit_of_bytes(moved)
    return time_figure(
        "Bytes moved over time",
        f"{unit} in each window",
        time,
        {name: [value / size for value in values] for name, values in moved.items()},
        "Bytes moved between hosts and tiers, promoted, and demoted.",
        lambda value: bytes_text(value * size),
    )


def prefetch_figure(time: TimeAxis, blocks: Series) -> str:
    """Chart prefetched blocks and their outcomes over time."""
    return time_figure(
        "Prefetch over time",
        "blocks in each window",
        time,
        blocks,
        "Blocks count in the window in which they were prefetched, used, or evicted unused.",
        lambda value: f"{value:,.0f}",
    )


def time_figure(
    title: str,
    y_name: str,
    time: TimeAxis,
    series: SparseSeries,
    caption: str,
    text: Callable[[float], str],
    *,
    bounds: Sequence[str] = (),
    folds: bool = False,
) -> str:
    """Chart one line per series; the names in ``bounds`` are drawn as limits."""
    lines = [
        Line(
            name,
            [(end, y) for end, y in zip(time.ends, values, strict=True) if y is not None],
            is_bound=name in bounds,
            gaps=[end for end, y in zip(time.ends, values, strict=True) if y is None],
        )
        for name, values in series.items()
    ]
    rows = [
        [f"{end:,.4g}", *("-" if y is None else text(y) for y in values)]
        for end, *values in zip(time.ends, *series.values(), strict=True)
    ]
    chart = Chart(title=title, x_name=time.name, y_name=y_name, lines=lines)
    return figure(chart, caption, [time.name.split()[0], *series], rows, folds=folds)
