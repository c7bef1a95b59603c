"""Options of commands that read a trace."""

from __future__ import annotations

from pathlib import Path

import click

from kvlane.trace.values import TIME_UNITS_MS

TRACE_FILE = click.Path(exists=True, allow_dash=True, path_type=Path)
"""A file, a folder, a pipe, or ``-`` for standard input."""

traces_argument = click.argument(
    "traces", type=TRACE_FILE, nargs=-1, required=True, metavar="TRACE..."
)
time_unit_option = click.option(
    "--time-unit",
    type=click.Choice(list(TIME_UNITS_MS)),
    help="Unit of the times in TRACE.  [default: set by the format, usually ms]",
)
block_tokens_option = click.option(
    "--block-tokens",
    type=click.IntRange(min=1),
    help="Tokens in a full block of TRACE.  [default: inferred from the trace, else 512]",
)
