"""Reads what a model's layers cache from the fields of its ``config.json``. Sans-IO."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

from kvlane.errors import ConfigError
from kvlane.text.shown_values import shown
from kvlane_tools.model_size import families

MAX_LAYERS = 4096
MAX_COUNT = 1 << 30
ELEMENT_BYTES = {"bfloat16": 2, "float16": 2, "float32": 4, "fp8": 1}

_FULL, _WINDOWED, _STATE, _BOTH, _NONE = "full", "windowed", "state", "both", "none"
_KINDS = {
    **dict.fromkeys(("full_attention", "attention", "*"), _FULL),
    **dict.fromkeys(("linear_attention", "mamba", "conv", "M"), _STATE),
    **dict.fromkeys(("mlp", "moe", "-", "E"), _NONE),
    "sliding_attention": _WINDOWED,
    "hybrid": _BOTH,
}
_NO_DECODER = ("is_encoder_decoder", "add_cross_attention", "use_bidirectional_attention")
_UNKNOWN_FIELDS = (
    r"index_|swa_|cross_attention|block_configs|per_layer_config|attention_chunk_size|multi_query"
    r"|(num_)?global_(head|key)|num_kv_heads|num_key_value_heads_|kv_channels|compress_ratio"
)
_LATENT_FIELDS = r"|kv_lora_rank|v_head_dim"
_RECURRENT_FIELDS = r"|mamba_|ssm_|linear_(conv|key|num|value|attn)|attn_layer_|conv_"
"""The beginnings of fields that change a cache. In a type that lacks them, they are refused."""
_LENGTH_DEPENDENT_ROPE = ("dynamic", "longrope")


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


class _ConfigFields:
    """The fields of a text model, under their usual names and with their type's defaults."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        nested = config.get("text_config")
        self.given: Mapping[str, Any] = nested if isinstance(nested, dict) else config
        self._prefix = "text_config." if self.given is nested else ""
        self.family = str(self.given.get("model_type"))
        self._defaults = families.DEFAULTS.get(self.family, {})
        if self.given is nested:
            self._defaults = self._defaults | {"dtype": _first(config, "dtype")[1]}

    def get(self, name: str) -> Any:
        found, value = _first(self.given, name)
        return value if found in self.given else self._defaults.get(name)

    def count(self, name: str, *, most: int = MAX_COUNT, least: int = 1, null: int = 0) -> int:
        """Return a whole number. ``null`` is the meaning of a null, if the field may be one."""
        value = self.get(name)
        if value is None and null and (name in self.given or name in self._defaults):
            return null
        if type(value) is not int or not least <= value <= most:
            self.refuse(name, f"it must be a whole number from {least} to {most}")
        return value

    def dtype(self, name: str) -> str:
        value = self.get(name)
        if value not in (None, "bfloat16", "float16", "float32"):
            self.refuse(name, "it must be bfloat16, float16 or float32")
        return value or ""

    def refuse(self, name: str, reason: str) -> NoReturn:
        found, value = _first(self.given, name)
        told = shown(value) if found in self.given else "missing"
        raise ConfigError(f"the field {shown(self._prefix + found)} is {told}; {reason}")


def _first(given: Mapping[str, Any], name: str) -> tuple[str, Any]:
    """Return the name under which a field is set, and its value."""
    names = (name, *families.OTHER_NAMES.get(name, ()))
    return next(((n, given[n]) for n in names if given.get(n) is not None), (name, None))


def layers_of(config: Mapping[str, Any]) -> ModelLayers:
    """Describe a model's cache, or raise a ``ConfigError`` that names the field in the way."""
    fields = _ConfigFields(config)
    _require_known(fields, config)
    kinds, shared = _kinds(fields), 0
    if fields.get("num_kv_shared_layers"):
        shared = fields.count("num_kv_shared_layers", most=len(kinds) - 1)
        kinds = kinds[:-shared]
    full, windowed = kinds.count(_FULL) + kinds.count(_BOTH), kinds.count(_WINDOWED)
    recurrent = kinds.count(_STATE) + kinds.count(_BOTH)
    if not full + windowed:
        fields.refuse("layer_types", "a model without attention layers has no blocks")
    heads, is_latent = fields.count("num_attention_heads"), fields.family in families.LATENT
    if is_latent:
        kv_heads, head_dim = 1, fields.count("kv_lora_rank") + fields.count("qk_rope_head_dim")
    else:
        kv_heads = fields.count("num_key_value_heads", most=heads, null=heads)
        derived = 0 if fields.get("head_dim") else fields.count("hidden_size", least=heads) // heads
        head_dim = fields.count("head_dim", null=derived)
    rope, quantised = fields.get("rope_parameters"), config.get("quantization_config")
    return ModelLayers(
        model_type=fields.family,
        dtype=fields.dtype("dtype"),
        full=full,
        windowed=windowed,
        recurrent=recurrent,
        shared=shared,
        window_tokens=fields.count("sliding_window") if windowed else 0,
        heads=heads,
        kv_heads=kv_heads,
        head_dim=head_dim,
        is_latent=is_latent,
        state=_state(fields) if recurrent else None,
        is_text_only=fields.given is config and "vision_config" not in config,
        has_fixed_positions=not isinstance(rope, dict)
        or rope.get("rope_type", rope.get("type")) not in _LENGTH_DEPENDENT_ROPE,
        names_kv_dtype=isinstance(quantised, dict)
        and any(value for name, value in quantised.items() if name.startswith("kv_cache")),
    )


