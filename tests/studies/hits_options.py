"""The options of ``make bench ARGS=hits``."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dpu_agent.base.tier_sizes import DRAM, NVME, TierSize
from kvlane.errors import ConfigError
from kvlane.trace import read_trace
from kvlane_tools.bench.agent_sessions import read_sessions
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.command_line import options
from kvlane_tools.command_line.replay_tiers import lacking_room
from kvlane_tools.replay.chat import CHAT_REQUESTS, chat_requests
from tests.studies.full_tier import hits, prompts

_MAX_BLOCKS = 10_000_000


def _count(flag: str, least: int, most: int, default: int, meaning: str) -> click.Option:
    kind = click.IntRange(least, most)
    return click.Option([flag], type=kind, default=default, help=f"For hits: {meaning}.")


OPTIONS = (
    click.Option(
        ["--policies"],
        default="lru,reuse",
        help="For hits: policies of the SSD, separated by commas. Memory has lru, unless one is "
        "written as MEMORY/SSD.",
    ),
    click.Option(
        ["--sessions"],
        type=options.FILE,
        help="For hits: sessions of kv-cache-tester, instead of --trace.",
    ),
    _count("--passes", 1, 100, 1, "repetitions of the prompts, each with new keys"),
    _count("--block-kib", 4, 16_384, 64, "size of a block"),
    _count("--memory-blocks", 16, _MAX_BLOCKS, 1024, "capacity of the agent's memory"),
    _count("--ssd-blocks", 256, _MAX_BLOCKS, 16_384, "capacity of its SSD tier"),
    _count("--engine-blocks", 0, _MAX_BLOCKS, 0, "capacity of the engine's own LRU cache"),
    _count("--prompts-per-s", 0, 100_000, 0, "limit of the rate, or 0 for none"),
)


def check_options(name: str) -> None:
    """Raise ``click.UsageError`` if another benchmark was given one of these options."""
    if name == hits.NAME:
        return
    context = click.get_current_context()
    for option in OPTIONS:
        if context.get_parameter_source(str(option.name)) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{option.opts[0]} is for {hits.NAME} only")


def run(traces: Sequence[Path], given: dict[str, Any], progress: Progress) -> hits.HitsTable:
    """Run the study with the values of ``OPTIONS``."""
    if len(traces) + bool(given["sessions"]) > 1:
        raise click.UsageError(f"{hits.NAME} takes one file; give one --trace, or --sessions")
    block_bytes = given["block_kib"] << 10
    size = hits.HitsSize(
        block_bytes,
        given["memory_blocks"],
        given["ssd_blocks"],
        given["engine_blocks"],
        given["prompts_per_s"],
    )
    memory = TierSize(DRAM, size.memory_blocks * block_bytes)
    if lacking := lacking_room([memory, TierSize(NVME, size.ssd_blocks * block_bytes)]):
        raise ConfigError(f"the agent needs {lacking}; lower --block-kib or the capacities")
    if given["sessions"]:
        chains = prompts.of_sessions(read_sessions(given["sessions"]), given["passes"])
    elif traces:
        chains = prompts.of_requests(read_trace(traces[0], blocks_suffice=True), given["passes"])
    else:
        chains = prompts.of_requests(islice(chat_requests(1), CHAT_REQUESTS), given["passes"])
    return hits.run(chains, [name.strip() for name in given["policies"].split(",")], size, progress)
