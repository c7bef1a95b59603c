"""The calls, progress and output that ``kvlane storage`` and ``kvlane backup`` share."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import click
import grpc
from rich.console import Console
from rich.progress import DownloadColumn, Progress, TransferSpeedColumn
from rich.table import Table

from kvlane.control.channel import open_channel
from kvlane.control.status import error_of
from kvlane.control.v1.durability_pb2 import RunTaskRequest, TaskOutcome
from kvlane.control.v1.durability_pb2_grpc import DurabilityServiceStub
from kvlane.errors import AgentUnreachableError, ConfigError, VersionMismatchError
from kvlane.report.plain_text import plain_text
from kvlane.report.terminal import cell, terminal_text
from kvlane.report.units import bytes_text
from kvlane.settings.config import parse_bytes, parse_endpoint
from kvlane_tools.command_line import options
from kvlane_tools.command_line.status import DEFAULT_TARGET

TIMEOUT_S = 300
_LINE_EVERY_S = 5
Command = Callable[..., None]


def agent_options(command: Command) -> Command:
    """Add ``--target``, ``--tls-directory`` and ``--json``."""
    return options.target(DEFAULT_TARGET, has_argument=False)(
        options.tls_directory(options.as_json(command))
    )


def rate_option(default: str, help_text: str) -> Callable[[Command], Command]:
    """Add ``--rate``, which passes ``bytes_per_s``."""

    def parse(_context: click.Context, _option: click.Parameter, text: str) -> int:
        try:
            return 0 if text == "0" else min(parse_bytes(text), 1 << 62)
        except ConfigError as error:
            raise click.BadParameter(str(error)) from None

    return click.option(
        "--rate", "bytes_per_s", default=default, metavar="BYTES", callback=parse, help=help_text
    )


@contextmanager
def service(target: str, tls_directory: str) -> Iterator[DurabilityServiceStub]:
    """Give the agent's service, and turn gRPC's errors into kvlane's."""
    parse_endpoint(target)
    with open_channel(target, tls_directory) as channel:
        try:
            yield DurabilityServiceStub(channel)  # type: ignore[no-untyped-call]
        except grpc.RpcError as failure:
            if isinstance(
                error := error_of(failure, target, 1000 * TIMEOUT_S), VersionMismatchError
            ):
                error = VersionMismatchError(f"the agent at {target} is too old; upgrade it")
            raise error from failure


@contextmanager
def progress_of(name: str) -> Iterator[Callable[[int, int], None]]:
    """Show progress on standard error: as a bar in a terminal, and else as a line now and then."""
    console, due_s = Console(stderr=True), time.monotonic() + _LINE_EVERY_S
    columns = *Progress.get_default_columns(), DownloadColumn(True), TransferSpeedColumn()
    with Progress(
        *columns, console=console, transient=True, disable=not console.is_terminal
    ) as bar:
        row = bar.add_task(name, total=None)

        def advance(done: int, total: int) -> None:
            nonlocal due_s
            bar.update(row, completed=done, total=total or None)
            if not console.is_terminal and time.monotonic() >= due_s:
                due_s = time.monotonic() + _LINE_EVERY_S
                click.echo(f"{name}: {bytes_text(done)} of {bytes_text(total)}", err=True)

        yield advance


def run_task(target: str, tls_directory: str, as_json: bool, **fields: Any) -> None:
    """Run a task in the agent, and print its outcome."""
    try:
        request, outcome = RunTaskRequest(**fields), None
    except ValueError:
        raise ConfigError("an argument is no valid text or is out of range; check it") from None
    with service(target, tls_directory) as stub, progress_of(request.task) as advance:
        for told in stub.RunTask(request):
            advance(told.progress.done_bytes, told.progress.total_bytes)
            outcome = told.outcome if told.HasField("outcome") else None
    if outcome is None:
        raise AgentUnreachableError("the agent has stopped during the task; run it again")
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
