"""Benchmark results (medians, spreads and ratios), and their output as text, JSON or Markdown."""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import Enum, StrEnum
from typing import Protocol

import click
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from kvlane.base.system.machine import processor_model
from kvlane.base.system.processors import usable_processors
from kvlane.kernels.jit.origin import host_name
from kvlane_tools.report.terminal import cell, fits, terminal_columns, terminal_text

_MET = {"yes": " met", "no": " missed", "": ""}
_COLUMNS = ("bench", "median", "unit", "against", "its median", "ratio", "target", "met", "spread")


class Better(StrEnum):
    """The direction in which a ratio improves."""

    HIGHER = "higher"
    LOWER = "lower"


@dataclass(frozen=True, slots=True)
class Goal:
    """The target for a ratio."""

    ratio: float
    better: Better = Better.HIGHER

    def met_by(self, ratio: float) -> bool:
        """Return whether a ratio meets the target."""
        return ratio >= self.ratio if self.better is Better.HIGHER else ratio <= self.ratio


@dataclass(frozen=True, slots=True)
class BenchResult:
    """One measured quantity and its reference."""

    name: str
    value: float
    unit: str
    reference: str
    """The name of the peer or limit."""
    reference_value: float | None
    """None if the reference was not measured; ``ratio`` is then None too."""
    ratio: float | None
    """The median of each round's ratio, so that a slow period affects both sides."""
    target: float | None
    better: Better
    met: bool | None
    rounds: int
    spread: float
    """(largest - smallest) / median of the ratio over the rounds."""


@dataclass(frozen=True, slots=True)
class MissingPeer:
    """A peer that was not measured. Reports always list such peers."""

    name: str
    needs: str
    """The cause, or the remedy."""


@dataclass(frozen=True, slots=True)
class FailedBench:
    """A benchmark that could not be run."""

    name: str
    reason: str


@dataclass(slots=True)
class Report:
    """The results, missing peers and failures of some benchmarks."""

    results: list[BenchResult] = field(default_factory=list)
    missing: dict[str, MissingPeer] = field(default_factory=dict)
    failed: list[FailedBench] = field(default_factory=list)

    def miss(self, peers: Sequence[MissingPeer]) -> None:
        """Note absent peers, each once."""
        self.missing |= {peer.name: peer for peer in peers}

    def extend(self, other: Report) -> None:
        """Add the contents of another report."""
        self.results += other.results
        self.missing |= other.missing
        self.failed += other.failed

    def as_json(self) -> str:
        """Format as one JSON object."""
        benches = [asdict(result) for result in self.results]
        missing = [asdict(peer) for peer in self.missing.values()]
        failed = [asdict(failure) for failure in self.failed]
        return json.dumps({"benches": benches, "failed": failed, "missing_peers": missing})

    def as_text(self, width: int | None = None) -> str:
        """Format for a terminal: as a table if it fits, else as one paragraph per result."""
        columns = width or terminal_columns()
        parts: list[Table | Text | Padding] = []
        if self.results:
            table = _table(self.results)
            parts += [table] if fits(table, columns) else _paragraphs(self.results)
        for failure in self.failed:
            parts.append(cell(f"{failure.name} failed: {' '.join(failure.reason.split())}"))
        parts += [cell(f"not measured: {p.name} ({p.needs})") for p in self.missing.values()]
        return terminal_text(*parts, width=columns)

    def as_markdown(self) -> str:
        """Format as a Markdown table, followed by the missing peers."""
        table = markdown_table(_COLUMNS, self._rows())
        if not self.missing:
            return table
        absent = (f"{peer.name} ({peer.needs})" for peer in self.missing.values())
        return table + "\nNot measured: " + "; ".join(absent) + ".\n"

    def _rows(self) -> list[tuple[str, ...]]:
        blank = ("",) * (len(_COLUMNS) - 4)
        failed = [(failure.name, "failed", "", failure.reason, *blank) for failure in self.failed]
        return [*map(cells, self.results), *failed]


