"""Reads the heads that a model's attention layers cache. Windowed layers may have their own."""

from __future__ import annotations

from dataclasses import dataclass

from kvlane_tools.model_size import families
from kvlane_tools.model_size.fields import MAX_COUNT, ConfigFields

_OVERRIDES = ("num_key_value_heads", "head_dim")
_HARMLESS_OVERRIDES = ("num_attention_heads",)


@dataclass(frozen=True, slots=True)
class KvHeads:
    """A layer's cache for one token. A latent vector is one head without values."""

    count: int
    key_dim: int
    value_dim: int


def heads_of(fields: ConfigFields, kinds: list[str]) -> tuple[KvHeads, KvHeads]:
    """Return the heads of the full layers, and those of the windowed layers."""
    family, count = fields.family, fields.count
    if family in families.LATENT:
        positions = count("qk_rope_head_dim", least=0 if family in families.GLM_LINEAR else 1)
        latent = KvHeads(1, count("kv_lora_rank") + positions, 0)
        return latent, latent
    if family in (*families.COMPRESSING, *families.REPLAYING):
        latent = KvHeads(1, count("head_dim"), 0)
        return latent, latent
    if family in families.MIMO_2:
        return _with_own_values(fields, ""), _with_own_values(fields, "swa_")
    heads = count("num_attention_heads")
    kv_heads = count("num_key_value_heads", most=heads, null=heads)
    derived = 0 if fields.get("head_dim") else count("hidden_size", least=heads) // heads
    head_dim = count("head_dim", null=derived)
    usual = KvHeads(kv_heads, head_dim, head_dim)
    if fields.get("per_layer_config") is not None:
        full = _overridden(fields, kinds, families.FULL, usual)
        return full, _overridden(fields, kinds, families.WINDOWED, usual)
    if family not in families.GEMMA_4:
        return usual, usual
    if fields.get("attention_k_eq_v") and fields.get("num_global_key_value_heads") is not None:
        kv_heads = count("num_global_key_value_heads", most=heads)
    # The values are cached even where they come from the keys' weights.
    return KvHeads(kv_heads, count("global_head_dim"), count("global_head_dim")), usual


def _with_own_values(fields: ConfigFields, prefix: str) -> KvHeads:
    key_dim, values = fields.count(f"{prefix}head_dim"), f"{prefix}v_head_dim"
    value_dim = key_dim if fields.get(values) is None else fields.count(values)
    return KvHeads(fields.count(f"{prefix}num_key_value_heads"), key_dim, value_dim)


def _overridden(fields: ConfigFields, kinds: list[str], kind: str, usual: KvHeads) -> KvHeads:
    """Return the heads of one kind of layer after ``per_layer_config``."""
    listed = fields.get("per_layer_config")
    if not isinstance(listed, dict) or not all(map(_is_override, listed, listed.values())):
        fields.refuse("per_layer_config", f"a layer's number may set {' and '.join(_OVERRIDES)}")
    by_number = {int(number): override for number, override in listed.items()}
    found = set()
    for override in (by_number.get(n, {}) for n, each in enumerate(kinds) if each == kind):
        head_dim = override.get("head_dim", usual.key_dim)
        found.add(KvHeads(override.get("num_key_value_heads", usual.count), head_dim, head_dim))
    if len(found) > 1:
        fields.refuse("per_layer_config", f"kvlane knows only equal heads in the {kind} layers")
    return found.pop() if found else usual


def _is_override(number: str, override: object) -> bool:
    if not (number.isdecimal() and len(number) < 10 and isinstance(override, dict)):
        return False
    return all(
        name in (*_OVERRIDES, *_HARMLESS_OVERRIDES)
        and type(value) is int
        and 0 < value <= MAX_COUNT
        for name, value in override.items()
    )
