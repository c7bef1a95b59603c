"""``kvlane plan``: simulate a trace's hit rates by policy and capacity."""

from __future__ import annotations

import json
import re
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path

import click
from rich.console import Console
from rich.markup import escape
from rich.progress import Progress
from rich.table import Table

from dpu_agent.base.report.run import RunCommand, run_of
from dpu_agent.base.report.units import bytes_text
from dpu_agent.base.tier_sizes import DRAM, NVME
from dpu_agent.cache.shape import StoreShape, longest_block_bytes
from kvlane.base.text.byte_sizes import parse_bytes
from kvlane.base.text.plain_text import plain_text
from kvlane.errors import ConfigError
from kvlane.kernels.jit.ahead import compile_sets
from kvlane.kernels.warm_ups import PLAN, VIRTUAL_REPLAY, policy_sets
from kvlane.trace import TraceReader
from kvlane.trace.files import traces_title
from kvlane.trace.options import time_unit_option, traces_argument
from kvlane_tools.command_line import options
from kvlane_tools.planning.accesses import flatten
from kvlane_tools.planning.answers import AUTO, with_answers
from kvlane_tools.planning.hierarchy import VirtualTier, usable_blocks
from kvlane_tools.planning.planner import PlannedRate, plan_rates, policy_names
from kvlane_tools.planning.sizing import compare_policies
from kvlane_tools.report.terminal import cell, figures_table

MAX_CAPACITY_BLOCKS = 1 << 28
"""More blocks than one agent keeps, and few enough for the policies' 4-byte slot links."""
_USUAL_BLOCK_TOKENS = 512
_THOUSANDS = re.compile(r"[1-9]\d{0,2}(?:,\d{3})+", re.ASCII)
"""A number with thousands separators, which looks like a list of small capacities."""
_LIST_OF_THOUSANDS = re.compile(r"(?:\d{1,3},)+\d{3},\d{1,2}(?:,\d{1,3})*,\d{3}", re.ASCII)
"""Several such numbers, as in 6,553,13,107."""
_SEPARATOR = re.compile(r",(?=\d{3}\b)", re.ASCII)
_UNLIKELY_DIGITS = 9
"""A capacity with this many digits is at or near the limit, so a list is the likelier meaning."""


@click.command(cls=RunCommand)
@traces_argument
@options.compared
@click.option(
    "--capacities", required=True, help="Capacities in blocks or bytes: 1000,3000 or 4GiB,16GiB."
)
@click.option(
    "--block-bytes",
    metavar="SIZE",
    help="Size of a block, for capacities in bytes.  [default: a recording's]",
)
@click.option(
    "--memory",
    metavar="SIZE",
    help="Plan SSD tiers of these capacities below so much memory.  [default: plan memory alone]",
)
@options.save_answers
@time_unit_option
@options.as_json
def plan(
    traces: tuple[Path, ...],
    compared: str,
    capacities: str,
    block_bytes: str | None,
    time_unit: str | None,
    as_json: bool,
    memory: str | None = None,
    save_answers: str = AUTO,
) -> None:
    """Simulate a cache over TRACE and print its hit rates.

    TRACE has one JSON object per line. Only hash_ids, the blocks of a prompt, is required;
    time-aware policies also read timestamp (ms). Related formats and compressed files work too, and
    - is standard input. Several files, or a folder of them, are merged by time.

    hit_rate counts every cached block. prefix_hit_rate counts only those before a request's first
    miss, because an engine must recompute everything after it.
    """
    names = policy_names(compared)
    given_bytes = parse_bytes(block_bytes) if block_bytes else 0
    awaits_size = not block_bytes and (memory is not None or "B" in capacities.upper())
    caches = None if awaits_size else _caches(capacities, memory, given_bytes)  # fail early
    errors = Console(stderr=True)
    title = plain_text(traces_title(traces))
    with errors.status(escape(f"reading {title}")):
        reader = TraceReader(*traces, blocks_suffice=True, time_unit=time_unit)
        prompts = flatten(reader)
        tokens = reader.block_tokens(None, _USUAL_BLOCK_TOKENS).tokens
        accesses = with_answers(prompts, tokens, save_answers)
    block_size = given_bytes or reader.block_bytes()
    sizes, hierarchies = caches or _caches(capacities, memory, block_size)
    for remark in reader.remarks():
        click.echo(remark, err=True)
    compile_sets([VIRTUAL_REPLAY if hierarchies else PLAN, *policy_sets(names)])
    with Progress(console=errors, transient=True) as progress:
        task = progress.add_task("simulating", total=None)

        def show(rate: PlannedRate, total: int) -> None:
            text = f"{rate.policy}, {rate.capacity_blocks:,} blocks"
            progress.update(task, description=text, advance=1, total=total)

        if hierarchies:
            rates = compare_policies(accesses, hierarchies, names, show)
        else:
            rates = plan_rates(accesses, names, sizes, show)
    for tiers in hierarchies:
        click.echo(_usable_text(tiers), err=as_json)
    if as_json:
        click.echo(json.dumps([asdict(rate) for rate in rates], indent=2))
    else:
        run = run_of(click.get_current_context(), trace=title)
        console = Console()
        console.print(_table(rates))
        source = "as given" if given_bytes else "as recorded"
        size = f"has {bytes_text(block_size)}, {source}" if block_size else "may have any size"
        console.print(f"No model is assumed: a block {size}.", highlight=False)
        if not hierarchies:
            console.print(
                "Each capacity is memory, and all usable. For an SSD tier, give --memory."
            )
        told = ", ".join(f"{name} {value}" for name, value in run.rows())
        console.print(cell(told), soft_wrap=True)