def _require_known(fields: _ConfigFields, config: Mapping[str, Any]) -> None:
    for name in _NO_DECODER:
        if config.get(name) or fields.get(name):
            raise ConfigError(f"the field {name!r} is set; kvlane keeps caches of decoders only")
    if fields.get("is_causal") is False:
        fields.refuse("is_causal", "an encoder has no KV cache")
    if fields.family not in families.DEFAULTS:
        fields.refuse(
            "model_type",
            "kvlane knows no decoder of this type, and an encoder has no KV cache. For a decoder, "
            "connect the engine: its log names the size of its blocks",
        )
    unknown = _UNKNOWN_FIELDS
    unknown += "" if fields.family in families.LATENT else _LATENT_FIELDS
    unknown += "" if fields.family in families.RECURRENT else _RECURRENT_FIELDS
    for name, value in fields.given.items():
        if value and re.match(unknown, name):
            fields.refuse(name, f"kvlane does not know its effect on the cache of {fields.family}")


def _kinds(fields: _ConfigFields) -> list[str]:
    """Return the kind of each layer."""
    listed, family = fields.get("layer_types"), fields.family
    numbers = range(fields.count("num_hidden_layers", most=MAX_LAYERS))
    if family == "falcon_h1":
        return [_BOTH for _ in numbers]
    if listed is not None:
        if not isinstance(listed, list | str) or len(listed) != len(numbers):
            fields.refuse("layer_types", f"it must list the model's {len(numbers)} layers")
        known = _KINDS if family in families.RECURRENT else ("full_attention", "sliding_attention")
        for name in listed:
            if not isinstance(name, str) or name not in known:
                fields.refuse("layer_types", f"kvlane knows no layer {shown(name)} in {family}")
        return [_KINDS[name] for name in listed]
    if family == "jamba":
        period = fields.count("attn_layer_period", most=len(numbers))
        offset = fields.count("attn_layer_offset", least=0, most=period - 1)
        return [_FULL if n % period == offset else _STATE for n in numbers]
    if family in families.DELTA_NET:
        period = fields.count("full_attention_interval", most=len(numbers))
        return [_STATE if (n + 1) % period else _FULL for n in numbers]
    if family in families.RECURRENT:
        fields.refuse("layer_types", "it must say which layers are recurrent")
    switch = fields.get("use_sliding_window")
    if switch not in (None, True, False):
        fields.refuse("use_sliding_window", "it must be true or false")
    if not fields.get("sliding_window") or (switch is not None and not switch):
        return [_FULL for _ in numbers]
    if fields.get("sliding_window_pattern") is not None:
        period = fields.count("sliding_window_pattern")
        return [_WINDOWED if (n + 1) % period else _FULL for n in numbers]
    if switch and family not in ("qwen2", "qwen3"):  # the others count max_window_layers otherwise
        fields.refuse("use_sliding_window", "add layer_types to say which layers have a window")
    first = fields.count("max_window_layers", least=0) if switch else 0
    return [_FULL if n < first else _WINDOWED for n in numbers]


def _state(fields: _ConfigFields) -> RecurrentState:
    count, dtype = fields.count, fields.dtype("mamba_ssm_dtype")
    if fields.family in families.CONVOLUTION:
        return RecurrentState(count("hidden_size"), 0, 0, count("conv_L_cache"), dtype)
    if fields.family in families.DELTA_NET:
        channels = count("linear_num_value_heads") * count("linear_value_head_dim")
        width, groups = count("linear_key_head_dim"), count("linear_num_key_heads")
        return RecurrentState(channels, width, groups, count("linear_conv_kernel_dim"), dtype)
    if fields.family == "jamba":
        channels, groups = count("mamba_expand") * count("hidden_size"), 0
    else:
        channels, groups = count("mamba_n_heads") * count("mamba_d_head"), count("mamba_n_groups")
    return RecurrentState(channels, count("mamba_d_state"), groups, count("mamba_d_conv"), dtype)
