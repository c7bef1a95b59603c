"""``kvlane replay --virtual``: simulate a trace over tiers, report the result, and size tiers."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

import click
from click.core import ParameterSource
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from dpu_agent.base.report.page import check_can_write, write_page
from dpu_agent.base.report.run import Run, RunCommand, run_of
from dpu_agent.base.report.units import amount_text, bytes_text, ms_text, share_text
from dpu_agent.base.tier_sizes import DRAM, NVME, REMOTE, parse_policies, parse_tiers
from dpu_agent.cache.policy.registry import POLICIES
from dpu_agent.config import NvmeConfig
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from kvlane.base.text.byte_sizes import format_bytes, parse_bytes
from kvlane.base.text.plain_text import plain_text
from kvlane.errors import ConfigError
from kvlane.kernels.jit.ahead import compile_sets
from kvlane.kernels.warm_ups import VIRTUAL_REPLAY, policy_sets
from kvlane.trace import TraceReader
from kvlane.trace.files import traces_title
from kvlane.trace.options import block_tokens_option, time_unit_option, traces_argument
from kvlane_tools.command_line import options
from kvlane_tools.planning.accesses import flatten
from kvlane_tools.planning.answers import with_answers
from kvlane_tools.planning.hierarchy import VirtualPrefetch, VirtualTier, usable_blocks
from kvlane_tools.planning.planner import policy_names
from kvlane_tools.planning.profile import (
    DEFAULT_PROFILE,
    load_profile,
    shipped_profiles,
    with_block_tokens,
)
from kvlane_tools.planning.virtual_figures import as_figures
from kvlane_tools.planning.virtual_replay import (
    VirtualJob,
    VirtualReplay,
    remarks,
    replay_virtually,
)
from kvlane_tools.planning.virtual_report import as_page
from kvlane_tools.planning.wear import wear_rows
from kvlane_tools.report.terminal import figures_table, pairs_table
from kvlane_tools.report.words import tier_text

MAX_SCALE = 1e6
_KEEPING_COPIES = (DRAM, NVME, REMOTE)
"""Tiers that keep their copy of a promoted block, because demoting it again would cost more."""
_MOVES = {"hits": "served", "promoted": "promoted", "demoted": "demoted to", "copied": "copied"}
"""The label of each count that is shown in bytes."""
_DEFAULTS = NvmeConfig()


@click.command("replay --virtual", cls=RunCommand)
@traces_argument
@click.option(
    "--tier",
    "tiers",
    multiple=True,
    metavar="NAME=SIZE",
    required=True,
    help="A tier: hbm, dram, nvme or remote. Repeat the option, top tier first.",
)
@options.policy
@click.option(
    "--prefetch",
    default=_DEFAULTS.prefetch,
    type=click.Choice([mode.value for mode in PrefetchMode]),
    help="When to prefetch into the top tier, like nvme.prefetch. In virtual time match gains "
    "nothing, because matched blocks are retrieved at once.",
)
@click.option(
    "--prefetch-bytes-per-s",
    "prefetch_rate",
    default=str(format_bytes(_DEFAULTS.prefetch_bytes_per_s)),
    help="Rate limit for prefetching; 0 means no limit.",
)
@click.option(
    "--drive-writes-per-day",
    "budget",
    type=click.FloatRange(0, 1e6),
    default=0.0,
    help="Write budget of the SSD tier, like nvme.drive_writes_per_day; 0 means no limit.",
)
@options.compared
@click.option("--scales", default="0.25,0.5,1,2,4", help="Multiples of the tier sizes to compare.")
@click.option(
    "--profile",
    "profile_name",
    default=DEFAULT_PROFILE,
    help=f"Costs of memory and prefill: {', '.join(shipped_profiles())}, or a YAML file.",
)
@click.option(
    "--block-bytes",
    help="Size of a block.  [default: a recording's, else that of the profile's model]",
)
@block_tokens_option
@options.save_answers
@time_unit_option
@options.requests
@click.option(
    "--want-hit-rate",
    type=click.FloatRange(0, 1, min_open=True),
    help="Find the smallest capacity of each tier that reaches this hit rate.",
)
@click.option(
    "--worth-per-gib",
    type=click.FloatRange(0, min_open=True),
    help="Find the capacity of each tier beyond which another GiB gains less hit rate than this.",
)
@options.report
@options.as_json
def virtual_replay(  # noqa: PLR0913 - one argument for each option, as click passes them
    *,
    traces: tuple[Path, ...],
    tiers: tuple[str, ...],
    policies: tuple[str, ...],
    prefetch: str,
    prefetch_rate: str,
    budget: float,
    compared: str,
    scales: str,
    profile_name: str,
    block_bytes: str | int | None,
    block_tokens: int | None,
    save_answers: str,
    time_unit: str | None,
    limit: int | None,
    want_hit_rate: float | None,
    worth_per_gib: float | None,
    report: Path | None,
    as_json: bool,
) -> None:
    """Replay TRACE over tiers in virtual time, with the agent's policies but no payload.

    See kvlane replay --help for the format of TRACE. Several files are merged by time. Blocks are
    demoted when a tier is full, and promoted when a request needs them. The tables show other
    policies only if --policies names them; the report and the JSON have all by default.
    """
    reader, title = TraceReader(*traces, time_unit=time_unit), traces_title(traces)
    if report is not None:
        check_can_write(report, *reader.files)
    # This checks the options before a long trace is read.
    lowest = _with_budget(virtual_tiers(tiers, policies, 1), budget)[-1]
    profile = load_profile(profile_name)
    given_bytes = None if block_bytes is None else _parse_size("--block-bytes", block_bytes)
    if given_bytes == 0:
        raise ConfigError("--block-bytes must be at least 1")
    names, factors = policy_names(compared), parse_scales(scales)
    origin = click.get_current_context().get_parameter_source("compared")
    shown = names if origin is ParameterSource.COMMANDLINE else [lowest.policy]
    names = names if as_json or report else shown
    rate = _parse_size("--prefetch-bytes-per-s", prefetch_rate)
    compile_sets([VIRTUAL_REPLAY, *policy_sets(names)])
    with Console(stderr=True).status(escape(f"reading {plain_text(title)}")) as status:
        prompts = flatten(islice(reader, limit))
        tokens = reader.block_tokens(block_tokens, profile.model.block_tokens)
        accesses = with_answers(prompts, tokens.tokens, save_answers)
        profile = with_block_tokens(profile, tokens.tokens)
        size = given_bytes or reader.block_bytes() or profile.model.block_bytes
        chosen = _with_budget(virtual_tiers(tiers, policies, size), budget)
        job = VirtualJob(
            trace=title,
            tiers=chosen,
            block_bytes=size,
            profile=profile,
            profile_name=profile_name,
            policies=tuple(names),
            scales=factors,
            prefetch=VirtualPrefetch(PrefetchMode(prefetch), rate, size),
            wanted_hit_rate=want_hit_rate,
            least_gain_per_gib=worth_per_gib,
            given_bytes={tier.name: tier.capacity_bytes for tier in parse_tiers(tiers)},
            run=_run(title, chosen),
            size_origin="given" if given_bytes else "recorded" if reader.block_bytes() else "",
            trace_remarks=(*reader.remarks(), *filter(None, [tokens.remark])),
        )
        replay = replay_virtually(accesses, job, status.update)
    _print_result(replay, shown, as_json=as_json)
    if report is not None:
        write_page(report, as_page(replay))


def _run(title: str, tiers: Sequence[VirtualTier]) -> Run:
    policy = ", ".join(f"{tier_text(tier.name)} {tier.policy}" for tier in tiers)
    context = click.get_current_context()
    return run_of(context, trace=title, target="virtual time", policy=policy)


def _print_result(replay: VirtualReplay, policies: Sequence[str], *, as_json: bool) -> None:
    for remark in remarks(replay):
        click.echo(remark, err=True)
    if as_json:
        click.echo(json.dumps(as_figures(replay)))
        return
    console = Console()
    console.print(_totals_table(replay), _tier_table(replay), _curve_table(replay, policies))
    if replay.least or replay.worthwhile:
        console.print(_sizing_table(replay))
    click.echo(plain_text(replay.job.assumptions()))


def _parse_size(option: str, text: str | int) -> int:
    try:
        return parse_bytes(text)
    except ConfigError as error:
        raise ConfigError(f"{option}: {error}") from error


def parse_scales(text: str) -> tuple[float, ...]:
    """Parse a comma-separated list of positive factors."""
    scales = []
    for part in text.split(","):
        try:
            scale = float(part)
        except ValueError:
            scale = 0.0
        if not 0 < scale <= MAX_SCALE:
            raise ConfigError(
                f"--scales: {part.strip()!r} is not a factor in (0, {MAX_SCALE:g}]; write 0.5,1,2"
            )
        scales.append(scale)
    return tuple(dict.fromkeys(scales))


def virtual_tiers(
    tiers: Sequence[str], policies: Sequence[str], block_bytes: int
) -> tuple[VirtualTier, ...]:
    """Convert --tier and --policy to tiers sized in blocks, or raise ``ConfigError``."""
    sizes = parse_tiers(tiers)
    policy_of = parse_policies(policies, [size.name for size in sizes])
    for policy in policy_of.values():
        if policy not in POLICIES:
            raise ConfigError(
                f"--policy: unknown policy {policy!r}; one of {', '.join(sorted(POLICIES))}"
            )
    found = []
    for size in sizes:
        if size.place:
            raise ConfigError(
                f"--tier {size.name}: a simulation uses no folder; omit {size.place!r}"
            )
        if size.capacity_bytes < block_bytes:
            raise ConfigError(
                f"--tier {size.name}: {bytes_text(size.capacity_bytes)} is less than one block of "
                f"{bytes_text(block_bytes)}; enlarge it, or give --block-bytes"
            )
        capacity_blocks = size.capacity_bytes // block_bytes
        keeps_copies = size.name in _KEEPING_COPIES
        policy = policy_of[size.name]
        found.append(
            VirtualTier(size.name, capacity_blocks, policy, keeps_copies, block_bytes=block_bytes)
        )
    return tuple(found)


def _with_budget(tiers: tuple[VirtualTier, ...], budget: float) -> tuple[VirtualTier, ...]:
    if math.isnan(budget):
        raise ConfigError("--drive-writes-per-day is not a number; write such as 0.6")
    if budget and NVME not in [tier.name for tier in tiers[1:]]:
        raise ConfigError("--drive-writes-per-day needs --tier nvme=SIZE below a tier in memory")
    return tuple(replace(e, drive_writes_per_day=budget) if e.name == NVME else e for e in tiers)


def _totals_table(replay: VirtualReplay) -> Table:
    outcome, prefill = replay.outcome, replay.prefill
    left = prefill.tokens_left
    rows = [
        ("requests", f"{len(replay.accesses.request_ends):,}"),
        ("blocks asked for", f"{outcome.total('asked'):,}"),
        ("hit rate", share_text(outcome.hit_rate)),
        ("prefix hit rate", share_text(outcome.prefix_hit_rate)),
        ("stored, but after a miss", f"{outcome.total('stranded'):,}"),
        ("blocks left without their prefix", f"{outcome.total('orphaned'):,}"),
        ("blocks left in several tiers", f"{outcome.duplicated_blocks:,}"),
        *_prefetch_rows(replay),
        *(wear_rows(replay.wear) if replay.wear else ()),
        ("prefill tokens saved", f"{prefill.tokens_saved:,} of {prefill.tokens_asked:,}"),
        ("operations saved", amount_text(prefill.flops_saved, "FLOP")),
        ("tokens left P50 / P90 / P99", f"{left.p50:,.0f} / {left.p90:,.0f} / {left.p99:,.0f}"),
    ]
    return pairs_table("replay in virtual time", [*rows, *replay.job.run.rows()])


def _prefetch_rows(replay: VirtualReplay) -> list[tuple[str, str]]:
    outcome, prefetch = replay.outcome, replay.job.prefetch
    if prefetch.mode is not PrefetchMode.NEXT_TURN:
        return []
    counts = {
        "prefetched": outcome.total("prefetched"),
        "prefetch useful": outcome.total("prefetch_useful"),
        "prefetch wasted": outcome.total("prefetch_wasted"),
        "prefetch open": outcome.prefetch_open,
    }
    rows = [
        (name, f"{count:,} ({bytes_text(count * prefetch.block_bytes)})")
        for name, count in counts.items()
    ]
    accuracy = outcome.prefetch_accuracy
    return [
        *rows,
        ("prefetch skipped", f"{outcome.total('prefetch_skipped'):,}"),
        ("prefetch accuracy", "-" if accuracy is None else share_text(accuracy)),
    ]


def _tier_table(replay: VirtualReplay) -> Table:
    """Tabulate with one column per tier, because the figures are too many for one row."""
    table = Table("", title="tiers, top first")
    size, outcome = replay.job.block_bytes, replay.outcome
    columns = []
    for number, (tier, loads) in enumerate(zip(replay.job.tiers, replay.loads, strict=True)):
        table.add_column(tier_text(tier.name), justify="right")
        hits = outcome.of_tier(number, "hits")
        moved = [outcome.of_tier(number, name) for name in _MOVES]
        columns.append(
            (
                tier.policy,
                replay.job.size_text(tier),
                f"{tier.capacity_blocks:,}",
                f"{usable_blocks(replay.job.tiers, number):,}",
                share_text(hits / outcome.total("asked")),
                *(bytes_text(blocks * size) for blocks in moved),
                ms_text(loads.spread.p50),
                ms_text(loads.spread.p99),
            )
        )
    names = ("policy", "capacity", "blocks", "usable blocks", "hits", *_MOVES.values())
    for row in zip((*names, "load P50", "load P99"), *columns, strict=True):
        table.add_row(*row)
    return table


def _curve_table(replay: VirtualReplay, policies: Sequence[str]) -> Table:
    figures = ["capacity of all tiers", "blocks", "hit rate", "prefix hit rate"]
    table = figures_table("hit rates by policy of the lowest tier", ["policy"], figures)
    for point in (each for each in replay.points if each.policy in policies):
        size = bytes_text(point.capacity_blocks * replay.job.block_bytes)
        rates = share_text(point.hit_rate), share_text(point.prefix_hit_rate)
        table.add_row(point.policy, size, f"{point.capacity_blocks:,}", *rates)
    return table


def _sizing_table(replay: VirtualReplay) -> Table:
    table = figures_table(
        "how large should it be", ["tier", "question"], ["capacity", "blocks", "hit rate there"]
    )
    size = replay.job.block_bytes
    for least in replay.least:
        tier = tier_text(least.tier)
        question = f"reaches a hit rate of {share_text(least.wanted_hit_rate)}"
        if least.reached is None:
            table.add_row(tier, question, "none", "-", f"at most {share_text(least.most_hit_rate)}")
        else:
            blocks = least.reached.capacity_blocks
            found = (bytes_text(blocks * size), f"{blocks:,}", share_text(least.reached.hit_rate))
            table.add_row(tier, question, *found)
    for worth in replay.worthwhile:
        tier = tier_text(worth.tier)
        question = f"another GiB gains less than {100 * worth.least_gain_per_gib:g}%"
        if worth.capacity_blocks is None or worth.hit_rate is None:
            table.add_row(tier, question, "from the start", "-", "-")
        else:
            blocks = worth.capacity_blocks
            beyond = f"beyond {bytes_text(blocks * size)}"
            table.add_row(tier, question, beyond, f"{blocks:,}", share_text(worth.hit_rate))
    return table
