"""The figures of a comparison, as a table, as bars and as a chart."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from dpu_agent.base.report.line_chart import Chart, Line
from kvlane.base.text.plain_text import plain_text
from kvlane_tools.bench.report import markdown_table
from kvlane_tools.report.terminal import cell, figures_table, terminal_text

_BAR_COLUMNS = 25
_LEAST_KL = 1e-6
_QUALITY = ("equal tokens", "95 % interval", "KL", "equal answers")
_FIGURES = ("saved", *_QUALITY, "decoding", "x zstd", "x prefill")


@dataclass(frozen=True, slots=True, kw_only=True)
class StepFigures:
    """One row. Shares are 0 to 1, and bytes count bfloat16."""

    step: str
    saved: float
    equal_tokens: float
    """The share of equal predictions when the model reads the original answer."""
    equal_tokens_interval: tuple[float, float]
    kl: float
    """The mean divergence of the predictions, in nats."""
    tokens: int
    equal_answers: int
    """The answers that stay the same to their end when they run free."""
    contexts: int
    decoded_bytes_per_s: float
    times_zstd: float
    times_prefill: float
    answers: list[str]


def as_text(model: str, rows: Sequence[StepFigures], originals: Sequence[str]) -> str:
    """Return the table, the bars, and the answers that ran free."""
    title = f"{plain_text(model)}: {rows[0].tokens:,} tokens after {rows[0].contexts} contexts"
    table = figures_table("", ["step"], [*_FIGURES], box=None)
    for row in rows:
        table.add_row(*map(cell, _cells(row)))
    lines = [title, "", terminal_text(table).rstrip(), "", *_bars(rows)]
    for number, original in enumerate(originals):
        lines += "", f"answer {number + 1}: {_one_line(original)}"
        for row in rows:
            own = row.answers[number]
            lines.append(f"  {row.step}: {'the same' if own == original else _one_line(own)}")
    return "\n".join(lines)


def as_markdown(rows: Sequence[StepFigures]) -> str:
    """Return only the table."""
    return markdown_table(["step", *_FIGURES], [*map(_cells, rows)])


def _cells(row: StepFigures) -> list[str]:
    low, high = (100 * each for each in row.equal_tokens_interval)
    quality = f"{100 * row.equal_tokens:.2f} %", f"{low:.2f} to {high:.2f}", f"{row.kl:.1e}"
    speed = f"{row.decoded_bytes_per_s / 1e6:,.0f} MB/s", f"{row.times_zstd:.2f}"
    saved, prefill = f"{100 * row.saved:.1f} %", f"{row.times_prefill:,.1f}"
    return [row.step, saved, *quality, str(row.equal_answers), *speed, prefill]


def _one_line(text: str) -> str:
    return plain_text(" ".join(text.split()))


def _bars(rows: Sequence[StepFigures]) -> list[str]:
    def bar(share: float) -> str:
        return ("#" * round(_BAR_COLUMNS * min(share, 1))).ljust(_BAR_COLUMNS)

    width = max(len(row.step) for row in rows)
    lines = [f"{'':{width}}  {'saved, 0 to 100 %':{_BAR_COLUMNS}}  KL, 1e-6 to 1"]
    for row in rows:
        harm = math.log(max(row.kl, _LEAST_KL) / _LEAST_KL) / -math.log(_LEAST_KL)
        lines.append(f"{row.step:{width}}  {bar(row.saved)}  {bar(harm)}".rstrip())
    return lines


def as_chart(model: str, rows: Sequence[StepFigures]) -> Chart:
    """Return a point for each lossy step; the qualities of one step make a line."""
    points: dict[str, list[tuple[float, float]]] = {}
    for row in sorted([row for row in rows if row.kl] or rows, key=lambda row: row.kl):
        name = row.step if "+" in row.step else row.step.partition(":")[0]
        points.setdefault(name, []).append((max(row.kl, _LEAST_KL), 100 * row.saved))
    lines = [Line(name, own) for name, own in points.items()]
    return Chart(model, "mean KL, nats", "% saved", lines, x_is_log=True)
