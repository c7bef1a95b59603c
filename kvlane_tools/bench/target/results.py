"""The results of a run: the limit of each rate, the table, and the report's file."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import Any

from rich.table import Table

from dpu_agent.base.report.units import bytes_text
from kvlane_tools.report.terminal import cell, terminal_text

_SATURATED = 0.75
_LEAST_WRONG_LINK = 1.02
"""A virtual interface tells a speed that does not bound it."""


class Work(StrEnum):
    """The work of a row."""

    STORE = "store"
    FROM_MEMORY = "from memory"
    FROM_SSD = "from SSD"


class Limit(StrEnum):
    """The part that bounds a rate."""

    HOST = "host's threads"
    AGENT = "agent's cores"
    SSD = "SSDs"
    WIRE = "wire"
    QUOTA = "tenant's quota"


@dataclass(frozen=True, slots=True)
class Rate:
    """The median round of some processes."""

    processes: int
    gb_per_s: float
    uses: dict[Limit, float]
    """The used share of each part whose capacity is known."""
    limit: Limit


@dataclass(slots=True)
class Row:
    """One work with one size of blocks."""

    block_bytes: int
    work: Work
    median_us: float
    p99_us: float
    """These two are those of single blocks."""
    rates: list[Rate] = field(default_factory=list)


def use_of(work_ns: Sequence[int], seconds: float, processors: int) -> float:
    """Return the used share of the busiest thread, or of all processors if that is higher."""
    return min(max(*work_ns, 0, sum(work_ns) / processors) / 1e9 / seconds, 1)


def limit_of(uses: dict[Limit, float], awaited: Limit | None) -> Limit:
    """Return the saturated part, or else the ``awaited`` one, whose capacity is unknown."""
    known = {part: use for part, use in uses.items() if use < _LEAST_WRONG_LINK}
    for outer in Limit.QUOTA, Limit.WIRE:  # threads that wait for these may poll
        if uses.get(outer, 0) >= (1 + _SATURATED) / 2 and (outer in known or outer is Limit.QUOTA):
            return outer
    busiest = max(known, key=known.__getitem__)
    return busiest if awaited is None or known[busiest] >= _SATURATED else awaited


@dataclass(slots=True)
class TargetReport:
    """A run. It has no address, path or name of a tenant."""

    host: dict[str, Any]
    agent: dict[str, Any]
    transport: str
    has_tls: bool
    pipeline: str
    link_gb_per_s: float | None
    """That of the slower end; None if neither tells one."""
    rows: list[Row] = field(default_factory=list)
    verified_bytes: int = 0
    notes: list[str] = field(default_factory=list)

    def as_json(self) -> str:
        """Format the report's file."""
        return json.dumps(asdict(self), indent=1)

    def as_text(self) -> str:
        """Format for a terminal. The last two columns are those of a row's highest rate."""
        most = max((rate.processes for row in self.rows for rate in row.rates), default=2)
        table = Table(box=None, pad_edge=False, collapse_padding=True)
        heads = ["block", "work", "median\nus", "p99\nus", "1 process\nGB/s"]
        heads += [f"{most} processes\nGB/s", *["link\nused"] * bool(self.link_gb_per_s), "limit"]
        for head in heads:
            table.add_column(head, justify="left" if head in ("work", "limit") else "right")
        for row in self.rows:
            table.add_row(*map(cell, self._cells(row)))
        link = f"{self.link_gb_per_s:g} GB/s" if self.link_gb_per_s else "unknown"
        head = f"transport {self.transport}; link {link}; pipeline {self.pipeline or 'none'}"
        foot = f"{bytes_text(self.verified_bytes)} were verified.", *self.notes
        return terminal_text(cell(head), table, *map(cell, foot)).rstrip()

    def _cells(self, row: Row) -> list[str]:
        rates = [f"{rate.gb_per_s:.2f}" for rate in row.rates]
        best = max(row.rates, key=lambda rate: rate.gb_per_s)
        return [
            bytes_text(row.block_bytes),
            row.work,
            *(f"{us:,.0f}" for us in (row.median_us, row.p99_us)),
            *(*rates, "")[:2],
            *([f"{best.uses[Limit.WIRE]:.0%}"] if self.link_gb_per_s else []),
            best.limit,
        ]
