"""The parts of a rank's key for unequal layers, cache scales and split kernel blocks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from host_driver.integrations.vllm.protocol.groups import FULL, WINDOW, CacheGroups, spec_of
from kvlane.errors import ConfigError

KEYED_OF_SPEC = (
    "alignment",
    "block_size",
    "cache_dtype_str",
    "dtype",
    "dtypes",
    "head_size",
    "head_size_v",
    "kv_head_major_slots",
    "kv_quant_mode",
    "model_version",
    "num_head_slots",
    "num_kv_heads",
    "page_size_padded",
    "shapes",
    "state_content_bytes",
    "tokens_per_state",
)
"""The fields of a layer's cache specification that shape its bytes."""
_SCALES = ("_k_scale", "_v_scale")


def specs_by_layer(group: Any) -> dict[str, Any]:
    """Return the cache specification of each layer of a group."""
    holder = getattr(group, "kv_cache_spec", group)
    by_layer = getattr(group, "kv_cache_specs", None) or getattr(holder, "kv_cache_specs", None)
    return dict(by_layer or dict.fromkeys(group.layer_names, spec_of(group)))


def attention_specs(groups: CacheGroups, cache: Any) -> list[Any]:
    """Return the specifications of all layers whose keys and values are stored."""
    pairs = zip(groups.each, cache.kv_cache_groups, strict=True)
    stored = [group for own, group in pairs if own.kind in (FULL, WINDOW)]
    return [spec for group in stored for spec in specs_by_layer(group).values()]


def require_causal(specs: list[Any]) -> None:
    """Refuse layers whose KV of a token depends on later tokens."""
    if any(getattr(spec, "non_causal", False) for spec in specs):
        raise ConfigError(
            "this model's attention is not causal, so no prefix of its KV can be reused; run it "
            "without kvlane"
        )


def require_equal_heads(specs: list[Any], step: str) -> None:
    """Refuse a quantising step unless all layers consist of heads of one type and size."""
    heads = {
        (str(spec.dtype), size)
        for spec in specs
        for size in (spec.head_size, getattr(spec, "head_size_v", 0))
        if size
    }
    if len(heads) > 1:
        listed = ", ".join(f"{size} of {dtype}" for dtype, size in sorted(heads))
        raise ConfigError(
            f"{step} quantises heads of one type and size, but this model has {listed}; remove "
            f"it from pipeline"
        )


def unequal_layers(engine: Any, groups: CacheGroups, cache: Any) -> dict[str, Any]:
    """Return each layer's form, if the layers of a group differ, or the groups' heads do."""
    layers = _layers_of(engine)
    forms = [
        [_form_of(spec, layers.get(name)) for name, spec in specs_by_layer(group).items()]
        for group in cache.kv_cache_groups
    ]
    heads = {
        (str(spec.dtype), spec.num_kv_heads, spec.head_size, getattr(spec, "head_size_v", 0))
        for spec in attention_specs(groups, cache)
    }
    is_equal = len(heads) <= 1 and all(form == group[0] for group in forms for form in group)
    names = [list(specs_by_layer(group)) for group in cache.kv_cache_groups]
    return {} if is_equal else {"layers": [names, forms]}


def cache_scales(engine: Any, cache: Any) -> dict[str, Any]:
    """Return the scales of a quantised cache."""
    layers, scales = _layers_of(engine), {}
    for name in (name for group in cache.kv_cache_groups for name in group.layer_names):
        for field in _SCALES:
            scale = getattr(layers.get(name), field, None)
            values = [] if scale is None else scale.flatten().tolist()
            if any(value != 1 for value in values):
                scales[f"{name}.{field}"] = values
    return scales


def kernel_blocks(
    tensors: Mapping[str, Any], cache: Any, *, splits_heads: bool
) -> dict[str, dict[str, int]]:
    """Return into how many pieces the kernel cuts a block, where that reorders its bytes."""
    pieces = {
        name: tensor.shape[0] // cache.num_blocks
        for name, tensor in tensors.items()
        if tensor.shape[0] > cache.num_blocks and not _is_by_token(tensor, splits_heads)
    }
    return {"kernel blocks": pieces} if pieces else {}


def _is_by_token(tensor: Any, splits_heads: bool) -> bool:
    """Whether a stored part of a tensor [block, head, token, content] is a run of tokens."""
    # A quantised piece may end in the scales of its tokens.
    if tensor.ndim != 4 or tensor.element_size() == 1:
        return False
    return bool(splits_heads or tensor.shape[1] == 1 or tensor.stride()[1] < tensor.stride()[2])


def backends_of(engine: Any) -> set[str]:
    """Return the names of all layers' attention backends."""
    return set(map(_backend_of, _layers_of(engine).values()))


def _backend_of(layer: Any) -> str:
    return str(layer.get_attn_backend().get_name()) if hasattr(layer, "get_attn_backend") else ""


def _layers_of(engine: Any) -> Mapping[str, Any]:
    return getattr(getattr(engine, "compilation_config", None), "static_forward_context", {})


def _form_of(spec: Any, layer: Any) -> list[str]:
    kernel = [_backend_of(layer), str(getattr(layer, "isa", ""))]
    return kernel + [str(getattr(spec, name, None)) for name in KEYED_OF_SPEC]
