"""Computes the blocks that each integration stores for a model, and their room. Sans-IO."""

from __future__ import annotations

from dataclasses import dataclass, replace

from dpu_agent.base.report.units import bytes_text
from dpu_agent.cache.shape import StoreShape, longest_block_bytes
from dpu_agent.offload.calibrated_head import HEAD_BYTES
from dpu_agent.offload.frames import Recipe
from kvlane.base.text.byte_sizes import format_bytes
from kvlane.codecs.run import output_bound
from kvlane.codecs.steps import (
    DTYPES,
    ENCRYPT,
    QUANTISE,
    STRONG,
    Step,
    calibrated_step,
    is_custom,
    needs_tables,
    nominal_bits,
    parse_pipeline,
)
from kvlane.errors import ConfigError
from kvlane.limits import MAX_BLOCK_BYTES
from kvlane_tools.model_size import families
from kvlane_tools.model_size.groups import (
    FULL,
    STATE,
    WINDOW,
    BlockGroup,
    groups_of,
    hit_tokens_of,
    vllm_block_tokens,
)
from kvlane_tools.model_size.layers import ModelLayers
from kvlane_tools.model_size.rank_cache import RankCache, is_packed, rank_cache_of
from kvlane_tools.model_size.serving import BLOCK_TOKENS, EngineSetup, settings_of

_PAGE_BYTES = 4096
_DEFAULT_GROUP = 128
"""The elements that share a scale in a namespace without ``head_dim``."""


@dataclass(frozen=True, slots=True)
class StoredBlocks:
    """An integration's blocks in an agent, and the settings that give them."""

    block_tokens: int
    block_bytes: int
    """The longest block of keys and values."""
    blocks: int
    """The blocks that hold ``block_tokens`` tokens, over all ranks."""
    slot_bytes: int
    """The room that this block takes."""
    capacity_tokens: int
    settings: dict[str, str]
    notes: list[str]
    groups: list[BlockGroup]
    """One rank's blocks."""
    prompt_tokens: int
    """``capacity_tokens`` counts one state and one window for so many tokens; else it is 0."""


@dataclass(frozen=True, slots=True)
class CacheSize:
    """One rank's cache. ``stored`` is None if ``obstacle`` names a reason."""

    kv_dtype: str
    token_bytes: int
    windowed_token_bytes: int
    """The part of ``token_bytes`` that a hit needs only for the last window."""
    state_bytes: int
    stored: StoredBlocks | None
    obstacle: str


def size_of(model: ModelLayers, setup: EngineSetup) -> CacheSize:
    """Size a model's cache; raise ``ConfigError`` if the model cannot be served that way."""
    if is_custom(step := parse_pipeline(setup.pipeline).get(QUANTISE, "")):
        raise ConfigError(f"the sizes that the custom step {step} makes are unknown; leave it out")
    engine = "vllm" if model.model_type in families.ONLY_IN_VLLM else setup.engine
    cache = rank_cache_of(model, engine, setup.ranks, setup.kv_dtype)
    if setup.engine == "transformers" and setup.ranks > 1:
        raise ConfigError("the transformers integration has one rank; omit --ranks")
    usual = families.VLLM_BLOCK_TOKENS.get(model.model_type, BLOCK_TOKENS[engine])
    # vLLM's groups have the layers of every model, so they give a token's bytes for all engines.
    groups = groups_of(model, cache, "vllm", usual)
    full, windowed = _token_bytes(groups, FULL), _token_bytes(groups, WINDOW)
    setup = replace(setup, block_tokens=setup.block_tokens or usual)
    obstacle = _obstacle(model, setup.engine, cache.dtype)
    stored = None if obstacle else _stored(model, setup, cache)
    state_bytes = sum(cache.state_parts)
    return CacheSize(cache.dtype, full + windowed, windowed, state_bytes, stored, obstacle)


