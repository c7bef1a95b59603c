"""Computes the blocks that each integration stores for a model, and their room. Sans-IO."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace

from dpu_agent.cache.shape import StoreShape, longest_block_bytes
from dpu_agent.offload.calibrated import HEAD_BYTES
from dpu_agent.offload.frames import Recipe
from kvlane.codecs.run import output_bound
from kvlane.codecs.steps import (
    DTYPES,
    ENCRYPT,
    QUANTISE,
    STRONG,
    Step,
    calibrated_step,
    needs_tables,
    nominal_bits,
    parse_pipeline,
)
from kvlane.errors import ConfigError
from kvlane.limits import MAX_BLOCK_BYTES
from kvlane.text.byte_sizes import format_bytes
from kvlane_tools.model_size.layers import ELEMENT_BYTES, ModelLayers

BLOCK_TOKENS = {"vllm": 16, "lmcache": 256, "sglang": 64, "transformers": 16}
"""Each engine's tokens per block in docs/engines.md."""
_PAGE_BYTES = 4096
_DEFAULT_GROUP = 128
"""The elements that share a scale in a namespace without ``head_dim``."""


@dataclass(frozen=True, slots=True)
class EngineSetup:
    """How a model is served. ``ranks`` are tensor-parallel, and "" is the engine's own type."""

    engine: str
    ranks: int
    capacity_bytes: int
    block_tokens: int
    kv_dtype: str = ""
    pipeline: str = ""


@dataclass(frozen=True, slots=True)
class StoredBlocks:
    """An integration's blocks in an agent, and the settings that give them."""

    block_tokens: int
    block_bytes: int
    blocks: int
    """The blocks that hold ``block_tokens`` tokens, over all ranks."""
    slot_bytes: int
    """The room that a block takes."""
    capacity_tokens: int
    settings: dict[str, str]
    notes: list[str]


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
    parse_pipeline(setup.pipeline)
    dtype = _element_type(model, setup)
    vectors = 1 if model.is_latent else 2 * _kv_heads_of_rank(model, setup)
    if model.heads % setup.ranks:
        raise ConfigError(f"--ranks must divide the model's {model.heads} attention heads")
    if setup.engine == "transformers" and setup.ranks > 1:
        raise ConfigError("the transformers integration has one rank; omit --ranks")
    layer_bytes = vectors * model.head_dim * ELEMENT_BYTES[dtype]
    token_bytes = layer_bytes * (model.full + model.windowed)
    states, obstacle = _state_parts(model, setup, dtype), _obstacle(model, setup.engine, dtype)
    stored = None if obstacle else _stored(model, setup, dtype, layer_bytes, states)
    return CacheSize(
        dtype, token_bytes, layer_bytes * model.windowed, sum(states), stored, obstacle
    )


def _element_type(model: ModelLayers, setup: EngineSetup) -> str:
    if setup.kv_dtype:
        return setup.kv_dtype
    if setup.engine == "transformers":
        return model.dtype or "float32"
    if model.names_kv_dtype:
        raise ConfigError(
            "the field 'quantization_config' quantises the cache, which not every engine follows; "
            "give --kv-dtype"
        )
    return model.dtype if model.dtype in DTYPES else DTYPES[0]  # these engines halve float32