def _caches(
    capacities: str, memory: str | None, size: int
) -> tuple[list[int], list[list[VirtualTier]]]:
    """Return the capacities in blocks, and with ``memory`` an agent's two tiers for each."""
    sizes = parse_capacities(_in_blocks(capacities, size, is_ssd=memory is not None))
    if memory is None:
        return sizes, []
    if not size:
        raise ConfigError("--memory needs the size of a block; give --block-bytes")
    blocks = parse_bytes(memory) // size
    if not 1 <= blocks <= MAX_CAPACITY_BLOCKS:
        raise ConfigError(
            f"--memory holds {blocks:,} blocks; give the bytes of 1 to {MAX_CAPACITY_BLOCKS:,}"
        )
    top = VirtualTier(DRAM, blocks, "lru", True, block_bytes=size)
    return sizes, [[top, VirtualTier(NVME, each, "lru", True, block_bytes=size)] for each in sizes]


def _usable_text(tiers: list[VirtualTier]) -> str:
    parts = (
        f"{usable_blocks(tiers, number):,} of {tier.capacity_blocks:,} in {tier.name}"
        for number, tier in enumerate(tiers)
    )
    return f"Usable blocks: {', '.join(parts)}. A block may be in both."


def _in_blocks(capacities: str, size: int, *, is_ssd: bool) -> str:
    """Replace each capacity that has a unit of bytes by its number of blocks."""
    words = capacities.split(",")
    if not any(is_size := [word.strip().upper().endswith("B") for word in words]):
        return capacities
    if not size:
        raise ConfigError(
            "--capacities has bytes, which need the size of a block; give --block-bytes"
        )
    pairs = zip(words, is_size, strict=True)
    return ", ".join(
        _blocks_in(word.strip(), size, is_ssd=is_ssd) if is_it else word for word, is_it in pairs
    )


def _blocks_in(capacity: str, block_bytes: int, *, is_ssd: bool) -> str:
    """Return the blocks that so much memory holds by default, or the raw blocks of an SSD tier."""
    if (nbytes := parse_bytes(capacity)) < block_bytes:
        raise ConfigError(f"--capacities: {capacity} holds no block of --block-bytes; raise it")
    if is_ssd:
        return str(nbytes // block_bytes)
    shape = StoreShape.of_tier(nbytes, longest_block_bytes(nbytes))
    return str(max(1, nbytes // shape.room_of(block_bytes)))


def _is_ambiguous(group: str) -> bool:
    """Return whether the commas may separate thousands. 100,200,500 rises, so it is a list."""
    if not (_THOUSANDS.fullmatch(group) or _LIST_OF_THOUSANDS.fullmatch(group)):
        return False
    parts = group.split(",")
    rises = ",0" not in group and all(int(a) < int(b) for a, b in pairwise(parts))
    return not (rises and sum(map(len, parts)) >= _UNLIKELY_DIGITS)


def parse_capacities(text: str) -> list[int]:
    """Parse a comma-separated list of block counts, or raise ``ConfigError``.

    Commas that may separate thousands cause a warning.
    """
    others = [group for group in re.split(r",\s+", text.strip()) if _is_ambiguous(group)]
    advice = "; ".join(
        f"if {group} has thousands separators, write {_SEPARATOR.sub('', group)}"
        for group in others
    )
    sizes: list[int] = []
    for part in text.split(","):
        word = part.strip()
        if not (word.isascii() and word.isdigit() and 1 <= int(word[:20]) <= MAX_CAPACITY_BLOCKS):
            raise ConfigError(
                f"--capacities: {word!r} is not a block count from 1 to {MAX_CAPACITY_BLOCKS}; "
                f"{advice or 'an example: 1000,3000,10000'}"
            )
        sizes.append(int(word))
    if advice:
        listed = ", ".join(map(str, sizes))
        click.echo(f"warning: --capacities is read as the list {listed}; {advice}", err=True)
    return list(dict.fromkeys(sizes))


def _table(rates: list[PlannedRate]) -> Table:
    figures = ["capacity, blocks", "hit rate", "prefix hit rate"]
    table = figures_table("Share of block accesses", ["policy"], figures)
    for rate in rates:
        shares = f"{rate.hit_rate:.4f}", f"{rate.prefix_hit_rate:.4f}"
        table.add_row(rate.policy, f"{rate.capacity_blocks:,}", *shares)
    return table