def _token_bytes(groups: list[BlockGroup], kind: str) -> int:
    """Return the bytes that are saved for a token, rounded up."""
    tokens = hit_tokens_of(groups)
    saved = sum(
        each.saved_blocks(tokens) * each.block_bytes for each in groups if each.kind == kind
    )
    return -(-saved // tokens)


def _obstacle(model: ModelLayers, engine: str, dtype: str) -> str:
    """Return why an integration's blocks have no size, or ""."""
    if engine != "vllm" and model.model_type in families.ONLY_IN_VLLM:
        return f"kvlane does not know which blocks {engine} makes; the sizes are those in vLLM."
    refused = {
        "latent layers": model.is_latent,
        "layers that share a cache": model.shared,
        "a model that takes more than text": not model.is_text_only,
        "positions that depend on the prompt's length": not model.has_fixed_positions,
        "a cache of fp8": dtype == "fp8",
    }
    if engine == "transformers" and (what := next(filter(refused.get, refused), "")):
        return f"kvlane's transformers integration does not serve {what}."
    if engine == "transformers" and not model.full:
        return "kvlane's transformers integration stores only the last window of this model."
    if (engine == "lmcache" and model.recurrent) or (engine == "sglang" and model.shared):
        what = "recurrent" if model.recurrent else "shared"
        return f"kvlane does not know which blocks {engine} makes of {what} layers."
    return ""


def _stored(model: ModelLayers, setup: EngineSetup, cache: RankCache) -> StoredBlocks:
    engine, steps = setup.engine, parse_pipeline(setup.pipeline)
    if engine == "vllm":
        setup = replace(setup, block_tokens=vllm_block_tokens(model, cache, setup.block_tokens))
    groups = groups_of(model, cache, engine, setup.block_tokens)
    attention = [group for group in groups if group.kind != STATE]
    states = [group.block_bytes for group in groups if group.kind == STATE]
    if QUANTISE in steps:
        _require_fitting(steps[QUANTISE], _content(model, cache, bool(states)), model, setup)
    has_heads = engine != "lmcache" and not (engine == "sglang" and model.is_latent)
    scaled = model.head_dim if has_heads else _DEFAULT_GROUP
    block_bytes = max(group.block_bytes for group in attention)
    # The transformers integration cuts a state into blocks that fit.
    longest = _frame_bytes(max([block_bytes, *states * (engine != "transformers")]), steps, scaled)
    if longest > MAX_BLOCK_BYTES:
        raise ConfigError(
            f"a block has {longest} bytes, and an agent takes {format_bytes(MAX_BLOCK_BYTES)}; "
            f"lower --block-tokens, or raise --ranks"
        )
    shape = _shape(setup.capacity_bytes, longest, _frame_bytes(block_bytes, steps, scaled, True))

    def room_of(nbytes: int) -> int:
        return shape.room_of(_frame_bytes(nbytes, steps, scaled, is_typical=True))

    tokens = hit_tokens_of(groups)
    per_prompt = -(-setup.prompt_tokens // tokens)
    blocks = 0
    blocks_room = 0
    state_room = 0
    for group in groups:
        shards = _shards_of(model, setup, group.kind)
        room = shards * room_of(group.block_bytes)
        if group.kind == STATE:
            state_room += room
        elif group.kind == WINDOW and model.full and group.reach_tokens < per_prompt * tokens:
            state_room += room * group.saved_blocks(group.reach_tokens)
        else:
            blocks += shards * group.saved_blocks(tokens)
            blocks_room += room * group.saved_blocks(tokens)
    if (least := max(blocks_room + state_room, longest)) > setup.capacity_bytes:
        raise ConfigError(f"{tokens} tokens take {format_bytes(least)}; raise --capacity")
    prompts, rest = divmod(setup.capacity_bytes, per_prompt * blocks_room + state_room)
    fitting = prompts * per_prompt + max(rest - state_room, 0) // blocks_room
    return StoredBlocks(
        block_tokens=tokens,
        block_bytes=block_bytes,
        blocks=blocks,
        slot_bytes=room_of(block_bytes),
        capacity_tokens=fitting * tokens,
        settings=settings_of(model, setup, cache.dtype, shape.stated_bytes),
        notes=_notes(model, setup, cache, per_prompt * tokens, state_room),
        groups=groups,
        prompt_tokens=per_prompt * tokens if state_room else 0,
    )


def _shards_of(model: ModelLayers, setup: EngineSetup, kind: str) -> int:
    """Count the ranks that store blocks of their own. The others share those."""
    if setup.engine != "vllm":
        return 1 if model.is_latent else setup.ranks
    if kind == STATE or (model.indexed and not model.is_latent):
        return setup.ranks
    return min(setup.ranks, (model.full_heads if kind == FULL else model.window_heads).count)


def _shape(capacity_bytes: int, longest: int, typical: int) -> StoreShape:
    """The limit is stated where the agent's own would refuse the blocks, or waste room on them."""
    limit = longest_block_bytes(capacity_bytes)
    is_small = typical < StoreShape.of_tier(capacity_bytes, limit or 1).least_bytes
    stated = longest if longest > limit or is_small else 0
    return StoreShape.of_tier(capacity_bytes, stated or limit, stated)


def _notes(
    model: ModelLayers, setup: EngineSetup, cache: RankCache, prompt_tokens: int, state_room: int
) -> list[str]:
    engine = setup.engine
    saved = "window" if engine == "vllm" and not model.recurrent else "state"
    notes = {
        "On a CPU, vLLM's own block has 128 tokens: pass --block-tokens 128.": (
            engine == "vllm" and setup.block_tokens == BLOCK_TOKENS[engine]
        ),
        f"The tokens above leave room for one saved {saved} of {bytes_text(state_room)} in each "
        f"{prompt_tokens:,} tokens: see --prompt-tokens.": state_room,
        "The checkpoint names a cache of fp8. --kv-dtype sizes another.": (
            model.names_fp8 and cache.dtype == "fp8" and not setup.kv_dtype
        ),
        "The sizes are those of fp8_ds_mla. Kernels that take plain fp8 store less.": (
            is_packed(model, cache.dtype)
        ),
        "The sizes are those on Hopper. Blackwell and Ampere store less, and most of them need "
        "--block-tokens 128. vLLM computes a hit's last window again, so none is stored.": (
            model.model_type in families.REPLAYING
        ),
        "kvlane is not tested with a running model of this kind in SGLang.": (
            cache.state_parts and engine == "sglang"
        ),
        "The size is that of ordinary text. The agent needs `kvlane codec calibrate`.": (
            needs_tables(setup.pipeline)
        ),
        "The agent also needs keys: see `kvlane keys init --help`.": (
            ENCRYPT in parse_pipeline(setup.pipeline)
        ),
    }
    return [note for note, holds in notes.items() if holds]


def _content(model: ModelLayers, cache: RankCache, has_states: bool) -> str:
    """Name what keeps blocks from being quantised, or else their element type."""
    if has_states:
        return "recurrent states" if model.recurrent else "windows"
    if model.indexed:
        return "an indexer's cache"
    widths = {model.head_dim, model.value_dim or model.head_dim, model.window_heads.key_dim}
    return "heads of several sizes" if len(widths) > 1 else cache.dtype


def _require_fitting(step: str, content: str, model: ModelLayers, setup: EngineSetup) -> None:
    """Refuse a lossy step that the engine would refuse at its start."""
    if content not in DTYPES:
        raise ConfigError(
            f"{step} quantises only keys and values of {' or '.join(DTYPES)}, not {content}; "
            f"remove it from --pipeline"
        )
    for misfit, holds in (
        (setup.engine, setup.engine not in ("vllm", "transformers")),
        ("windows or latent attention", model.windowed or model.is_latent),
        ("several ranks", step.startswith(STRONG) and setup.ranks > 1),
    ):
        if holds and calibrated_step(step):
            raise ConfigError(f"{step} does not fit {misfit}; take another step in --pipeline")


def _frame_bytes(nbytes: int, steps: dict[str, str], group: int, is_typical: bool = False) -> int:
    """Return the whole pages that hold a block's frame, even if the block does not compress.

    Only the size after a calibrated step can be ``typical`` instead.
    """
    if calibrated := calibrated_step(steps.get(QUANTISE, "")):
        bits = nominal_bits(*calibrated) if is_typical else 16
        nbytes, steps = int(nbytes * bits / 16) + HEAD_BYTES, steps | {QUANTISE: calibrated[0]}
    elif QUANTISE in steps:
        nbytes = output_bound([Step(steps[QUANTISE], group=group)], nbytes) or nbytes
    if steps:
        nbytes += Recipe(**steps, dtype=DTYPES[0], group=group).added_bytes
    return nbytes + -nbytes % _PAGE_BYTES
