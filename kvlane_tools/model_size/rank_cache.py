"""Computes the bytes that one rank caches for a token and for a recurrent state. Sans-IO."""

from __future__ import annotations

from dataclasses import dataclass

from kvlane.codecs.steps import DTYPES
from kvlane.errors import ConfigError
from kvlane_tools.model_size import families
from kvlane_tools.model_size.heads import KvHeads
from kvlane_tools.model_size.layers import ELEMENT_BYTES, ModelLayers

_SCALED_ELEMENTS, _SCALE_BYTES = 128, 4
"""DeepSeek's indexer has keys of FP8, with one scale for so many elements."""
_PACKED_BYTES = {576: 656, 512: 584}
"""A vector of DeepSeek-V3.2 and of V4 as vLLM's ``fp8_ds_mla``: FP8, scales, and 64 of bfloat16."""


@dataclass(frozen=True, slots=True)
class RankCache:
    """The bytes of one vector in a layer of each kind, and of one state over all layers."""

    dtype: str
    full_bytes: int
    window_bytes: int
    index_bytes: int
    state_parts: list[int]
    """The rows and the convolution's inputs."""


def is_packed(model: ModelLayers, dtype: str) -> bool:
    """Whether the vectors have the form of vLLM's ``fp8_ds_mla``."""
    return dtype == "fp8" and model.is_latent and bool(model.indexed) and not model.recurrent


def rank_cache_of(model: ModelLayers, engine: str, ranks: int, kv_dtype: str) -> RankCache:
    """Divide a model's cache, or raise ``ConfigError``. An empty ``kv_dtype`` is the engine's."""
    dtype = _element_type(model, engine, kv_dtype)
    full_bytes = _vector_bytes(model, model.full_heads, ranks, dtype)
    window_bytes = _vector_bytes(model, model.window_heads, ranks, dtype)
    if model.heads % ranks:
        raise ConfigError(f"--ranks must divide the model's {model.heads} attention heads")
    if model.model_type in families.MINIMAX_3:  # whatever the type of the other caches
        index_bytes = model.index_dim * ELEMENT_BYTES["bfloat16"]
    else:
        index_bytes = model.index_dim + model.index_dim // _SCALED_ELEMENTS * _SCALE_BYTES
    states = _state_parts(model, engine, ranks, dtype)
    return RankCache(dtype, full_bytes, window_bytes, index_bytes, states)


def _element_type(model: ModelLayers, engine: str, given: str) -> str:
    if model.compressed:
        if given not in ("", "fp8"):
            raise ConfigError(
                f"vLLM's default kernel keeps the cache of {model.model_type} in fp8; "
                f"omit --kv-dtype"
            )
        return "fp8"
    if given:
        return given
    if engine == "transformers":
        return model.dtype or "float32"
    if model.names_fp8:
        return "fp8"
    if model.names_kv_dtype:
        raise ConfigError(
            "the field 'quantization_config', or hf_quant_config.json, quantises the cache in a "
            "form that kvlane cannot size; give --kv-dtype"
        )
    return model.dtype if model.dtype in DTYPES else DTYPES[0]  # these engines halve float32


def _vector_bytes(model: ModelLayers, heads: KvHeads, ranks: int, dtype: str) -> int:
    """Ranks divide the KV heads; more ranks than heads hold copies."""
    if is_packed(model, dtype):
        if not model.compressed and heads.key_dim != max(_PACKED_BYTES):
            raise ConfigError(
                f"vLLM has no cache of fp8 for sparse attention over vectors of {heads.key_dim}; "
                f"give --kv-dtype bfloat16"
            )
        return _PACKED_BYTES[heads.key_dim]
    if heads.count % ranks and ranks % heads.count:
        raise ConfigError(
            f"--ranks must be a divisor or a multiple of the model's {heads.count} KV heads"
        )
    return max(heads.count // ranks, 1) * (heads.key_dim + heads.value_dim) * ELEMENT_BYTES[dtype]


def _state_parts(model: ModelLayers, engine: str, ranks: int, dtype: str) -> list[int]:
    if (state := model.state) is None:
        return []
    own = DTYPES[0] if dtype == "fp8" else dtype
    if state.channels % ranks or (state.groups % ranks and ranks % state.groups):
        raise ConfigError(f"{ranks} ranks cannot divide the recurrent layers; change --ranks")
    channels, groups = state.channels // ranks, -(-state.groups // ranks)
    row_type = state.dtype or ("float32" if engine == "sglang" else own)
    rows = channels * state.width * ELEMENT_BYTES[row_type]
    inputs = (channels + 2 * groups * state.width) * (state.kernel - 1) * ELEMENT_BYTES[own]
    return [model.recurrent * part for part in (rows, inputs) if part]
