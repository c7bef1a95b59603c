"""Finds the floating values in the connector's blocks and in the tier's rows."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

import torch
from vllm import platforms

from host_driver.integrations.nonfinite import (
    PLAIN_FP8_MULTIPLE,
    FloatLayout,
    Page,
    Span,
    float_type,
    fp8_type,
    page_of,
)
from host_driver.integrations.packed_records import NVFP4_SETTING, V41_BYTES, record_page
from host_driver.integrations.releases import VLLM
from host_driver.integrations.vllm.layer_forms import specs_by_layer

_SCALE_BYTES = 4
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
            page = _page_of(engine, spec, piece_bytes, layers.get(name))
            # vLLM may split a block into pieces for its kernels.
            pages[name] = [page] * (len(tensor) // cache.num_blocks)
    return pages


def row_layouts(engine: Any, cache: Any, offloading: Any) -> dict[int, FloatLayout]:
    """Describe a row of vLLM's CPU cache for each group whose places in it are known."""
    groups = {each.group_id: cache.kv_cache_groups[each.group_id] for each in offloading.groups}
    specs = {at: list(specs_by_layer(group).values()) for at, group in groups.items()}
    sizes = {spec.page_size_bytes for own in specs.values() for spec in own}
    rank_bytes, blocks = offloading.worker_kv_bytes_per_block, offloading.cache.blocks_per_chunk
    # A scheduler may see one layer in the place of all, which then do not add up.
    if len(sizes) != 1 or max(sizes) * max(map(len, specs.values())) > rank_bytes:
        return {}
    (page_bytes,) = sizes
    ranks = 1 if offloading.replicated_layout else offloading.parallel.world_size
    pages = {
        at: [
            _page_of(engine, spec, _value_bytes(spec), None)._replace(nbytes=page_bytes)
            for spec in own
        ]
        for at, own in specs.items()
    }
    first, *others = {page for own in pages.values() for page in own}
    if not others and (len(groups) == 1 or _is_one_type(first)):
        # The order of such pages does not matter, and an unused one is empty or has their type.
        whole = FloatLayout([first] * (ranks * blocks * (rank_bytes // page_bytes)))
        return dict.fromkeys(groups, whole)
    is_by_layer = "L" in str(offloading.kv_cache_layout)[:2]
    is_direct = blocks == 1 == offloading.parallel.pp_size and not offloading.canonical_layout
    if not (is_by_layer and is_direct):
        return {}
    return {
        at: FloatLayout([*own, Page(rank_bytes - len(own) * page_bytes)] * ranks)
        for at, own in pages.items()
    }


def _is_one_type(page: Page) -> bool:
    return [span.run_bytes for span in page.spans] == [page.nbytes]


def _value_bytes(spec: Any) -> int:
    """Count the bytes of a layer's block without its padding."""
    return int(spec.state_content_size_bytes * spec.num_heads * spec.num_states)


def _page_of(engine: Any, spec: Any, nbytes: int, layer: Any) -> Page:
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
