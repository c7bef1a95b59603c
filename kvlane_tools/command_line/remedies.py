"""The commands that an agent's conditions name, completed so that an operator can paste them."""

from __future__ import annotations

from collections.abc import Iterable

import click

from dpu_agent.cluster.protocol.membership.forgetting import forget_command


def echo_remedies(away_members: Iterable[str], target: str, tls_directory: str) -> None:
    """Print each command on a line of its own, since a table would wrap it.

    It reaches the agent in the same way as the command that prints it.
    """
    if addresses := [each for each in away_members if each.isprintable()]:
        tls = ["--tls-directory", str(tls_directory)] if tls_directory else []
        click.echo("\nOnly for a node that is gone for good:")
        for address in addresses:
            click.echo(f"  {forget_command(address, '--target', target, *tls)}")
