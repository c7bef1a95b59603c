"""Finds the floating values in the layers of vLLM's blocks."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from vllm import platforms

from host_driver.integrations.nonfinite import (
    PLAIN_FP8_MULTIPLE,
    Page,
    Span,
    float_type,
    fp8_type,
    page_of,
)
from host_driver.integrations.packed_records import NVFP4_SETTING, V41_BYTES, record_page
from host_driver.integrations.releases import VLLM
from host_driver.integrations.vllm.protocol.layer_forms import specs_by_layer
from kvlane.errors import ConfigError

_SCALE_BYTES = 4
_NVFP4_GROUP_BYTES = 9
"""Sixteen values and their scale."""
_EVEN_SLOT_VALUES = 16
"""TurboQuant does not pad the slot of a head with a multiple of so many values."""
_V41_BY_TOKEN_SINCE = (0, 35)
_UNSCALED_MODES = ("NONE", "FP8_PER_TENSOR")
"""In vLLM's other modes of quantisation, scales lie between the values."""


def layer_pages(
    engine: Any, cache: Any, tensors: Mapping[str, Any], heads: int
) -> dict[str, list[Page]]:
    """Describe each layer's part of a block, or of each of its split ``heads``."""
    layers, pages = engine.compilation_config.static_forward_context, {}
    for group in cache.kv_cache_groups:
        for name, spec in specs_by_layer(group).items():
            tensor = tensors[name]
            piece_bytes = math.prod(tensor.shape[1:]) * tensor.element_size() // heads
            page = layer_page(engine, spec, piece_bytes, layers.get(name))
            if heads > 1 and getattr(getattr(spec, "kv_quant_mode", None), "name", "") == "NVFP4":
                raise ConfigError(
                    "split_heads would part NVFP4's values from their scales; turn it off"
                )
            # vLLM may split a block into pieces for its kernels.
            pages[name] = [page] * (len(tensor) // cache.num_blocks)
    specs = [spec for group in cache.kv_cache_groups for spec in specs_by_layer(group).values()]
    require_testable(specs, (own[0] for own in pages.values()))
    return pages


def require_testable(specs: Iterable[Any], pages: Iterable[Page]) -> None:
    """Refuse a quantised cache in which no layer has values of a known type."""
    modes = {spec.kv_quant_mode.name for spec in specs if hasattr(spec, "kv_quant_mode")}
    if (scaled := modes.difference(_UNSCALED_MODES)) and not any(page.spans for page in pages):
        raise ConfigError(
            f"kvlane cannot test a cache of {min(scaled).lower()} for NaN on this device; use "
            f"another --kv-cache-dtype"
        )


def layer_page(engine: Any, spec: Any, nbytes: int, layer: Any = None) -> Page:
    """Describe the bytes that a layer's kernel sees as one block."""
    if hasattr(spec, "shapes"):
        return _state_page(spec, nbytes, has_drafts=engine.speculative_config is not None)
    if not hasattr(spec, "kv_quant_mode"):
        return Page(nbytes)
    mode, cell_bytes = spec.kv_quant_mode.name, spec.state_content_size_bytes
    is_latent, is_fnuz = not spec.head_size_v, platforms.current_platform.is_fp8_fnuz()
    if mode.endswith("PER_TOKEN_HEAD") and spec.head_size == spec.head_size_v:
        fp8 = fp8_type("fp8", is_fnuz=is_fnuz) if mode.startswith("FP8") else None
        half_bytes = cell_bytes // 2
        at = half_bytes - _SCALE_BYTES
        parts = (fp8, 0, at), (float_type(torch.float32), at, _SCALE_BYTES)
        runs = nbytes // half_bytes
        return Page(nbytes, tuple(Span(t, at, n, runs, half_bytes) for t, at, n in parts if t))
    setting = getattr(layer, "kv_cache_dtype", None) or engine.cache_config.cache_dtype
    is_nvfp4 = setting == NVFP4_SETTING and (mode != "NONE" or cell_bytes in V41_BYTES)
    if is_latent and spec.dtype == torch.uint8 and (cell_bytes % PLAIN_FP8_MULTIPLE or is_nvfp4):
        release = tuple(map(int, re.findall(r"\d+", VLLM.version)))
        is_by_token = cell_bytes in V41_BYTES and release >= _V41_BY_TOKEN_SINCE
        return record_page(cell_bytes, nbytes, is_fnuz=is_fnuz, is_by_token=is_by_token)
    if mode == "NVFP4" and (scale := float_type("float8_e4m3fn")):
        # Keys and values each have the scales of all their heads behind them.
        half_bytes = nbytes // 2
        scale_bytes = half_bytes // _NVFP4_GROUP_BYTES
        return Page(nbytes, (Span(scale, half_bytes - scale_bytes, scale_bytes, 2, half_bytes),))
    is_by_slot = mode.startswith("TURBOQUANT") and not platforms.current_platform.is_rocm()
    if is_by_slot and not spec.head_size % _EVEN_SLOT_VALUES and (scale := float_type("float16")):
        # A slot ends with the scale and the zero point of its values.
        at, slots = cell_bytes - _SCALE_BYTES, nbytes // cell_bytes
        return Page(nbytes, (Span(scale, at, _SCALE_BYTES, slots, cell_bytes),))
    if mode not in _UNSCALED_MODES:
        return Page(nbytes)
    if spec.dtype != torch.uint8:
        return page_of(float_type(spec.dtype), nbytes)
    # Indexers and packed records keep raw bytes too, whatever the cache's type.
    is_packed = is_latent and (mode == "NONE" or spec.state_content_bytes is not None)
    if is_packed or cell_bytes % PLAIN_FP8_MULTIPLE:
        return Page(nbytes)
    return page_of(fp8_type(setting, is_fnuz=is_fnuz), nbytes)


def _state_page(spec: Any, nbytes: int, *, has_drafts: bool) -> Page:
    """Describe a convolution's state and the recurrent one.

    Further states are rings, and drafts lengthen the first, so parts of those may be unwritten.
    """
    spans, start = [], 0
    for number, (shape, dtype) in enumerate(zip(spec.shapes[:2], spec.dtypes, strict=False)):
        state_bytes = math.prod(shape) * dtype.itemsize
        if (kind := float_type(dtype)) and state_bytes and (number or not has_drafts):
            spans.append(Span(kind, start, state_bytes))
        start += state_bytes
    return Page(nbytes, tuple(spans))
