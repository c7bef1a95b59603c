"""``kvlane fabric``: lossless Ethernet, in virtual time and live."""

from __future__ import annotations

import json
import signal
import threading
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dpu_agent.base.report.page import check_can_write, write_page
from dpu_agent.base.report.run import RunCommand, run_of
from emulator.fabric.live_switch import LiveSwitch, LiveSwitchSettings
from kvlane.base.text.plain_text import plain_text
from kvlane.base.text.yaml_text import parse_yaml
from kvlane.errors import ConfigError
from kvlane_tools.command_line import options
from kvlane_tools.fabric import report as shown
from kvlane_tools.fabric.playing import CAPTURED_FRAMES, FabricRun
from kvlane_tools.fabric.scenario import READY, read_scenario, scenario_text
from kvlane_tools.fabric.traffic import Poisson

_TELL_EVERY_S = 1.0
_USUAL, _POISSON = LiveSwitchSettings(), Poisson()


@click.group()
def fabric() -> None:
    """Emulate switches with PFC and ECN: in virtual time, or live for real programs."""


def _changes(settings: Iterable[str]) -> dict[str, object]:
    changes = {}
    for text in settings:
        path, is_pair, value = text.partition("=")
        if not (path and is_pair):
            raise ConfigError(f"--set {text}: write NAME=VALUE")
        changes[path] = parse_yaml(value, f"--set {path}")
    return changes


@fabric.command()
@click.argument("name", metavar="[SCENARIO]", default="")
def show(name: str) -> None:
    """List the ready scenarios, or print one as a file to edit."""
    if name:
        click.echo(scenario_text(click.Choice(list(READY)).convert(name, None, None)), nl=False)
        return
    for each, path in READY.items():
        click.echo(f"{each:16}{path.read_text().splitlines()[0].removeprefix('# ')}")


def _files_as_sections(**given: Any) -> tuple[dict[str, object], dict[str, str]]:
    """Return the sections that the options of ns-3's files replace, and each one's option."""
    named = {name: value for name, value in given.items() if value is not None}
    shape = {name: named[name] for name in ("load", "duration_ms") if name in named}
    if shape and "sizes" not in named:
        raise click.UsageError("--load and --duration-ms need --sizes")
    sections: dict[str, object] = {}
    if "topology" in named:
        sections["topology"] = {"file": str(named["topology"])}
    traffic: dict[str, object] = {}
    if "flows" in named:
        traffic["--flows"] = {"flows": {"file": str(named["flows"])}}
    if "sizes" in named:
        traffic["--sizes"] = {"poisson": {"file": str(named["sizes"]), **shape}}
    if traffic:
        sections["traffic"] = list(traffic.values())
    option_of = {"topology": "--topology", "traffic": " and ".join(traffic)}
    return sections, {section: option_of[section] for section in sections}


@fabric.command(cls=RunCommand)
@click.argument("name", metavar="[SCENARIO]", default="")
@click.option("--topology", type=options.FILE, help="Topology file of HPCC or SimAI.")
@click.option("--flows", type=options.FILE, help="Flow file of HPCC or SimAI.")
@click.option("--sizes", type=options.FILE, help="Distribution of the sizes of random flows.")
@click.option("--load", type=float, help=f"Their load of each host.  [default: {_POISSON.load}]")
@click.option(
    "--duration-ms",
    type=float,
    help=f"Time in which they start.  [default: {_POISSON.duration_ms:g}]",
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="NAME=VALUE",
    help="Change a key of the scenario, such as nic.dcqcn=tuned, 'switch.pfc=[]' or seed=2.",
)
@click.option("--trace", type=options.FILE, help="Trace for traffic of the kind kv_cache.")
@options.report
@click.option(
    "--pcap", type=options.FILE, help=f"Write the first {CAPTURED_FRAMES:,} frames of one link."
)
@click.option("--link", metavar="A,B", help="That link.  [default: the first flow's sender's]")
@options.as_json
def simulate(
    name: str,
    settings: tuple[str, ...],
    trace: Path | None,
    report: Path | None,
    pcap: Path | None,
    link: str | None,
    as_json: bool,
    **files: Any,
) -> None:
    """Run a YAML file or a ready scenario in virtual time; exit 1 if flows did not complete.

    The files of HPCC and SimAI replace its topology or its traffic, and need no scenario.
    """
    if link and not pcap:
        raise click.UsageError("--link needs --pcap")
    sections, option_of = _files_as_sections(**files)
    changes, captured = sections | _changes(settings), []
    if not (name or "topology" in changes):
        raise click.UsageError("name a SCENARIO, or give --topology; see `kvlane fabric show`")
    scenario = read_scenario(name, changes, trace, option_of)
    for note in scenario.flows.notes:
        click.echo(plain_text(note), err=True)
    inputs = trace, Path(name) if Path(name).is_file() else None, *scenario.flows.files
    for path, other in ((report, pcap), (pcap, report)):
        if path:
            check_can_write(path, other, *inputs)
    if pcap:
        network, port = scenario.network, scenario.flows.rows[0]["host"]
        ends = link.split(",") if link else network.name(port).split(">")
        if len(ends) != 2 or not (captured := network.ports_between(*ends)):
            first = network.name(port).replace(">", ",")
            raise ConfigError(f"--link: there is no link {link}; name two neighbours, as {first}")
    run = FabricRun(scenario, captured)
    click.echo(shown.as_json(run) if as_json else shown.as_text(run))
    if report:
        write_page(
            report, shown.as_page(run, run_of(click.get_current_context(), trace=str(trace or "")))
        )
    if pcap:
        try:
            pcap.write_bytes(b"".join(run.simulation.captured()))
        except OSError as error:
            raise ConfigError(f"{pcap}: {error.strerror}; name another file") from error
    if not run.is_done.all():
        raise click.exceptions.Exit(1)


@fabric.command()
@click.option("--listen", default="127.0.0.1:50058", help="TCP address; port 0 takes a free one.")
@click.option("--ports", default=_USUAL.ports, help="Number of ports.")
@click.option("--gbps", default=_USUAL.gbps, help="Rate of each port in Gb/s.")
@click.option(
    "--pfc",
    default=",".join(_USUAL.pfc),
    help="The lossless priorities, a mask of mlnx_qos, or off.",
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="NAME=VALUE",
    help="A key of a scenario's section switch, such as buffer_bytes=2MiB.",
)
@click.option("--json", "as_json", is_flag=True, help="Print lines of JSON, at last all counters.")
def switch(settings: tuple[str, ...], as_json: bool, **values: object) -> None:
    """Run one switch until Ctrl-C, and print its totals when they change.

    NICs attach by their option switch. Anybody who reaches the address can attach. Its timing
    depends on this machine's load, so judge times only with simulate.
    """
    if click.get_current_context().get_parameter_source("pfc") is ParameterSource.DEFAULT:
        del values["pfc"]  # a profile may have its own
    values |= _changes(settings)
    chosen = LiveSwitchSettings.of(values, "command line")
    is_over, told = threading.Event(), None
    with closing(LiveSwitch(chosen)) as running:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: is_over.set())
        ready = f"switch at {running.address}; attach with --switch {running.address}"
        click.echo(json.dumps({"switch": running.address}) if as_json else ready)
        is_last = False
        while not is_last:
            is_last = is_over.wait(_TELL_EVERY_S)
            if (totals := running.totals()) != told:
                told, text = totals, ", ".join(map(" ".join, shown.figure_rows(totals)))
                click.echo(json.dumps(totals) if as_json else text)
        if as_json:
            click.echo(json.dumps({"ports": running.counters()}))
