"""``kvlane config``: show the agent's effective settings."""

from __future__ import annotations

from pathlib import Path

import click

from kvlane.base.settings.config import load_mapping, render
from kvlane.transport.verbs.backends import options_type
from kvlane_tools.command_line import options
from kvlane_tools.command_line.agent_file import AgentFile
from kvlane_tools.command_line.overrides import Flags, setting_flags


@click.group()
def config() -> None:
    """Show the agent's settings."""


@config.command()
@options.config
@setting_flags
def show(path: Path | None, flags: Flags) -> None:
    """Print the effective settings as YAML, each under its documentation.

    The NIC's options are included and checked. The output is a valid configuration file, in
    which the defaults are comments.
    """
    file = AgentFile.of(path, flags)
    effective = file.load()
    device = effective.device
    where = f"{file.origin or 'defaults'}: device.options"
    nic: object = load_mapping(options_type(device.verbs), device.options, where)
    click.echo(render(effective, {"device.options": nic}), nl=False)
