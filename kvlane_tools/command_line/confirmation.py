"""The question that a command asks before it deletes data, and the ``--yes`` that skips it."""

from __future__ import annotations

import sys

import click

from kvlane.base.text.plain_text import plain_text

yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(question: str) -> None:
    """Ask on standard error. Without the answer yes, the command ends with exit code 1."""
    try:
        is_confirmed = click.confirm(plain_text(question), err=True)
    except click.Abort:
        if not sys.stdin.isatty():
            click.echo("\nNo answer came; in a script, pass --yes.", err=True)
        raise
    if not is_confirmed:
        raise click.Abort
