"""How a model is served, and the options that make agent and engine serve it so. Sans-IO."""

from __future__ import annotations

import json
from dataclasses import dataclass

from kvlane.base.text.byte_sizes import format_bytes
from kvlane.codecs.steps import QUANTISE, parse_pipeline
from kvlane.errors import ConfigError
from kvlane_tools.model_size import families
from kvlane_tools.model_size.layers import ModelLayers
from kvlane_tools.model_size.rank_cache import is_packed

BLOCK_TOKENS = {"vllm": 16, "lmcache": 256, "sglang": 64, "transformers": 16}
"""Each engine's usual tokens per block."""
PROMPT_TOKENS = 8192


@dataclass(frozen=True, slots=True)
class EngineSetup:
    """How a model is served. ``ranks`` are tensor-parallel; "" and 0 leave it to the engine."""

    engine: str
    ranks: int
    capacity_bytes: int
    block_tokens: int
    kv_dtype: str = ""
    pipeline: str = ""
    prompt_tokens: int = PROMPT_TOKENS


def settings_of(
    model: ModelLayers, setup: EngineSetup, dtype: str, stated_bytes: int
) -> dict[str, str]:
    """Return the options that the sizes assume, by the program or mapping that takes them."""
    engine, tokens, steps = setup.engine, setup.block_tokens, parse_pipeline(setup.pipeline)
    limit = f" --block-bytes {format_bytes(stated_bytes)}" if stated_bytes else ""
    options = f"--capacity {format_bytes(setup.capacity_bytes)}{limit}"
    settings = {"kvlane agent": options, "kvlane emulate": options}
    extra = {"pipeline": ",".join(steps.values())} if steps else {}
    if engine == "transformers":
        named = "".join(f', {name}="{value}"' for name, value in extra.items())
        loading = f'dtype="{dtype}"'
        return settings | {
            "from_pretrained": loading,
            "PromptCache": f"block_tokens={tokens}{named}",
        }
    is_mixed = model.windowed and model.full and engine == "lmcache"
    is_mixed = is_mixed or model.model_type in families.LLAMA_4
    flags = _type_flags(model, engine, dtype)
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


def _type_flags(model: ModelLayers, engine: str, dtype: str) -> str:
    """The cache's type is named wherever an engine might choose another than the model's."""
    if dtype == "fp8":
        return f"--kv-cache-dtype {'fp8_ds_mla' if is_packed(model, dtype) else 'fp8_e4m3'}"
    if not model.names_kv_dtype and not (model.is_latent and model.indexed):
        return f"--dtype {dtype}"
    if dtype == "float32" or (dtype == "float16" and engine == "sglang"):
        raise ConfigError(
            f"the engine cannot be told to keep this model's cache in {dtype}; "
            f"give --kv-dtype bfloat16"
        )
    return f"--dtype {dtype} --kv-cache-dtype {dtype}"
