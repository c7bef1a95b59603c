"""``kvlane bench NAME``: run one benchmark, all benchmarks, or one study."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from dpu_agent.base.report.page import check_can_write, write_page
from kvlane.base.settings.config import load_file
from kvlane.errors import ConfigError, KvlaneError
from kvlane_tools.bench.catalogue import BENCHES, STUDIES
from kvlane_tools.bench.ceiling.study import Ceilings
from kvlane_tools.bench.data_path import trace as requests
from kvlane_tools.bench.data_path.charts import Curves
from kvlane_tools.bench.features import conversations
from kvlane_tools.bench.full_tier import hits
from kvlane_tools.bench.gains import study as gains
from kvlane_tools.bench.gains.claims import GainsInputs
from kvlane_tools.bench.network import study as network
from kvlane_tools.bench.network.rows import NetworkRow, row_named
from kvlane_tools.bench.nic import fabric
from kvlane_tools.bench.paced import study as paced
from kvlane_tools.bench.ranks import connectors
from kvlane_tools.bench.report import FailedBench, Form, Report, show
from kvlane_tools.bench.storage import packing, policy, scale, ssd
from kvlane_tools.bench.workload import LINKS, PCIE
from kvlane_tools.command_line import bench_hits, options

ALL = "all"


_TRACED: dict[str, Callable[..., Report]] = {
    each.NAME: each.run for each in (requests, policy, packing, fabric, conversations)
}


@click.command()
@click.argument(
    "name",
    type=click.Choice(
        [ALL, *BENCHES, *STUDIES, hits.NAME, network.NAME, gains.NAME, connectors.NAME]
    ),
)
@click.option("--rounds", type=options.COUNT, default=5, help="Rounds; the median is reported.")
@click.option("--link", type=click.Choice(LINKS), default=PCIE, help="Link, unless NAME sets one.")
@click.option(
    "--trace",
    "traces",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Trace for trace, network, policy, hits, packing and fabric; sessions for "
    "conversations; any number of traces for gains.  [default: synthetic]",
)
@click.option("--inputs", type=options.FILE, help="YAML file with the model and prices for gains.")
@click.option("--html", type=options.FILE, help="Write the report of gains to this file too.")
@click.option("--only-gpu", is_flag=True, help="Run only the rows of gains for vLLM on a GPU.")
@click.option("--only-sessions", is_flag=True, help="Run only the rows of gains for AI agents.")
@click.option(
    "--only-paced",
    multiple=True,
    type=click.Choice([ALL, *paced.PARTS]),
    help="Run only this part of gains, at a GPU's pace; it can be repeated, and needs root.",
)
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
@click.option("--markdown", "as_markdown", is_flag=True, help="Print Markdown tables.")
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
    html: Path | None,
    only_gpu: bool,
    only_sessions: bool,
    only_paced: tuple[str, ...],
    blocks: tuple[int, ...],
    as_json: bool,
    as_markdown: bool,
    charts_folder: Path,
    rows: tuple[str, ...],
    parts: tuple[str, ...],
    **of_hits: Any,
) -> None:
    """Measure kvlane against a hardware limit or a peer system in the same run.

    Missing peers are reported; make bench-peers installs them. "all" leaves out eight studies:
    charts (block sizes and queue depths), breakdown (where the time of one RETRIEVE goes),
    first-start (from an empty cache to the first block), ceiling (the serial work that limits an
    agent with many cores), scale (terabytes on sparse files), hits (policies on a full SSD tier),
    network (TCP between network namespaces; it needs root) and gains (the claims made for a tier).
    """
    if as_json and as_markdown:
        raise click.UsageError("--json and --markdown exclude each other")
    form = Form.JSON if as_json else Form.MARKDOWN if as_markdown else Form.TEXT
    _check_owner(name, scale.NAME, "--blocks", blocks)
    _check_owner(name, network.NAME, "--row", rows)
    _check_owner(name, ssd.NAME, "--part", parts)
    _check_owner(name, gains.NAME, "--only-gpu", only_gpu)
    _check_owner(name, gains.NAME, "--only-sessions", only_sessions)
    _check_owner(name, gains.NAME, "--only-paced", only_paced)
    if only_gpu + only_sessions + bool(only_paced) > 1:
        raise click.UsageError("--only-gpu, --only-sessions and --only-paced exclude each other")
    bench_hits.check_options(name)
    if name == gains.NAME:
        _show_gains(rounds, traces, inputs, html, only_gpu, only_sessions, only_paced, form)
        return
    if name == connectors.NAME and inputs:
        python = load_file(GainsInputs, str(inputs), "--inputs").python()
        show(connectors.run(rounds, _say, python), form)
        return
    if inputs or html:
        raise click.UsageError(f"--inputs and --html are for {gains.NAME} only")
    if name == hits.NAME:
        show(bench_hits.run(traces, of_hits, _say), form)
        return
    if name in STUDIES:
        study = scale.run(rounds, _say, blocks) if blocks else STUDIES[name](rounds, _say)
        for path in study.write_svg(charts_folder) if isinstance(study, Curves) else ():
            _say(f"written: {path}")
        show(study, form)
        if isinstance(study, Ceilings) and study.failed:
            raise click.exceptions.Exit(1)
        return
    trace = traces[-1] if traces else None
    if name == network.NAME:
        report = network.run(rounds, _say, trace, _rows(rows or network.default_rows(trace)))
    elif parts:
        report = ssd.run(rounds, _say, parts=parts)
    else:
        report = _outcomes(name, trace, rounds, link)
    show(report, form)
    if report.failed:
        raise click.exceptions.Exit(1)


bench.params.extend(bench_hits.OPTIONS)


def _check_owner(name: str, owner: str, flag: str, value: object) -> None:
    if value and name != owner:
        raise click.UsageError(f"{flag} is for {owner} only")


def _rows(names: tuple[str, ...]) -> list[NetworkRow]:
    try:
        return [*map(row_named, dict.fromkeys(names))]
    except ConfigError as error:
        raise click.BadParameter(str(error), param_hint="--row") from error


def _show_gains(
    rounds: int,
    traces: tuple[Path, ...],
    inputs: Path | None,
    html: Path | None,
    only_gpu: bool,
    only_sessions: bool,
    only_paced: tuple[str, ...],
    form: Form,
) -> None:
    given = load_file(GainsInputs, str(inputs), "--inputs") if inputs else GainsInputs()
    if html:
        check_can_write(html)
    if only_gpu:
        found = gains.run_on_gpu(rounds, _say, given)
    elif only_sessions:
        found = gains.run_sessions(_say, given)
    elif only_paced:
        parts = paced.PARTS if ALL in only_paced else only_paced
        found = gains.run_paced(rounds, _say, traces, given, parts)
    else:
        found = gains.run(rounds, _say, traces, given)
    show(found, form)
    if html:
        write_page(html, found.as_page())


def _outcomes(name: str, trace: Path | None, rounds: int, link: str) -> Report:
    """Run one benchmark, or all."""
    report = Report()
    for each in BENCHES if name == ALL else [name]:
        _say(each)
        own_trace = None if (name, each) == (ALL, conversations.NAME) else trace
        report.extend(_outcome(each, own_trace, rounds, link))
    return report


def _outcome(name: str, trace: Path | None, rounds: int, link: str) -> Report:
    """Run a benchmark. A failure goes into the report, so that the other benchmarks still run."""
    try:
        if name in _TRACED and trace is not None:
            return _TRACED[name](rounds, _say, trace)
        return BENCHES[name](rounds, _say, link)
    except Exception as error:
        reason = (
            str(error) if isinstance(error, KvlaneError) else f"{type(error).__name__}: {error}"
        )
        _say(f"{name} failed: {reason}")
        return Report(failed=[FailedBench(name, reason)])


def _say(text: str) -> None:
    click.echo(text, err=True)