def summarise(
    name: str,
    unit: str,
    values: Sequence[float],
    reference: str,
    reference_values: Sequence[float],
    goal: Goal | None = None,
) -> BenchResult:
    """Combine the per-round values of a side and its reference into a result."""
    ratios = [value / other for value, other in zip(values, reference_values, strict=True)]
    ratio = statistics.median(ratios)
    return BenchResult(
        name=name,
        value=_rounded(statistics.median(values)),
        unit=unit,
        reference=reference,
        reference_value=_rounded(statistics.median(reference_values)),
        ratio=_rounded(ratio),
        target=None if goal is None else goal.ratio,
        better=Better.HIGHER if goal is None else goal.better,
        met=None if goal is None else goal.met_by(ratio),
        rounds=len(values),
        spread=_rounded((max(ratios) - min(ratios)) / ratio if ratio else 0.0),
    )


def unrivalled(
    name: str, unit: str, values: Sequence[float], reference: str, goal: Goal | None
) -> BenchResult:
    """Return a result whose reference was not measured; its spread is that of the values."""
    result = summarise(name, unit, values, f"{reference} (not measured)", [1.0] * len(values), goal)
    return replace(result, reference_value=None, ratio=None, met=None)


def _rounded(number: float) -> float:
    """Round to four significant digits."""
    return float(f"{number:.4g}")


def _table(results: Sequence[BenchResult]) -> Table:
    table = Table()
    for heading in _COLUMNS:
        table.add_column(heading)
    for result in results:
        table.add_row(*map(cell, cells(result)))
    return table


def _paragraphs(results: Sequence[BenchResult]) -> Iterator[Text | Padding]:
    for result in results:
        name, value, unit, reference, theirs, ratio, target, met, spread = cells(result)
        yield cell(f"{name}: {value} {unit}")
        facts = [f"{reference}: {theirs} {unit}" if theirs else reference]
        facts += [f"ratio {ratio}"] if ratio else []
        facts += [f"target {target}{_MET[met]}"] if target else []
        yield Padding(cell("; ".join((*facts, f"spread {spread}"))), (0, 0, 0, 2))


def cells(result: BenchResult) -> tuple[str, ...]:
    """A result as the cells of a row."""
    sign = ">=" if result.better is Better.HIGHER else "<="
    return (
        result.name,
        f"{result.value:,.5g}",
        result.unit,
        result.reference,
        "" if result.reference_value is None else f"{result.reference_value:,.5g}",
        "" if result.ratio is None else f"{result.ratio:.3g}",
        "" if result.target is None else f"{sign} {result.target:g}",
        {None: "", True: "yes", False: "no"}[result.met],
        f"{result.spread:.0%}",
    )


class Form(Enum):
    """An output format."""

    TEXT = "text"
    JSON = "json"
    MARKDOWN = "markdown"


class Printable(Protocol):
    """Results that can be printed in every form."""

    def as_text(self) -> str:
        """Format for a terminal."""

    def as_json(self) -> str:
        """Format as one JSON object."""

    def as_markdown(self) -> str:
        """Format as Markdown."""


def processor() -> str:
    """Name this machine's processor. LLVM's name tells generations apart where a VM's does not."""
    return f"{usable_processors()} x {processor_model()} ({host_name()})"


def show(results: Printable, form: Form) -> None:
    """Print results, and the processor that they were measured on."""
    if form is Form.JSON:
        text = json.dumps(json.loads(results.as_json()) | {"processor": processor()})
    else:
        text = results.as_markdown() if form is Form.MARKDOWN else results.as_text()
        text = f"{text.rstrip()}\n\nProcessor: {processor()}"
    click.echo(text)


def markdown_table(heads: Sequence[str], body: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table, escaping the cells."""
    lines = (heads, ("---",) * len(heads), *body)
    return "".join("| " + " | ".join(map(_in_a_cell, line)) + " |\n" for line in lines)


def _in_a_cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")
