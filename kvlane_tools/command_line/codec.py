"""``kvlane codec``: the tables of the steps ``fast`` and ``strong``, and what each step costs."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dpu_agent.base.report.line_chart import as_svg
from dpu_agent.base.report.page import check_can_write, write_page
from dpu_agent.base.report.units import bytes_text
from dpu_agent.offload.calibration.files import read_tables, write_tables
from dpu_agent.offload.calibration.tables import SUFFIX, Tables
from kvlane.base.text.plain_text import plain_text
from kvlane.codecs.cache_layout import model_name
from kvlane.codecs.steps import COMPRESS, FAST, KIND_OF, QUANTISE, STRONG, calibrated_step
from kvlane.errors import ConfigError
from kvlane.limits import MAX_CODEC_CONTEXTS, MAX_CODEC_TOKENS, MAX_LOSSY_PASSES
from kvlane_tools.codec import report
from kvlane_tools.codec.fitting import BLOCK_TOKENS
from kvlane_tools.codec.passages import passages_of
from kvlane_tools.codec.rivals import RIVALS
from kvlane_tools.command_line import options

if TYPE_CHECKING:
    from kvlane_tools.codec.model import TriedModel

_STEPS = "zstd,fp8-e4m3,fp8-e5m2,int8,int4,fast,strong,differences,sensing"
_FITTED_CONTEXTS, _TELL_EVERY_S = 24, 5.0
_CONTEXTS = click.IntRange(1, MAX_CODEC_CONTEXTS)
_texts = click.option(
    "--text",
    "texts",
    multiple=True,
    type=click.Path(path_type=Path),
    help="A text file, or a folder of them.  [default: this Python's manuals and code]",
)
_tokens = click.option(
    "--tokens",
    default=1024,
    type=click.IntRange(2 * BLOCK_TOKENS, MAX_CODEC_TOKENS),
    callback=lambda _context, _option, tokens: tokens - tokens % BLOCK_TOKENS,
    help=f"Tokens of a context, in whole blocks of {BLOCK_TOKENS}.",
)


@click.group()
def codec() -> None:
    """Fit a model's tables for the steps fast and strong, and compare all lossy steps."""


def _teller() -> Callable[[str], None]:
    due_s = time.monotonic() + _TELL_EVERY_S

    def tell(text: str) -> None:
        nonlocal due_s
        if time.monotonic() >= due_s:
            due_s = time.monotonic() + _TELL_EVERY_S
            print(text, file=sys.stderr, flush=True)

    return tell


def _load(name: str, texts: tuple[Path, ...]) -> TriedModel:
    if name.startswith(("/", ".")) and not Path(name).is_dir():
        raise ConfigError(f"{name} is no folder; name a model's folder, or its name on the hub")
    if texts:
        next(passages_of(texts, BLOCK_TOKENS), None)  # a wrong path costs no loading
    try:
        from kvlane_tools.codec.model import TriedModel
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"this command needs {error.name}; install kvlane with the extra codec"
        ) from None
    return TriedModel(name)


def _usual_path(model: str) -> Path:
    return Path(f"{model_name(model) or 'model'}{SUFFIX}")


@codec.command()
@click.argument("model")
@click.option("--output", "-o", type=options.FILE, help=f"[default: the model's name{SUFFIX}]")
@_texts
@click.option("--contexts", default=_FITTED_CONTEXTS, type=_CONTEXTS, help="Contexts to fit to.")
@_tokens
@click.option("--fast-only", is_flag=True, help="Leave out the large tables of the strong step.")
def calibrate(
    model: str,
    output: Path | None,
    texts: tuple[Path, ...],
    contexts: int,
    tokens: int,
    fast_only: bool,
) -> None:
    """Fit tables for MODEL, a name on the hub or a folder, and write them into one file."""
    check_can_write(output := output or _usual_path(model))
    if output.exists():
        raise ConfigError(f"{output} exists, and stored blocks may need it; name another --output")
    tried = _load(model, texts)
    from kvlane_tools.codec.calibration import calibrate as fit

    write_tables(output, tables := fit(tried, texts, contexts, tokens, fast_only, _teller()))
    named = "" if output.suffix == SUFFIX else f", under a name that ends in {SUFFIX}"
    click.echo(
        f"{plain_text(str(output))}: tables {tables.id.hex()}, {bytes_text(len(tables.raw))}. Put "
        f"the file into each agent's offload.tables_directory{named}."
    )


