"""``kvlane top``: a live view of an agent, with the rates of the last interval."""

from __future__ import annotations

import math
import os
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from typing import Any

import click
from rich import box
from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from dpu_agent.base.report.units import bytes_text
from kvlane.errors import KvlaneError
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import reaches_agent
from kvlane_tools.command_line.agent_report import AgentReport, LookupCounts, Value, number
from kvlane_tools.command_line.status import fetch_report, overview
from kvlane_tools.report.terminal import cell, figures_table, terminal_text

_STDIN = 0
_BYTES = ("stored_bytes", "retrieved_bytes")
_SINCE_START = ("hit rate", "moved", "agent")
"""The rows of ``kvlane status`` that this view leaves out."""


@click.command()
@reaches_agent
@click.option(
    "--interval",
    "interval_s",
    type=click.FloatRange(0.1, 3600),
    default=1.0,
    help="Seconds between views.",
)
@click.option("--count", type=options.COUNT, help="Print this many views, and exit.")
def top(target: str, tls_directory: str, interval_s: float, count: int | None) -> None:
    """Watch the agent at TARGET until q or Ctrl-C. TARGET is as for `kvlane status`."""
    if math.isnan(interval_s):  # it passes every range
        raise click.BadParameter("write a number of seconds", param_hint="--interval")
    access = target, tls_directory
    first = fetch_report(*access)
    if count or not sys.stdout.isatty():
        for each in islice(views(access, first, interval_s), count):
            click.echo(terminal_text(each))
        return
    with _keyboard() as pause, Live(screen=True, auto_refresh=False) as live:
        for each in views(access, first, interval_s, pause):
            live.update(each, refresh=True)


@contextmanager
def _keyboard() -> Iterator[Callable[[float], object]]:
    """Give a pause that the key q ends; a plain one without a terminal of our own to read."""
    with ExitStack() as undo:
        pause: Callable[[float], object] = time.sleep
        with suppress(OSError, termios.error):
            if not _is_in_background():
                undo.callback(_restore, termios.tcgetattr(_STDIN))
                tty.setcbreak(_STDIN, termios.TCSANOW)
                pause = _wait_for_q
        yield pause


def _is_in_background() -> bool:
    try:
        return os.tcgetpgrp(_STDIN) != os.getpgrp()
    except OSError:  # job control does not apply to this input
        return False


def _restore(modes: list[Any]) -> None:
    with suppress(termios.error):  # the terminal may be gone
        termios.tcsetattr(_STDIN, termios.TCSAFLUSH, modes)


def _wait_for_q(seconds: float) -> bool:
    """Return True when q is pressed, or the terminal is closed, within some seconds."""
    end_s = time.monotonic() + seconds
    keyboard = select.poll()
    keyboard.register(_STDIN, select.POLLIN)
    while (left_s := end_s - time.monotonic()) > 0:
        if keyboard.poll(left_s * 1000):
            with suppress(OSError):
                # Function keys send sequences such as ESC O Q.
                typed = os.read(_STDIN, 64).partition(b"\x1b")
                if any(typed) and b"q" not in typed[0].lower():
                    continue
            return True
    return False


def views(
    access: tuple[str, str],
    before: AgentReport,
    interval_s: float,
    pause: Callable[[float], object] | None = None,
) -> Iterator[RenderableType]:
    """Yield a view after each interval, also while the agent is away, until a pause is true."""
    while not (pause or time.sleep)(interval_s):
        try:
            now = fetch_report(*access)
        except KvlaneError as error:
            yield cell(str(error))
            continue
        yield view(before, now)
        before = now


def view(before: AgentReport, now: AgentReport) -> RenderableType:
    """Show the state, and the rates between two reports; a restarted agent counts from 0."""
    if before.agent["boot_id"] != now.agent["boot_id"]:
        before = AgentReport({}, {}, {}, {}, [], {})
    seconds = max(_rise(before.agent, now.agent, "uptime_ms"), 1) / 1000
    head = Table.grid(padding=(0, 2))
    rates = (f"{n} {_rise(before.commands, now.commands, n) / seconds:,.0f}" for n in now.commands)
    for label, text in *overview(now), ("commands/s", ", ".join(rates) or "none"):
        if label not in _SINCE_START:
            head.add_row(Text(label, "bold red" if label == "condition" else "bold"), cell(text))
    titles = ["sessions", "keys/s", "hit rate", "stored/s", "retrieved/s"]
    table = figures_table(
        "", ["namespace"], titles, box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False
    )
    earlier = {str(each["name"]): each for each in before.namespaces}
    rows = [(_rises(earlier.get(str(each["name"]), {}), each), each) for each in now.namespaces]
    for (lacked, hits, *moved), each in sorted(rows, key=lambda row: sum(row[0]), reverse=True):
        rate = LookupCounts(lacked, hits).hit_rate
        lookups = f"{lacked / seconds:,.0f}", "-" if rate is None else f"{rate:.1%}"
        speeds = (bytes_text(int(nbytes / seconds)) for nbytes in moved)
        table.add_row(cell(str(each["name"])), str(each["sessions"]), *lookups, *speeds)
    return Group(head, Text(), table)


def _rises(before: Mapping[str, Value], now: Mapping[str, Value]) -> list[int]:
    """A namespace's lacked blocks, hits, and bytes stored and retrieved between two reports."""
    lookups = LookupCounts.of(now).since(LookupCounts.of(before))
    return [lookups.lacked, lookups.retrieved, *(_rise(before, now, name) for name in _BYTES)]


def _rise(before: Mapping[str, Value], now: Mapping[str, Value], name: str) -> int:
    return number(now, name) - number(before, name)
