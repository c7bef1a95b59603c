"""``kvlane config``: show the agent's effective settings."""

from __future__ import annotations

from pathlib import Path

import click

from dpu_agent.config import AgentConfig
from kvlane.base.settings.config import load_file, load_mapping, render
from kvlane.transport.verbs.backends import options_type
from kvlane_tools.command_line import options

_DECIDING_OPTIONS = {"link", "listen"}
"""Naming these changes the agent even with their default values, so they stay comments."""


@click.group()
def config() -> None:
    """Show the agent's settings."""


@config.command()
@options.config
def show(path: Path | None) -> None:
    """Print the effective settings as YAML, each under its documentation.

    The NIC's options are included and checked. The output is a valid configuration file.
    """
    effective = load_file(AgentConfig, path) if path else AgentConfig()
    device = effective.device
    where = f"{path or 'defaults'}: device.options"
    nic: object = load_mapping(options_type(device.verbs), device.options, where)
    shown = render(effective, {"device.options": nic})
    if device.verbs == "emulator":
        for name in _DECIDING_OPTIONS - device.options.keys():
            shown = shown.replace(f"\n    {name}:", f"\n    #{name}:", 1)
    click.echo(shown, nl=False)
