"""Tells the kind of each layer of a model, from a list in its ``config.json`` or by its rule."""

from __future__ import annotations

from typing import Any

from kvlane.base.text.shown_values import shown
from kvlane_tools.model_size import families
from kvlane_tools.model_size.families import BOTH, FULL, INDEXED, NONE, STATE, WINDOWED
from kvlane_tools.model_size.fields import ConfigFields

MAX_LAYERS = 4096
_COMPRESSING = (*families.COMPRESSING, *families.REPLAYING)
_ALWAYS_LISTED = (*families.RECURRENT, *_COMPRESSING, *families.MINIMAX_3, *families.MIMO_2)
_LISTING_DRAFT_LAYERS = (*_COMPRESSING, *families.STEP)
"""These types go on to list the layers that predict further tokens."""


def kinds_of(fields: ConfigFields) -> list[str]:
    """Return the kind of each layer, as ``families`` names them."""
    lists = families.LAYER_LISTS.get(fields.family, families.USUAL_LAYER_LISTS)
    name = next((name for name in lists if fields.get(name) is not None), None)
    if name is None or fields.family == "falcon_h1":
        kinds = _by_rule(fields, range(fields.count("num_hidden_layers", most=MAX_LAYERS)))
    else:
        kinds = _listed(fields, name, lists[name])
    if fields.family in families.GEMMA_4:
        kinds[-1] = FULL  # transformers enforces it
    if fields.family in families.REPLAYING:
        sources = _numbers(fields, "kv_source_layer_ids", range(len(kinds)))
        if not sources <= _numbers(fields, "index_source_layer_ids", range(len(kinds))):
            fields.refuse("index_source_layer_ids", "it must include kv_source_layer_ids")
        return [kind if n in sources else NONE for n, kind in enumerate(kinds)]
    return kinds


def _listed(fields: ConfigFields, name: str, known: dict[Any, str]) -> list[str]:
    listed = fields.get(name)
    if not isinstance(listed, list | str) or not 0 < len(listed) <= MAX_LAYERS:
        fields.refuse(name, f"it must list 1 to {MAX_LAYERS} layers")
    if fields.family != "nemotron_h" or fields.get("num_hidden_layers") is not None:
        layers = fields.count("num_hidden_layers", most=MAX_LAYERS)
        listed = listed[:layers] if fields.family in _LISTING_DRAFT_LAYERS else listed
        if len(listed) != layers:
            fields.refuse(name, f"it must list the model's {layers} layers")
    for entry in listed:
        if not isinstance(entry, str | int) or entry not in known:
            fields.refuse(name, f"kvlane knows no layer {shown(entry)} in {fields.family}")
    return [known[entry] for entry in listed]


def _by_rule(fields: ConfigFields, numbers: range) -> list[str]:
    family = fields.family
    if family == "falcon_h1":
        return [BOTH for _ in numbers]
    if family == "jamba":
        period = fields.count("attn_layer_period", most=len(numbers))
        offset = fields.count("attn_layer_offset", least=0, most=period - 1)
        return [FULL if n % period == offset else STATE for n in numbers]
    if family in families.DELTA_NET:
        period = fields.count("full_attention_interval", most=len(numbers))
        return [STATE if (n + 1) % period else FULL for n in numbers]
    if family in families.KIMI_LINEAR:
        recurrent = _numbers(fields, "linear_attn_config.kda_layers", range(1, len(numbers) + 1))
        return [STATE if n + 1 in recurrent else FULL for n in numbers]
    if family in families.SPARSE_LATENT:
        period = fields.count("index_topk_freq")
        offset = fields.count("index_skip_topk_offset", least=0)
        return [FULL if max(n + 1 - offset, 0) % period else INDEXED for n in numbers]
    if family in _ALWAYS_LISTED:
        fields.refuse(next(iter(families.LAYER_LISTS[family])), "it must name each layer's kind")
    if family in (*families.LLAMA_4, *families.STEP):
        return [FULL for _ in numbers]
    return _by_window(fields, numbers)


def _by_window(fields: ConfigFields, numbers: range) -> list[str]:
    switch = fields.get("use_sliding_window")
    if switch not in (None, True, False):
        fields.refuse("use_sliding_window", "it must be true or false")
    if not fields.get("sliding_window") or (switch is not None and not switch):
        return [FULL for _ in numbers]
    if fields.get("sliding_window_pattern") is not None:
        period = fields.count("sliding_window_pattern")
        return [WINDOWED if (n + 1) % period else FULL for n in numbers]
    if switch and fields.family not in ("qwen2", "qwen3"):  # the others count the layers otherwise
        fields.refuse("use_sliding_window", "add layer_types to say which layers have a window")
    first = fields.count("max_window_layers", least=0) if switch else 0
    return [FULL if n < first else WINDOWED for n in numbers]


def _numbers(fields: ConfigFields, name: str, valid: range) -> set[int]:
    listed = fields.get(name)
    if not isinstance(listed, list) or any(type(n) is not int or n not in valid for n in listed):
        fields.refuse(name, f"it must list numbers of layers from {valid[0]} to {valid[-1]}")
    return set(listed)