def _kv_heads_of_rank(model: ModelLayers, setup: EngineSetup) -> int:
    """Ranks divide the KV heads; more ranks than heads hold copies."""
    if model.kv_heads % setup.ranks and setup.ranks % model.kv_heads:
        raise ConfigError(
            f"--ranks must be a divisor or a multiple of the model's {model.kv_heads} KV heads"
        )
    return max(model.kv_heads // setup.ranks, 1)


def _state_parts(model: ModelLayers, setup: EngineSetup, dtype: str) -> list[int]:
    """Return the bytes of one rank's rows and convolution inputs, over all recurrent layers."""
    if (state := model.state) is None:
        return []
    ranks, own = setup.ranks, DTYPES[0] if dtype == "fp8" else dtype
    if state.channels % ranks or (state.groups % ranks and ranks % state.groups):
        raise ConfigError(f"{ranks} ranks cannot divide the recurrent layers; change --ranks")
    channels, groups = state.channels // ranks, -(-state.groups // ranks)
    row_type = state.dtype or ("float32" if setup.engine == "sglang" else own)
    rows = channels * state.width * ELEMENT_BYTES[row_type]
    inputs = (channels + 2 * groups * state.width) * (state.kernel - 1) * ELEMENT_BYTES[own]
    return [model.recurrent * part for part in (rows, inputs) if part]


def _obstacle(model: ModelLayers, engine: str, dtype: str) -> str:
    """Return why an integration's blocks have no size, or ""."""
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


def _stored(
    model: ModelLayers, setup: EngineSetup, dtype: str, layer_bytes: int, states: list[int]
) -> StoredBlocks:
    engine, steps = setup.engine, parse_pipeline(setup.pipeline)
    token_bytes, snapshot = layer_bytes * (model.full + model.windowed), sum(states)
    if engine == "transformers":  # which stores a window only at the end of a prompt
        token_bytes = layer_bytes * model.full
        snapshot += layer_bytes * model.windowed * (model.window_tokens - 1)
    if engine == "vllm" and states:  # which enlarges a block until a layer's part holds a state
        times = -(-snapshot // (model.recurrent * layer_bytes * setup.block_tokens))
        setup = replace(setup, block_tokens=times * setup.block_tokens)
    if QUANTISE in steps:
        what = "recurrent states" if states else "windows" if snapshot else dtype
        _require_fitting(steps[QUANTISE], what, model, setup)
    parts = 2 if engine == "sglang" and not model.is_latent else 1
    if engine == "vllm" and (size := min(model.full, model.windowed)):
        parts = -(-model.full // size) - (-model.windowed // size)  # vLLM's groups of layers
    # vLLM's connector gives each rank a namespace, even if all ranks hold the same bytes.
    blocks = parts * (1 if model.is_latent and engine != "vllm" else setup.ranks)
    block_bytes = token_bytes * setup.block_tokens // parts
    has_heads = engine != "lmcache" and not (engine == "sglang" and model.is_latent)
    group = model.head_dim if has_heads else _DEFAULT_GROUP
    longest = _frame_bytes(
        max([block_bytes, *(states if engine == "sglang" else ())]), steps, group
    )
    slot_bytes, limit = (
        _frame_bytes(block_bytes, steps, group, is_typical=True),
        longest_block_bytes(setup.capacity_bytes),
    )
    # The limit is stated where the agent's own would refuse the blocks, or waste room on them.
    is_small = slot_bytes < StoreShape.of_tier(setup.capacity_bytes, limit or 1).least_bytes
    stated = longest if longest > limit or is_small else 0
    slot_bytes = StoreShape.of_tier(setup.capacity_bytes, stated or limit, stated).room_of(
        slot_bytes
    )
    tokens = setup.capacity_bytes // slot_bytes // blocks * setup.block_tokens
    if not tokens or longest > setup.capacity_bytes:
        least = format_bytes(max(slot_bytes * blocks, longest))
        raise ConfigError(f"{setup.block_tokens} tokens take {least}; raise --capacity")
    notes = []
    if engine == "vllm" and setup.block_tokens == BLOCK_TOKENS[engine]:
        notes.append("On a CPU, vLLM's own block has 128 tokens: pass --block-tokens 128.")
    if snapshot:
        taken = format_bytes(snapshot * setup.ranks)
        notes.append(f"Each saved state takes {taken} from the tokens above.")
    if states and engine == "sglang":
        notes.append("kvlane is not tested with a running model of this kind in SGLang.")
    if needs_tables(setup.pipeline):
        notes.append("The size is that of ordinary text. The agent needs `kvlane codec calibrate`.")
    if ENCRYPT in steps:
        notes.append("The agent also needs keys: see `kvlane keys init --help`.")
    settings = _settings(model, setup, dtype, stated)
    return StoredBlocks(
        setup.block_tokens, block_bytes, blocks, slot_bytes, tokens, settings, notes
    )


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
    if nbytes > MAX_BLOCK_BYTES:
        raise ConfigError(
            f"a block has {nbytes} bytes, and an agent takes {format_bytes(MAX_BLOCK_BYTES)}; "
            f"lower --block-tokens, or raise --ranks"
        )
    return nbytes + -nbytes % _PAGE_BYTES


def _settings(
    model: ModelLayers, setup: EngineSetup, dtype: str, stated_bytes: int
) -> dict[str, str]:
    """Return the options that the sizes assume, by the program or mapping that takes them."""
    engine, tokens, steps = setup.engine, setup.block_tokens, parse_pipeline(setup.pipeline)
    limit = f" --block-bytes {format_bytes(stated_bytes)}" if stated_bytes else ""
    settings = {"kvlane emulate": f"--capacity {format_bytes(setup.capacity_bytes)}{limit}"}
    extra = {"pipeline": ",".join(steps.values())} if steps else {}
    if engine == "transformers":
        named = "".join(f', {name}="{value}"' for name, value in extra.items())
        loading = f'dtype="{dtype}"'
        return settings | {
            "from_pretrained": loading,
            "PromptCache": f"block_tokens={tokens}{named}",
        }
    is_mixed = model.windowed and model.full and engine == "lmcache"
    flags = "--kv-cache-dtype fp8_e4m3" if dtype == "fp8" else f"--dtype {dtype}"
    if engine == "sglang":
        flags += f" --tp-size {setup.ranks} --page-size {tokens} --hicache-mem-layout page_first"
        settings["sglang"] = flags + (" --disable-hybrid-swa-memory" if model.windowed else "")
    else:
        flags += f" --tensor-parallel-size {setup.ranks}"
        flags += f" --block-size {tokens}" if engine == "vllm" else ""
        settings["vllm"] = flags + (" --disable-hybrid-kv-cache-manager" if is_mixed else "")
    if engine == "lmcache":
        settings["lmcache server"] = f"--chunk-size {tokens}"
        extra |= {"kv_dtype": dtype} if QUANTISE in steps else {}
    place = {"vllm": "kv_connector_extra_config", "lmcache": "adapter_params"}
    return settings | ({place.get(engine, "extra config"): json.dumps(extra)} if extra else {})
