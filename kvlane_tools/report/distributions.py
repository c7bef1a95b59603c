"""Charts of cumulative distributions."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.report.line_chart import Chart, Line, Points
from dpu_agent.base.report.page import figure

SHARES = (0.01, 0.05, *(step / 20 for step in range(2, 19)), 0.95, 0.99, 0.999)
"""The quantiles at which distributions are sampled."""
_SHOWN_SHARES = (0.5, 0.9, 0.99)
_NEARLY = 1e-9


def spread_of(values: NDArray[np.number] | Sequence[float], least: float) -> Points:
    """Return the quantiles at ``SHARES``, raised to ``least`` for a logarithmic axis."""
    if not len(values):
        return []
    quantiles = np.quantile(np.asarray(values, np.float64), SHARES).tolist()
    return [(max(value, least), share) for value, share in zip(quantiles, SHARES, strict=True)]


def value_at(spread: Points, share: float) -> float:
    """Return the first value whose cumulative share reaches ``share``, or else the last value."""
    return next((x for x, below in spread if below >= share - _NEARLY), spread[-1][0])


def distribution_figure(
    title: str,
    x_name: str,
    spreads: Mapping[str, Points],
    caption: str,
    text: Callable[[float], str],
    *,
    of: str = "requests",
) -> str:
    """Render the non-empty distributions as a chart with a table of percentiles."""
    shown = {name: points for name, points in spreads.items() if points}
    chart = Chart(
        title=title,
        x_name=f"{x_name} (logarithmic)",
        y_name=f"% of the {of} below",
        lines=[Line(name, [(x, 100 * y) for x, y in points]) for name, points in shown.items()],
        x_is_log=True,
    )
    rows = [
        [name, *(text(value_at(points, share)) for share in _SHOWN_SHARES)]
        for name, points in shown.items()
    ]
    return figure(chart, caption, ["", "P50", "P90", "P99"], rows)