def _steps_in(text: str) -> list[str]:
    steps = list(dict.fromkeys(text.lower().replace(",", " ").split()))
    for step in steps or [""]:
        passes = [] if step in RIVALS else step.split("+")
        are_known = (calibrated_step(e) or KIND_OF.get(e) in (QUANTISE, COMPRESS) for e in passes)
        if len(passes) > MAX_LOSSY_PASSES or not all(are_known):
            raise ConfigError(f"--steps has {step!r}; list some of {_STEPS},strong:7,fast+strong")
    return steps


def _needs_strong(step: str) -> bool:
    return STRONG in step or step == "sensing"


def _require_fit(tables: Tables, tried: TriedModel, needs_strong: bool) -> None:
    header, layout = tables.header, tried.layout
    cause = header.misfit(STRONG if needs_strong else FAST, layout)
    if not header.is_for(layout) or header.rotation != layout.rotation:
        cause = f"they are for {header.model!r} with the rotation {header.rotation}"
    if cause:
        raise ConfigError(f"the tables do not fit, as {cause}; name other --tables or --steps")


@codec.command()
@click.argument("model")
@click.option(
    "--tables",
    "path",
    type=options.FILE,
    help="The file of calibrate.  [default: its usual one, or else tables fitted now]",
)
@click.option("--steps", "listed", default=_STEPS, help="Also such as strong:7 and fast+strong.")
@_texts
@click.option("--contexts", default=32, type=_CONTEXTS, help="Contexts to try.")
@_tokens
@click.option(
    "--answer-tokens", default=96, type=click.IntRange(1, 1024), help="Tokens of each answer."
)
@click.option("--answers", default=1, type=click.IntRange(0), help="Free answers to print.")
@click.option("--chart", type=options.FILE, help="Write the chart to this SVG file too.")
@options.as_json
@click.option("--markdown", "as_markdown", is_flag=True, help="Print only a Markdown table.")
def compare(  # noqa: PLR0913 - one for each option
    model: str,
    path: Path | None,
    listed: str,
    texts: tuple[Path, ...],
    contexts: int,
    tokens: int,
    answer_tokens: int,
    answers: int,
    chart: Path | None,
    as_json: bool,
    as_markdown: bool,
) -> None:
    """Show what each step saves for MODEL, what it does to the text, and how fast it decodes."""
    if as_json and as_markdown:
        raise click.UsageError("--json and --markdown exclude each other")
    steps, tell = _steps_in(listed), _teller()
    if chart and chart.suffix != ".svg":
        raise ConfigError(f"--chart is {chart}; name a file that ends in .svg")
    if chart:
        check_can_write(chart)
    path = path or (_usual_path(model) if _usual_path(model).exists() else None)
    tables, tried = path and read_tables(path), _load(model, texts)
    from kvlane_tools.codec.calibration import calibrate as fit
    from kvlane_tools.codec.comparison import Comparison

    if tables and not tables.header.reach and listed == _STEPS:
        steps = [step for step in steps if not _needs_strong(step)]
    needs_strong = any(map(_needs_strong, steps))
    if not tables:
        tables = fit(tried, texts, min(contexts, _FITTED_CONTEXTS), tokens, not needs_strong, tell)
    _require_fit(tables, tried, needs_strong)
    with closing(Comparison(tried, tables, tell)) as comparison:
        comparison.prepare(texts, contexts, tokens, answer_tokens)
        rows = list(comparison.figures(steps, answers))
        originals = comparison.original_answers(answers)
    if as_json:
        click.echo(json.dumps([*map(asdict, rows)], indent=2))
    else:
        click.echo(
            report.as_markdown(rows) if as_markdown else report.as_text(model, rows, originals)
        )
    if chart:
        write_page(chart, as_svg(report.as_chart(model, rows)))
