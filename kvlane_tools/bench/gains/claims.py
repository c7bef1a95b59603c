"""The inputs of ``kvlane bench gains``, and its results as text, JSON, Markdown and HTML."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict, astuple, dataclass, field, fields
from pathlib import Path

from rich.padding import Padding

from dpu_agent.base.report import page
from dpu_agent.base.report.line_chart import Chart
from kvlane.base.settings.config import BYTES, setting
from kvlane.errors import ConfigError
from kvlane_tools.bench.gains.session_figures import SIDE_HEADINGS, SessionFigures
from kvlane_tools.bench.report import markdown_table, processor
from kvlane_tools.planning.profile import DEFAULT_PROFILE
from kvlane_tools.report.terminal import cell, terminal_columns, terminal_text

MEASURED, MODELLED, PACED, NOT_RUN = "measured", "modelled", "paced", "not run"
_LINKS_GB_PER_S = (1.3, 3.1, 12.0)


@dataclass(frozen=True, slots=True)
class GainsInputs:
    """The file of ``--inputs``."""

    model: str = setting("", "The model for vLLM, by name or folder; if empty, vLLM is not run.")
    engine_python: str = setting("", "A Python with vLLM and kvlane; if empty, this one.")
    engine_requests: int = setting(32, "Requests for vLLM.", minimum=2, maximum=10_000)
    gpu_options: tuple[str, ...] = setting((), "More options for vLLM's server on a GPU.")
    gpu_prompt_tokens: int = setting(8192, "The stored prompt there.", minimum=256, maximum=1 << 20)
    gpu_store_bytes: int = setting(
        8 << 30, "Memory of each store there.", unit=BYTES, minimum=64 << 20
    )
    codec_figures: str = setting("", "A file with the output of kvlane codec compare --json.")
    profile: str = setting(DEFAULT_PROFILE, "The modelled engine, as for kvlane replay.")
    gpu_bytes: int = setting(320 * 10**9, "Memory of that engine's GPUs.", unit=BYTES, minimum=1)
    hbm_usd_per_gb: float = setting(10.0, "Price of the GPUs' memory.", minimum=0.001)
    dram_usd_per_gb: float = setting(4.0, "Price of memory.", minimum=0)
    nvme_usd_per_gb: float = setting(0.3, "Price of drives.", minimum=0)
    context_tokens: int = setting(100_000, "The shorter context.", minimum=1, maximum=400_000)
    row_bytes: int = setting(2048, "A token's bytes there.", unit=BYTES, minimum=16, maximum=4096)
    sessions: str = setting("", "A trace of AI agents' sessions; if empty, their rows are not run.")
    session_count: int = setting(4, "Concurrent sessions.", minimum=3, maximum=256)
    session_scale: int = setting(
        64, "Prompts and answers shrink by this factor.", minimum=1, maximum=4096
    )
    session_rounds: int = setting(3, "Replays of the sessions.", minimum=1, maximum=100)
    session_rounds_without_tier: int = setting(
        1, "The side without a tier, which is slow, stops after so many.", minimum=1, maximum=100
    )
    store_bytes: int = setting(
        1 << 30, "Memory of each store for the sessions.", unit=BYTES, minimum=64 << 20
    )
    paced: bool = setting(False, "Add all paced rows to a whole run. They need root.")
    paced_gb_per_s: float = setting(
        0.0, "The link of the paced rows; 0 tries 1.3, 3.1 and 12.", minimum=0, maximum=100
    )
    paced_steps: str = setting("", "A CSV file of a GPU's step times, in place of the 8B model's.")
    paced_token_bytes: int = setting(
        128 << 10, "A token's KV on that GPU.", unit=BYTES, minimum=16 << 10, maximum=4 << 20
    )
    paced_seed: int = setting(1, "Draws the mix of lengths, the arrivals and the users.", minimum=0)
    paced_requests: int = setting(80, "Requests at each rate.", minimum=10, maximum=2000)
    paced_scale: int = setting(
        8, "Tokens and time shrink by this factor in the search for rates.", minimum=1, maximum=32
    )
    paced_sides_at_once: int = setting(3, "Stores that search at once.", minimum=1, maximum=3)

    def links_gb_per_s(self) -> tuple[float, ...]:
        """Return the rates of the paced links."""
        return (self.paced_gb_per_s,) if self.paced_gb_per_s else _LINKS_GB_PER_S

    def python(self) -> Path:
        """Return the engine's interpreter, or raise ``ConfigError``."""
        if self.engine_python and not Path(self.engine_python).is_file():
            raise ConfigError(
                f"engine_python {self.engine_python!r} is no file; name a Python's path"
            )
        return Path(self.engine_python or sys.executable).absolute()


