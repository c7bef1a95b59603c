"""``kvlane bench``: what a tier gains on a user's system, and what limits its rate."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource
from rich.console import Console
from rich.progress import Progress

from dpu_agent.base.report.page import check_can_write, write_page
from kvlane.base.settings.config import load_file, parse_bytes
from kvlane.base.text.byte_sizes import format_bytes
from kvlane.base.text.plain_text import plain_text
from kvlane.errors import ConfigError
from kvlane.limits import MAX_BENCH_BLOCK_BYTES, MAX_BENCH_SIZES, MIN_BENCH_BLOCK_BYTES
from kvlane.transport.verbs.transports import TRANSPORTS
from kvlane_tools.bench.ceiling import study as ceilings
from kvlane_tools.bench.gains import study
from kvlane_tools.bench.gains.claims import GainsInputs
from kvlane_tools.bench.paced.study import PARTS
from kvlane_tools.bench.report import Form, show
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import NamedAgent, names_agent
from kvlane_tools.command_line.confirmation import confirm, yes_option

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


def _sizes(_context: click.Context, _option: click.Parameter, texts: Sequence[str]) -> list[int]:
    sizes = [*map(parse_bytes, texts)]
    fits = (MIN_BENCH_BLOCK_BYTES <= e <= MAX_BENCH_BLOCK_BYTES and not e % 256 for e in sizes)
    if len(sizes) > MAX_BENCH_SIZES or not all(fits):
        least, most = map(format_bytes, (MIN_BENCH_BLOCK_BYTES, MAX_BENCH_BLOCK_BYTES))
        raise click.BadParameter(
            f"pass up to {MAX_BENCH_SIZES} multiples of 256 bytes, from {least} to {most}"
        )
    return sizes


@click.group(cls=_Benchmarks, invoke_without_command=True, no_args_is_help=True)
@partial(names_agent, has_argument=False)
@click.option("--tenant", default="", help="Take this tenant's pipeline and quotas.")
@click.option(
    "--transport",
    type=click.Choice(TRANSPORTS),
    help="The way of the blocks.  [default: the agent's first that works]",
)
@click.option(
    "--block-bytes",
    "sizes",
    multiple=True,
    default=("16KiB", "256KiB", "2MiB", "16MiB"),
    metavar="BYTES",
    callback=_sizes,
    help="A size of blocks; it can be repeated.",
)
@click.option(
    "--output", type=options.FILE, help="The new report.  [default: kvlane-bench-TIME.json]"
)
@yes_option
def bench(
    agent: NamedAgent,
    tenant: str,
    transport: str | None,
    sizes: list[int],
    output: Path | None,
    yes: bool,
) -> None:
    """Measure a running agent from this host, in about a minute, or run a COMMAND.

    It asks before it evicts any block. Its own blocks count for no tenant, and are removed at the
    end. The project's other studies run in a clone, with make bench.
    """
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        if ParameterSource.COMMANDLINE in map(context.get_parameter_source, context.params):
            raise click.UsageError("these options measure a running agent; leave the COMMAND out")
        return
    from kvlane_tools.bench.target.trial import Trial  # it imports the driver

    target, tls_directory = agent.access()
    if (output := output or Path(time.strftime("kvlane-bench-%Y%m%d-%H%M%S.json"))).exists():
        raise ConfigError(f"{output} exists; name a new file with --output")
    check_can_write(output)
    driver = {"tls_directory": tls_directory, "transports": transport or ""}
    with ExitStack() as undo:
        trial = Trial(target, tenant, driver, sizes, undo)
        if (question := trial.question()) and not yes:
            confirm(question)
        trial.run(undo.enter_context(_progress()))
    click.echo(trial.report.as_text())
    write_page(output, trial.report.as_json() + "\n")
    click.echo(plain_text(f"wrote {output}"))


@contextmanager
def _progress() -> Iterator[Callable[[str, float], None]]:
    """Show a bar in a terminal, and else a line for each part."""
    if not (console := Console(stderr=True)).is_terminal:
        yield lambda part, _share: say(f"measuring {part}")
        return
    with Progress(console=console, transient=True) as bar:
        row = bar.add_task("", total=1)
        yield lambda part, share: bar.update(row, description=part, completed=share)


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
