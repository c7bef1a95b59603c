"""Reads what a model's layers cache from the fields of its ``config.json``. Sans-IO."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from kvlane.errors import ConfigError
from kvlane_tools.model_size import families
from kvlane_tools.model_size.families import BOTH, BY_4, BY_128, FULL, INDEXED, STATE, WINDOWED
from kvlane_tools.model_size.fields import ConfigFields
from kvlane_tools.model_size.heads import KvHeads, heads_of
from kvlane_tools.model_size.layer_kinds import kinds_of

ELEMENT_BYTES = {"bfloat16": 2, "float16": 2, "float32": 4, "fp8": 1}

_NO_DECODER = ("is_encoder_decoder", "add_cross_attention", "use_bidirectional_attention")
_LENGTH_DEPENDENT_ROPE = ("dynamic", "longrope")
_TYPE_NAME = re.compile(r"[\w.-]{1,100}", re.ASCII)
_GENERATING_CLASS = re.compile("CausalLM|ConditionalGeneration|LMHead")


@dataclass(frozen=True, slots=True)
class RecurrentState:
    """One layer's state: ``channels`` rows of ``width`` elements, and a convolution's inputs."""

    channels: int
    width: int
    groups: int
    kernel: int
    dtype: str
    """The rows' element type, or "" if the engine chooses it."""


@dataclass(frozen=True, slots=True)
class ModelLayers:
    """The layers of a model that have a cache. Layers that read another's cache are ``shared``."""

    model_type: str
    dtype: str
    full: int
    windowed: int
    recurrent: int
    shared: int
    window_tokens: int
    heads: int
    kv_heads: int
    head_dim: int
    is_latent: bool
    """True if a token has one vector of ``head_dim`` elements instead of keys and values."""
    state: RecurrentState | None
    is_text_only: bool
    has_fixed_positions: bool
    names_kv_dtype: bool
    """True if the checkpoint has a quantised cache, which only some engines use."""
    names_fp8: bool
    """True if that cache has elements of FP8."""
    value_dim: int
    window_heads: KvHeads
    """The heads of the windowed layers. ``kv_heads`` and ``head_dim`` are those of the full."""
    indexed: int
    """The full layers that also cache an indexer's key of ``index_dim`` elements."""
    index_dim: int
    index_tokens: int
    """The tokens that share one key of the indexer, in a layer that is not compressed."""
    compressed: dict[int, int]
    """The full layers by the tokens that share one vector. One may count as windowed too."""

    @property
    def is_estimate(self) -> bool:
        """True for an unknown type, whose fields are read as those of the usual decoder."""
        return self.model_type not in families.DEFAULTS

    @property
    def full_heads(self) -> KvHeads:
        """The heads of the full layers."""
        return KvHeads(self.kv_heads, self.head_dim, self.value_dim)


def layers_of(config: Mapping[str, Any]) -> ModelLayers:
    """Describe a model's cache, or raise a ``ConfigError`` that names the field in the way."""
    fields = ConfigFields(config)
    _require_known(fields, config)
    kinds, shared = kinds_of(fields), 0
    if fields.get("num_kv_shared_layers"):
        shared = fields.count("num_kv_shared_layers", most=len(kinds) - 1)
        kinds = kinds[:-shared]
    layers = Counter(kinds)
    compressed = {
        ratio: layers[kind] for kind, ratio in families.COMPRESSED.items() if layers[kind]
    }
    full = layers[FULL] + layers[BOTH] + layers[INDEXED] + sum(compressed.values())
    windowed = layers[WINDOWED] + layers[BY_4] + layers[BY_128]
    recurrent = layers[STATE] + layers[BOTH]
    indexed = layers[INDEXED] + sum(compressed.values()) - layers[BY_128]
    if not full + windowed:
        fields.refuse("layer_types", "a model without attention layers has no blocks")
    if fields.family in families.COMPRESSING and not (layers[BY_4] and layers[BY_128]):
        fields.refuse("compress_ratios", "kvlane knows only models with layers of both 4 and 128")
    heads = fields.count("num_attention_heads")
    full_heads, window_heads = heads_of(fields, kinds)
    rope, quantised = fields.get("rope_parameters"), _quantised_caches(fields, config)
    return ModelLayers(
        model_type=fields.family,
        dtype=fields.dtype("dtype"),
        full=full,
        windowed=windowed,
        recurrent=recurrent,
        shared=shared,
        window_tokens=_window_tokens(fields) if windowed else 0,
        heads=heads,
        kv_heads=full_heads.count,
        head_dim=full_heads.key_dim,
        is_latent=not full_heads.value_dim,
        state=_state(fields) if recurrent else None,
        is_text_only=fields.given is config and "vision_config" not in config,
        has_fixed_positions=not isinstance(rope, dict)
        or rope.get("rope_type", rope.get("type")) not in _LENGTH_DEPENDENT_ROPE,
        names_kv_dtype=bool(quantised),
        names_fp8=bool(quantised) and all(map(_is_fp8, quantised)),
        value_dim=full_heads.value_dim,
        window_heads=window_heads,
        indexed=indexed,
        index_dim=fields.count("index_head_dim") if indexed else 0,
        index_tokens=fields.count("index_kpool") if fields.family in families.GLM_LINEAR else 1,
        compressed=compressed,
    )


