"""``kvlane support-bundle``: collect the facts for a bug report."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Callable
from functools import cache, partial
from http.client import HTTPException
from pathlib import Path

import click

from kvlane.base.settings.config import render
from kvlane.base.system.machine import machine_facts
from kvlane.base.text.plain_text import plain_text
from kvlane.errors import ConfigError
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import NamedAgent, local_address, names_agent
from kvlane_tools.command_line.doctor import findings_json, machine_of
from kvlane_tools.command_line.status import fetch_report
from kvlane_tools.diagnosis.bundle import end_of_log, versions, write_bundle
from kvlane_tools.diagnosis.checkup import examine
from kvlane_tools.diagnosis.findings import tool_output

_JOURNAL = ("journalctl", "--no-pager", "--quiet", "--unit=kvlane-agent", "--lines=5000")
_SCRAPE_TIMEOUT_S = 10


@click.command("support-bundle")
@names_agent
@click.option("--log", type=options.FILE, help="The agent's log, instead of systemd's journal.")
@click.option("--output", type=options.FILE, default="kvlane-support.zip", help="The new archive.")
def support_bundle(agent: NamedAgent, log: Path | None, output: Path) -> None:
    """Collect versions, settings, status, metrics, findings and the log, without secrets.

    TARGET is as for `kvlane status`. A part that cannot be read is named, and left out.
    """
    machine = cache(partial(machine_of, agent.file))
    sources: dict[str, Callable[[], str]] = {
        "versions.json": versions,
        "machine.json": lambda: json.dumps(machine_facts(), indent=1),
        "status.json": partial(_status, agent),
        "doctor.json": lambda: findings_json(examine(machine())),
        "agent.log": partial(end_of_log, log) if log else _journal,
    }
    if agent.file.is_named:
        sources["settings.yaml"] = lambda: render(machine().config)
        sources["metrics.txt"] = lambda: _metrics(machine().config.metrics.listen)
    for name, reason in write_bundle(output, sources).items():
        click.echo(plain_text(f"left out {name}: {reason}"), err=True)
    click.echo(plain_text(f"wrote {output}; it names addresses, paths and namespaces"))


def _status(agent: NamedAgent) -> str:
    try:
        access = agent.access()
    except ConfigError:
        if agent.target is None:
            raise
        access = agent.target, agent.tls_directory  # the file may be the trouble to report
    return fetch_report(*access).to_json()


def _journal() -> str:
    if text := tool_output(*_JOURNAL):
        return text
    raise ConfigError("the journal shows no line of kvlane-agent; run this as root, or pass --log")


def _metrics(listen: str) -> str:
    if not listen:
        raise ConfigError("the agent serves no metrics; set metrics.listen")
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    url = f"http://{local_address(listen)}/metrics"
    try:
        with direct.open(url, timeout=_SCRAPE_TIMEOUT_S) as page:
            return str(page.read().decode(errors="replace"))
    except HTTPException as error:
        raise ConfigError(f"{url} gives no whole HTTP answer; check metrics.listen") from error
