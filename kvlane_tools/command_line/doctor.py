"""``kvlane doctor``: check a machine, and say how to mend each finding."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import asdict, replace

import click
from rich.table import Table
from rich.text import Text

from dpu_agent.config import AgentConfig
from kvlane.base.settings.config import load_mapping
from kvlane.errors import KvlaneError
from kvlane.transport.verbs.backends import options_type
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import NamedAgent, local_address, names_agent
from kvlane_tools.command_line.agent_file import AgentFile
from kvlane_tools.command_line.overrides import Flags, setting_flags
from kvlane_tools.diagnosis.checkup import examine
from kvlane_tools.diagnosis.findings import NOTE, OK, PROBLEM, WARNING, ExaminedMachine, Finding
from kvlane_tools.report.terminal import cell, terminal_text

_STYLES = {OK: "green", NOTE: "cyan", WARNING: "yellow", PROBLEM: "bold red"}
_ANSWER_MS = 3000


@click.command()
@names_agent
@setting_flags
@click.option(
    "--namespace",
    default="kvlane-doctor",
    show_default=True,
    help="The namespace of the trials with TARGET. Under a policy, write TENANT/doctor.",
)
@options.as_json
def doctor(agent: NamedAgent, flags: Flags, namespace: str, as_json: bool) -> None:
    """Check this machine for an agent with these settings, as `kvlane agent` takes them.

    With a TARGET, try each transport from this host to that agent instead. No block is stored.
    RDMA takes the pkey_index and service_level of --config.

    The exit code is 1 if a finding is a problem. Limits are those of this shell.
    """
    agent = replace(agent, flags=flags)
    if agent.target is not None:
        from kvlane_tools.diagnosis.transports import check_transports  # it imports the driver

        device = agent.file.load().device
        findings = check_transports(*agent.access(), namespace, device.options)
    else:
        machine = machine_of(agent.file)
        device = machine.config.device
        load_mapping(options_type(device.verbs), device.options, "device.options")
        findings = examine(machine)
    click.echo(
        findings_json(findings) if as_json else terminal_text(findings_table(findings)).rstrip()
    )
    sys.exit(int(any(finding.level == PROBLEM for finding in findings)))


def machine_of(file: AgentFile) -> ExaminedMachine:
    """Return this machine, for the agent of a file."""
    config = file.load()
    return ExaminedMachine(config, agent_runs=file.is_named and _is_running(config))


def _is_running(config: AgentConfig) -> bool:
    """Return whether an agent answers at ``control.listen``. Only a taken port is asked."""
    from host_driver.control import ControlClient
    from kvlane_tools.diagnosis.start import is_in_use  # it imports most of the agent

    if not is_in_use(config.control.listen):
        return False
    target, tls_directory = local_address(config.control.listen), config.security.tls_directory
    try:
        with closing(ControlClient(target, _ANSWER_MS, tls_directory)) as client:
            client.get_capabilities()
    except KvlaneError:
        return False
    return True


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
