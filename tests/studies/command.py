"""``make bench ARGS=NAME``: run one study, or the quicker ones together."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from kvlane.base.settings.config import load_file
from kvlane.errors import ConfigError, KvlaneError
from kvlane_tools.bench.gains.claims import GainsInputs
from kvlane_tools.bench.report import FailedBench, Report, show
from kvlane_tools.bench.workload import LINKS, PCIE
from kvlane_tools.command_line import options
from kvlane_tools.command_line.bench import ALL, form_of, markdown_option, rounds_option, say
from kvlane_tools.command_line.main import FailedCommandError
from tests.studies import hits_options
from tests.studies.catalogue import BENCHES, STUDIES
from tests.studies.data_path import trace as requests
from tests.studies.data_path.charts import Curves
from tests.studies.features import conversations
from tests.studies.full_tier import hits
from tests.studies.network import study as network
from tests.studies.network.rows import NetworkRow, row_named
from tests.studies.nic import fabric
from tests.studies.ranks import connectors
from tests.studies.storage import packing, policy, scale, ssd

_TRACED: dict[str, Callable[..., Report]] = {
    each.NAME: each.run for each in (requests, policy, packing, fabric, conversations)
}


class _OneLineErrors(click.Command):
    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except KvlaneError as error:
            raise FailedCommandError(str(error)) from error


@click.command(cls=_OneLineErrors, context_settings={"show_default": True})
@click.argument(
    "name",
    type=click.Choice([ALL, *BENCHES, *STUDIES, hits.NAME, network.NAME, connectors.NAME]),
)
@rounds_option
@click.option("--link", type=click.Choice(LINKS), default=PCIE, help="Link, unless NAME sets one.")
@click.option(
    "--trace",
    "traces",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Trace for trace, network, policy, hits, packing and fabric; sessions for "
    "conversations.  [default: synthetic]",
)
@click.option("--inputs", type=options.FILE, help="YAML file with engine_python, for connectors.")
@click.option(
    "--blocks",
    multiple=True,
    type=click.IntRange(*scale.BLOCKS_RANGE),
    help="Blocks of 2 MiB for scale; each takes 400 bytes of disk and of memory.  "
    "[default: 200000, 2000000]",
)
@click.option(
    "--row",
    "rows",
    multiple=True,
    metavar="ROW",
    help="A row for network, such as delay-100x80KiB or chat-16k; it can be repeated.  "
    "[default: the calls with a target; with --trace, its rows too]",
)
@click.option(
    "--part",
    "parts",
    multiple=True,
    type=click.Choice(ssd.PARTS),
    help="A part of ssd; it can be repeated.  [default: all]",
)
@options.as_json
@markdown_option
@click.option(
    "--charts-folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("docs/charts"),
    help="Folder for the SVG files of the charts study.",
)
def bench(  # noqa: PLR0913 - one for each option
    name: str,
    rounds: int,
    link: str,
    traces: tuple[Path, ...],
    inputs: Path | None,
    blocks: tuple[int, ...],
    as_json: bool,
    as_markdown: bool,
    charts_folder: Path,
    rows: tuple[str, ...],
    parts: tuple[str, ...],
    **of_hits: Any,
) -> None:
    """Measure kvlane against a hardware limit or a peer system in the same run.

    Missing peers are reported; make bench-peers installs them. "all" leaves out the studies from
    charts on. The names gains and ceiling are passed on to kvlane bench.
    """
    form = form_of(as_json=as_json, as_markdown=as_markdown)
    _check_owner(name, scale.NAME, "--blocks", blocks)
    _check_owner(name, network.NAME, "--row", rows)
    _check_owner(name, ssd.NAME, "--part", parts)
    _check_owner(name, connectors.NAME, "--inputs", inputs)
    hits_options.check_options(name)
    if name == connectors.NAME:
        given = load_file(GainsInputs, str(inputs), "--inputs") if inputs else GainsInputs()
        show(connectors.run(rounds, say, given.python()), form)
        return
    if name == hits.NAME:
        show(hits_options.run(traces, of_hits, say), form)
        return
    if name in STUDIES:
        study = scale.run(rounds, say, blocks) if blocks else STUDIES[name](rounds, say)
        for path in study.write_svg(charts_folder) if isinstance(study, Curves) else ():
            say(f"written: {path}")
        show(study, form)
        return
    trace = traces[-1] if traces else None
    if name == network.NAME:
        report = network.run(rounds, say, trace, _rows(rows or network.default_rows(trace)))
    elif parts:
        report = ssd.run(rounds, say, parts=parts)
    else:
        report = _outcomes(name, trace, rounds, link)
    show(report, form)
    if report.failed:
        raise click.exceptions.Exit(1)


bench.params.extend(hits_options.OPTIONS)


def _check_owner(name: str, owner: str, flag: str, value: object) -> None:
    if value and name != owner:
        raise click.UsageError(f"{flag} is for {owner} only")


def _rows(names: tuple[str, ...]) -> list[NetworkRow]:
    try:
        return [*map(row_named, dict.fromkeys(names))]
    except ConfigError as error:
        raise click.BadParameter(str(error), param_hint="--row") from error


def _outcomes(name: str, trace: Path | None, rounds: int, link: str) -> Report:
    """Run one benchmark, or all."""
    report = Report()
    for each in BENCHES if name == ALL else [name]:
        say(each)
        own_trace = None if (name, each) == (ALL, conversations.NAME) else trace
        report.extend(_outcome(each, own_trace, rounds, link))
    return report


def _outcome(name: str, trace: Path | None, rounds: int, link: str) -> Report:
    """Run a benchmark. A failure goes into the report, so that the other benchmarks still run."""
    try:
        if name in _TRACED and trace is not None:
            return _TRACED[name](rounds, say, trace)
        return BENCHES[name](rounds, say, link)
    except Exception as error:
        reason = (
            str(error) if isinstance(error, KvlaneError) else f"{type(error).__name__}: {error}"
        )
        say(f"{name} failed: {reason}")
        return Report(failed=[FailedBench(name, reason)])
