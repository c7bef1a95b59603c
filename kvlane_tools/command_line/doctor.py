"""``kvlane doctor``: check a machine, and say how to mend each finding."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import asdict

import click
from rich.table import Table
from rich.text import Text

from dpu_agent.config import AgentConfig
from kvlane.base.settings.config import load_file, load_mapping
from kvlane.transport.verbs.backends import options_type
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import NamedAgent, names_agent
from kvlane_tools.diagnosis.checkup import examine
from kvlane_tools.diagnosis.findings import NOTE, OK, PROBLEM, WARNING, ExaminedMachine, Finding
from kvlane_tools.report.terminal import cell, terminal_text

_STYLES = {OK: "green", NOTE: "cyan", WARNING: "yellow", PROBLEM: "bold red"}


@click.command()
@names_agent
@click.option(
    "--namespace",
    default="kvlane-doctor",
    show_default=True,
    help="The namespace of the trials with TARGET. Under a policy, write TENANT/doctor.",
)
@options.as_json
def doctor(agent: NamedAgent, namespace: str, as_json: bool) -> None:
    """Check this machine for an agent with the settings of --config, or the defaults.

    With a TARGET, try each transport from this host to that agent instead. No block is stored.
    RDMA takes the pkey_index and service_level of --config.

    The exit code is 1 if a finding is a problem. Limits are those of this shell.
    """
    if agent.target is not None:
        from kvlane_tools.diagnosis.transports import check_transports  # it imports the driver

        device = load_file(AgentConfig, agent.path).device if agent.path else AgentConfig().device
        findings = check_transports(*agent.access(), namespace, device.options)
    else:
        config = load_file(AgentConfig, agent.path) if agent.path else AgentConfig()
        load_mapping(options_type(config.device.verbs), config.device.options, "device.options")
        findings = examine(ExaminedMachine(config))
    click.echo(
        findings_json(findings) if as_json else terminal_text(findings_table(findings)).rstrip()
    )
    sys.exit(int(any(finding.level == PROBLEM for finding in findings)))


def findings_json(findings: Sequence[Finding]) -> str:
    """Return the findings as a JSON list."""
    return json.dumps([asdict(finding) for finding in findings], indent=1)


def findings_table(findings: Sequence[Finding]) -> Table:
    """Return a row for each finding, with its remedy below it."""
    table = Table.grid(padding=(0, 2))
    for each in findings:
        table.add_row(
            Text(each.level, _STYLES[each.level]), Text(each.check, "bold"), cell(each.found)
        )
        if each.remedy:
            table.add_row("", "", cell(f"-> {each.remedy}"))
    return table
