"""The progress and output that ``kvlane storage`` and ``kvlane backup`` share."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import click
from rich.console import Console
from rich.progress import DownloadColumn, Progress, TransferSpeedColumn
from rich.table import Table

from dpu_agent.base.report.units import bytes_text
from kvlane.base.settings.config import parse_bytes
from kvlane.base.text.plain_text import plain_text
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import ConfigError
from kvlane_tools.command_line.overrides import Command
from kvlane_tools.report.terminal import cell, terminal_text

_LINE_EVERY_S = 5


def rate_option(default: str | None, help_text: str) -> Callable[[Command], Command]:
    """Add ``--rate``, which passes ``bytes_per_s``."""

    def parse(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
        if text is None:
            return None
        try:
            return 0 if text == "0" else min(parse_bytes(text), 1 << 62)
        except ConfigError as error:
            raise click.BadParameter(str(error)) from None

    return click.option(
        "--rate", "bytes_per_s", default=default, metavar="BYTES", callback=parse, help=help_text
    )


@contextmanager
def progress_of(name: str) -> Iterator[Callable[[int, int], None]]:
    """Show progress on standard error: as a bar in a terminal, and else as a line now and then.

    A terminal that cannot erase the bar gets lines. No line tells of the end: the outcome follows.
    """
    console, due_s = Console(stderr=True), time.monotonic() + _LINE_EVERY_S
    columns = *Progress.get_default_columns(), DownloadColumn(True), TransferSpeedColumn()
    with Progress(
        *columns, console=console, transient=True, disable=not console.is_interactive
    ) as bar:
        row = bar.add_task(name, total=None)

        def advance(done: int, total: int) -> None:
            nonlocal due_s
            bar.update(row, completed=done, total=total or None)
            if bar.disable and done != total and time.monotonic() >= due_s:
                due_s = time.monotonic() + _LINE_EVERY_S
                click.echo(f"{name}: {bytes_text(done)} of {bytes_text(total)}", err=True)

        yield advance


def run_task(name: str, task: Callable[..., TaskOutcome], as_json: bool, **arguments: Any) -> None:
    """Call a task of ``AdminClient``, and show its progress and its outcome."""
    with progress_of(name) as advance:
        outcome = task(on_progress=advance, **arguments)
    show_outcome(outcome, as_json)


def show_outcome(outcome: TaskOutcome, as_json: bool) -> None:
    """Print an outcome, and exit with 1 if it is flawed."""
    facts: dict[str, Any] = {"backup": outcome.backup} if outcome.backup else {}
    facts |= sorted(outcome.figures.items())
    if as_json:
        click.echo(json.dumps(facts | {"notes": list(outcome.notes)}, indent=2))
    else:
        rows = [(name.replace("_", " "), figure_text(name, value)) for name, value in facts.items()]
        click.echo("\n".join([grid(rows), *map(plain_text, outcome.notes)]))
    if outcome.is_flawed:
        raise click.exceptions.Exit(1)


def figure_text(name: str, value: int | str) -> str:
    """Format a figure by the unit in its name."""
    if isinstance(value, str):
        return value
    return bytes_text(value) if name.endswith("bytes") else f"{value:,}"


def grid(rows: Sequence[Sequence[object]]) -> str:
    """Format rows as aligned columns."""
    table = Table.grid(padding=(0, 2))
    for row in rows:
        table.add_row(*(cell(str(each)) for each in row))
    return terminal_text(table).rstrip()
