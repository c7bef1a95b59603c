"""``kvlane size``: compute a model's blocks, and the settings that fit them."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import NamedTuple

import click

from dpu_agent.base.report.units import bytes_text
from dpu_agent.cluster.protocol.settings import SharedSettings
from dpu_agent.core.block_memory import block_index_bytes, member_block_bytes
from dpu_agent.segments.layout import padded
from kvlane.base.text.byte_sizes import parse_bytes
from kvlane.errors import ConfigError
from kvlane_tools.command_line import options
from kvlane_tools.model_size.blocks import CacheSize, StoredBlocks, size_of
from kvlane_tools.model_size.config_file import read_config
from kvlane_tools.model_size.groups import STATE
from kvlane_tools.model_size.heads import KvHeads
from kvlane_tools.model_size.layers import ELEMENT_BYTES, ModelLayers, layers_of
from kvlane_tools.model_size.serving import BLOCK_TOKENS, PROMPT_TOKENS, EngineSetup
from kvlane_tools.planning.log_shape import log_shape
from kvlane_tools.report.terminal import pairs_table, terminal_text

MAX_RANKS = 1024
MAX_BLOCK_TOKENS = 1 << 20
MAX_PROMPT_TOKENS = 1 << 30
MAX_CAPACITY_BYTES = 1 << 60


class _Files(NamedTuple):
    mean_block_bytes: int
    blocks: int
    index_bytes: int
    member_index_bytes: int
    usable_blocks: int
    """The readable blocks of a full tier; 0 if it is too small for an agent."""


@click.command()
@click.argument("model")
@click.option(
    "--engine",
    type=click.Choice(list(BLOCK_TOKENS), case_sensitive=False),
    default="vllm",
    help="The integration that stores the blocks.",
)
@click.option("--ranks", type=click.IntRange(1, MAX_RANKS), default=1, help="Tensor-parallel size.")
@click.option("--capacity", default="4GiB", metavar="SIZE", help="The agent's memory for blocks.")
@click.option("--nvme-capacity", metavar="SIZE", help="The SSD room of one agent, without parity.")
@click.option(
    "--kv-dtype",
    type=click.Choice(list(ELEMENT_BYTES), case_sensitive=False),
    help="The cache's element type.  [default: the engine's choice for the model]",
)
@click.option(
    "--block-tokens",
    type=click.IntRange(1, MAX_BLOCK_TOKENS),
    help="Tokens per block, chunk or page.  "
    f"[default: {', '.join(f'{name} {tokens}' for name, tokens in BLOCK_TOKENS.items())}, "
    "or what the model needs]",
)
@click.option(
    "--prompt-tokens",
    type=click.IntRange(1, MAX_PROMPT_TOKENS),
    default=PROMPT_TOKENS,
    help="The new tokens of a typical prompt. States and windows are stored once for each.",
)
@click.option("--pipeline", metavar="STEPS", help="The blocks' steps, such as int8,aes-256-gcm.")
@options.as_json
def size(  # noqa: PLR0913 - one for each option
    model: str,
    engine: str,
    ranks: int,
    capacity: str,
    nvme_capacity: str | None,
    kv_dtype: str | None,
    block_tokens: int | None,
    prompt_tokens: int,
    pipeline: str | None,
    as_json: bool,
) -> None:
    """Print the bytes of MODEL's tokens and blocks, and the settings to use.

    MODEL is a config.json, a model's folder, or a name such as Qwen/Qwen3-8B. A name is looked up
    in the Hugging Face cache; otherwise only its configuration is fetched. HF_HOME, HF_HUB_CACHE,
    HF_ENDPOINT, HF_TOKEN and HF_HUB_OFFLINE apply.

    An unknown model type with the usual fields gets an estimate, which is marked as such.
    """
    capacity_bytes = _bytes_of("--capacity", capacity)
    nvme_bytes = _bytes_of("--nvme-capacity", nvme_capacity) if nvme_capacity else 0
    setup = EngineSetup(
        engine,
        ranks,
        capacity_bytes,
        block_tokens or 0,
        kv_dtype or "",
        pipeline or "",
        prompt_tokens,
    )
    try:
        layers = layers_of(read_config(model))
    except ConfigError as error:
        raise ConfigError(f"{model}: {error}") from error
    cache = size_of(layers, setup)
    files = _files_for(cache.stored, nvme_bytes) if cache.stored and nvme_bytes else None
    if as_json:
        asked = {"engine": engine, "ranks": ranks, "capacity_bytes": capacity_bytes}
        asked |= {"nvme": files._asdict()} if files else {}
        facts = {"model": asdict(layers), "is_estimate": layers.is_estimate}
        click.echo(json.dumps(facts | asked | asdict(cache), indent=2))
        return
    title = f"{layers.model_type} with {engine} on {ranks} rank{'s' * (ranks > 1)}"
    title += " (estimate)" * layers.is_estimate
    rows = _rows(layers, setup, cache)
    if files:
        rows += [
            (f"blocks in {bytes_text(nvme_bytes)} of SSD", f"{files.blocks:,}"),
            ("  usable, including copies of memory", f"{files.usable_blocks:,}"),
            ("memory of their index with lru", bytes_text(files.index_bytes)),
            ("the same in a cluster", bytes_text(files.member_index_bytes)),
        ]
    click.echo(terminal_text(pairs_table(title, rows)), nl=False)
    if layers.is_estimate:
        click.echo(
            f"This is an estimate: kvlane does not know the type {layers.model_type}, and assumes "
            f"the usual attention. The engine's log names the real size of its blocks."
        )
    if cache.stored is None:
        click.echo(f"No settings: {cache.obstacle}")
        return
    click.echo("Settings:")
    for place, words in cache.stored.settings.items():
        click.echo(f"  {place + ':':16} {words}")
    if files:
        click.echo(f"  {'nvme tier:':16} --set nvme.mean_block_bytes={files.mean_block_bytes}")
    for note in cache.stored.notes:
        click.echo(note)


def _bytes_of(option: str, text: str) -> int:
    if (nbytes := parse_bytes(text)) > MAX_CAPACITY_BYTES:
        raise ConfigError(f"{option} is too large; give at most {bytes_text(MAX_CAPACITY_BYTES)}")
    return nbytes


def _files_for(stored: StoredBlocks, capacity_bytes: int) -> _Files:
    """Count with the shortest kind of block, so that the slots never run out."""
    block_bytes = min(stored.slot_bytes, *(padded(each.block_bytes) for each in stored.groups))
    blocks = capacity_bytes // block_bytes
    alone_bytes = block_index_bytes(["lru"])
    member_bytes = alone_bytes + member_block_bytes(SharedSettings().directory_replicas)
    log = log_shape(capacity_bytes, block_bytes)
    usable_blocks = log.usable_blocks if log else 0
    return _Files(block_bytes, blocks, blocks * alone_bytes, blocks * member_bytes, usable_blocks)


def _rows(layers: ModelLayers, setup: EngineSetup, cache: CacheSize) -> list[tuple[str, str]]:
    kinds = {
        "full": layers.full - sum(layers.compressed.values()),
        **{f"compressed by {ratio}": count for ratio, count in layers.compressed.items()},
        "with an indexer": layers.indexed,
        f"with a window of {layers.window_tokens:,}": layers.windowed,
        "recurrent": layers.recurrent,
        "shared": layers.shared,
    }
    heads = {"attention": layers.full_heads}
    if layers.windowed and layers.window_heads != layers.full_heads:
        heads["  with a window"] = layers.window_heads
    sizes = {
        "a token on each rank": cache.token_bytes,
        "  in windowed layers": cache.windowed_token_bytes,
        "a recurrent state on each rank": cache.state_bytes,
    }
    rows = [
        ("layers", ", ".join(f"{count} {kind}" for kind, count in kinds.items() if count)),
        *((name, f"{_heads_text(each)} in {cache.kv_dtype}") for name, each in heads.items()),
        *((name, _exact(nbytes)) for name, nbytes in sizes.items() if nbytes),
    ]
    if stored := cache.stored:
        sizes_of_blocks = {group.block_bytes for group in stored.groups if group.kind != STATE}
        rows += [
            (
                "a block" if len(sizes_of_blocks) == 1 else "the longest block",
                _exact(stored.block_bytes),
            ),
            ("its room in the agent", _exact(stored.slot_bytes)),
            (f"blocks for {stored.block_tokens:,} tokens", f"{stored.blocks:,}"),
            (f"tokens in {bytes_text(setup.capacity_bytes)}", f"{stored.capacity_tokens:,}"),
            (
                "  room of each, for all ranks",
                bytes_text(setup.capacity_bytes // stored.capacity_tokens),
            ),
        ]
    return rows


def _heads_text(heads: KvHeads) -> str:
    if not heads.value_dim:
        return f"a latent vector of {heads.key_dim}"
    values = f" (values of {heads.value_dim})" if heads.value_dim != heads.key_dim else ""
    return f"{heads.count} KV heads of {heads.key_dim}{values}"


def _exact(nbytes: int) -> str:
    return f"{nbytes:,} bytes ({bytes_text(nbytes)})"
