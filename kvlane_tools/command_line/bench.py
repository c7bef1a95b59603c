"""``kvlane bench``: what a tier gains on a user's system, and what limits its rate."""

from __future__ import annotations

from pathlib import Path

import click

from dpu_agent.base.report.page import check_can_write, write_page
from kvlane.base.settings.config import load_file
from kvlane_tools.bench.ceiling import study as ceilings
from kvlane_tools.bench.gains import study
from kvlane_tools.bench.gains.claims import GainsInputs
from kvlane_tools.bench.paced.study import PARTS
from kvlane_tools.bench.report import Form, show
from kvlane_tools.command_line import options

ALL = "all"
rounds_option = click.option(
    "--rounds", type=options.COUNT, default=5, help="Rounds; the median is reported."
)
markdown_option = click.option(
    "--markdown", "as_markdown", is_flag=True, help="Print Markdown tables."
)


def form_of(*, as_json: bool, as_markdown: bool) -> Form:
    """Return the form that the options ask for."""
    if as_json and as_markdown:
        raise click.UsageError("--json and --markdown exclude each other")
    return Form.JSON if as_json else Form.MARKDOWN if as_markdown else Form.TEXT


def say(text: str) -> None:
    """Print progress."""
    click.echo(text, err=True)


class _Benchmarks(click.Group):
    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self.commands and not ctx.resilient_parsing:
            ctx.fail(f"No such benchmark {cmd_name!r}; in a clone, make bench runs the studies.")
        return self.commands.get(cmd_name)


@click.group(cls=_Benchmarks)
def bench() -> None:
    """Measure kvlane on your own system.

    The project's other studies run in a clone, with make bench.
    """


@bench.command()
@rounds_option
@options.as_json
@markdown_option
def ceiling(rounds: int, as_json: bool, as_markdown: bool) -> None:
    """Measure the serial work that limits an agent and a vLLM rank with many cores."""
    form = form_of(as_json=as_json, as_markdown=as_markdown)
    show(found := ceilings.run(rounds, say), form)
    if found.failed:
        raise click.exceptions.Exit(1)


@bench.command()
@rounds_option
@click.option(
    "--trace",
    "traces",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="A trace of requests; it can be repeated.  [default: synthetic]",
)
@click.option("--inputs", type=options.FILE, help="YAML file with the model and prices.")
@click.option("--html", type=options.FILE, help="Write the report to this file too.")
@click.option("--only-gpu", is_flag=True, help="Run only the rows for vLLM on a GPU.")
@click.option("--only-sessions", is_flag=True, help="Run only the rows for AI agents.")
@click.option(
    "--only-paced",
    multiple=True,
    type=click.Choice([ALL, *PARTS]),
    help="Run only this part, at a GPU's pace; it can be repeated, and needs root.",
)
@options.as_json
@markdown_option
def gains(  # noqa: PLR0913 - one for each option
    rounds: int,
    traces: tuple[Path, ...],
    inputs: Path | None,
    html: Path | None,
    only_gpu: bool,
    only_sessions: bool,
    only_paced: tuple[str, ...],
    as_json: bool,
    as_markdown: bool,
) -> None:
    """Test the claims that are made for a tier, with your model and traces."""
    form = form_of(as_json=as_json, as_markdown=as_markdown)
    if only_gpu + only_sessions + bool(only_paced) > 1:
        raise click.UsageError("--only-gpu, --only-sessions and --only-paced exclude each other")
    given = load_file(GainsInputs, str(inputs), "--inputs") if inputs else GainsInputs()
    if html:
        check_can_write(html)
    if only_gpu:
        found = study.run_on_gpu(rounds, say, given)
    elif only_sessions:
        found = study.run_sessions(say, given)
    elif only_paced:
        parts = PARTS if ALL in only_paced else only_paced
        found = study.run_paced(rounds, say, traces, given, parts)
    else:
        found = study.run(rounds, say, traces, given)
    show(found, form)
    if html:
        write_page(html, found.as_page())