def _require_known(fields: ConfigFields, config: Mapping[str, Any]) -> None:
    for name in _NO_DECODER:
        # In a decoder, the tokens of one image may attend to each other.
        if any(value and value != "vision" for value in (config.get(name), fields.get(name))):
            raise ConfigError(f"the field {name!r} is set; kvlane keeps caches of decoders only")
    if fields.get("is_causal") is False:
        fields.refuse("is_causal", "an encoder has no KV cache")
    if fields.family not in families.DEFAULTS:
        _require_usual_decoder(fields, config)
    for name, value in fields.given.items():
        pattern = next((each for each in families.CACHE_FIELDS if re.match(each, name)), None)
        if value and pattern and fields.family not in families.CACHE_FIELDS[pattern]:
            fields.refuse(name, f"kvlane does not know its effect on the cache of {fields.family}")
    for name, value in families.FIXED_FIELDS.get(fields.family, {}).items():
        if fields.get(name) not in (None, value):
            fields.refuse(name, f"kvlane knows the cache of {fields.family} only for {value}")


def _require_usual_decoder(fields: ConfigFields, config: Mapping[str, Any]) -> None:
    """An unknown type must show that it generates text, by its class or else by its KV heads."""
    named = fields.given.get("model_type", config.get("model_type"))
    if not isinstance(named, str) or not _TYPE_NAME.fullmatch(named):
        fields.refuse("model_type", "it must name the model's type, such as llama")
    if classes := config.get("architectures"):
        is_decoder = bool(_GENERATING_CLASS.search(str(classes)))
    else:
        is_decoder = fields.get("num_key_value_heads") is not None
    if not is_decoder or "bert" in named:
        fields.refuse(
            "model_type",
            "kvlane knows no decoder of this type, and an encoder has no KV cache. For a decoder, "
            "connect the engine: its log names the size of its blocks",
        )
    for name, value in fields.given.items():
        if value and re.match(families.UNUSUAL_FIELDS, name):
            fields.refuse(name, f"kvlane does not know its effect on the cache of {named}")


def _window_tokens(fields: ConfigFields) -> int:
    """vLLM reads MiMo's window from a field of its own, which transformers leaves as it is."""
    has_own = fields.family in families.MIMO_2 and fields.get("sliding_window_size") is not None
    return fields.count("sliding_window_size" if has_own else "sliding_window")


def _quantised_caches(fields: ConfigFields, config: Mapping[str, Any]) -> list[Any]:
    """Return what the checkpoint says about its cache. ModelOpt may nest it one level deeper."""
    outer = config.get("quantization_config") or fields.get("quantization_config")
    if not isinstance(outer, dict):
        return []
    inner = outer.get("quantization")
    entries = [*outer.items(), *(inner.items() if isinstance(inner, dict) else ())]
    named = [value for name, value in entries if name.startswith("kv_cache")]
    return [value for value in named if value and str(value).lower() != "none"]


def _is_fp8(scheme: Any) -> bool:
    if not isinstance(scheme, dict):
        return str(scheme).lower() == "fp8"
    return (scheme.get("num_bits"), scheme.get("type")) == (8, "float") and not scheme.get(
        "dynamic"
    )


def _state(fields: ConfigFields) -> RecurrentState:
    count, dtype = fields.count, fields.dtype("mamba_ssm_dtype")
    if fields.family in families.CONVOLUTION:
        return RecurrentState(count("hidden_size"), 0, 0, count("conv_L_cache"), dtype)
    if fields.family in families.DELTA_NET:
        channels = count("linear_num_value_heads") * count("linear_value_head_dim")
        width, groups = count("linear_key_head_dim"), count("linear_num_key_heads")
        return RecurrentState(channels, width, groups, count("linear_conv_kernel_dim"), dtype)
    if fields.family in (*families.KIMI_LINEAR, *families.GLM_LINEAR):
        heads, width = count("linear_num_heads"), count("linear_head_dim")
        return RecurrentState(heads * width, width, heads, count("linear_conv_kernel_dim"), dtype)
    if fields.family == "jamba":
        channels, groups = count("mamba_expand") * count("hidden_size"), 0
    else:
        channels, groups = count("mamba_n_heads") * count("mamba_d_head"), count("mamba_n_groups")
    return RecurrentState(channels, count("mamba_d_state"), groups, count("mamba_d_conv"), dtype)