@dataclass(frozen=True, slots=True)
class GainClaim:
    """One row: a claim, and its test."""

    claimed: str
    holds: str
    """A result of ``verdict``; empty if the test was not run."""
    found: str
    how: str
    workload: str
    """The workload, a model's inputs, or the remedy for a test that was not run."""


def verdict(*parts: bool, is_decided: bool = True) -> str:
    """Judge a claim of these parts. A workload that is too small decides nothing."""
    if not is_decided:
        return "undecided"
    return "yes" if all(parts) else "in part" if any(parts) else "no"


def not_run(claimed: str, remedy: str) -> GainClaim:
    """Return the row of a claim whose test lacks something."""
    return GainClaim(claimed, "", "", NOT_RUN, remedy)


_HEADINGS = [each.name for each in fields(GainClaim)]


@dataclass(slots=True)
class Gains:
    """All rows, each trace's hit rates by capacity, and the sides that served AI agents."""

    inputs: GainsInputs
    claims: list[GainClaim] = field(default_factory=list)
    curves: list[Chart] = field(default_factory=list)
    sessions: SessionFigures | None = None
    assumptions: str = ""
    """The assumptions of the paced rows."""

    def _sides(self) -> list[list[str]]:
        return [*self.sessions.table()] if self.sessions else []

    def as_text(self) -> str:
        """Format as one paragraph per claim, because a terminal is too narrow for the table."""
        parts = []
        for claim in self.claims:
            parts.append(Padding(cell(f"{claim.claimed}: {claim.holds or claim.how}"), 0))
            how = f"{claim.how}: " * (claim.how != NOT_RUN) + claim.workload
            parts += [Padding(cell(line), (0, 0, 0, 2)) for line in (claim.found, how) if line]
        for side, *values in self._sides():
            pairs = zip(SIDE_HEADINGS[1:], values, strict=True)
            line = "; ".join(f"{heading}: {value}" for heading, value in pairs)
            parts += [Padding(cell(f"AI agents, {side}"), 0), Padding(cell(line), (0, 0, 0, 2))]
        parts += [Padding(cell(self.assumptions), (1, 0, 0, 0))] if self.assumptions else []
        return terminal_text(*parts, width=terminal_columns())

    def as_json(self) -> str:
        """Format as one JSON object."""
        curves = {c.title: {line.name: line.points for line in c.lines} for c in self.curves}
        claims = [*map(asdict, self.claims)]
        found = {"claims": claims, "curves": curves, "inputs": asdict(self.inputs)}
        found |= {"assumptions": self.assumptions} if self.assumptions else {}
        return json.dumps(found | {"sessions": self.sessions and self.sessions.as_mapping()})

    def as_markdown(self) -> str:
        """Format as a Markdown table, and one of the sides."""
        claims, sides = markdown_table(_HEADINGS, [*map(astuple, self.claims)]), self._sides()
        claims += f"\n{self.assumptions}\n" if self.assumptions else ""
        return f"{claims}\n{markdown_table(SIDE_HEADINGS, sides)}" if sides else claims

    def as_page(self) -> str:
        """Format as one HTML file, with the curves and the inputs."""
        rows: list[list[page.Cell]] = [
            [page.Text(c.claimed), c.holds, page.Text(c.found), c.how, page.Text(c.workload)]
            for c in self.claims
        ]
        inputs = [[name, page.Text(str(value))] for name, value in asdict(self.inputs).items()]
        notes = [page.note(text) for text in (self.assumptions, processor()) if text]
        sections = [
            page.Section("Claims", [page.table(_HEADINGS, rows), *notes]),
            page.Section("Hit rates", [page.charts([*map(_figure, self.curves)])]),
            page.Section("Inputs", [page.table(["input", "value"], inputs)]),  # type: ignore[arg-type]
        ]
        if sides := self._sides():
            sections.insert(1, page.Section("AI agents", [page.table(SIDE_HEADINGS, sides)]))
        return page.page("The gains of a KV cache tier", sections)


def _figure(chart: Chart) -> str:
    rows = [
        [f"{points[0][0]:g}", *(f"{rate:.1f}" for _, rate in points)]
        for points in zip(*(line.points for line in chart.lines), strict=True)
    ]
    headings = ["x GPU memory", *(line.name for line in chart.lines)]
    return page.figure(chart, "Blocks that lie in a stored prefix, in per cent.", headings, rows)
