"""The layout of a rank's blocks, for the calibrated steps.

Attention kernels order a block's elements in many ways, and tell none. So the kernel writes marked
keys and values into a spare block, and the layout is read from that.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from host_driver.integrations.engine_pipeline import quantiser_of
from host_driver.integrations.vllm.keys.describe import heads_of
from host_driver.integrations.vllm.protocol.groups import CacheGroups, spec_of
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from host_driver.integrations.vllm.worker.paged_cache import PagedCache
from kvlane.codecs.cache_layout import CacheLayout, rotation_of
from kvlane.errors import ConfigError

_MARK, _MARK_BITS = 0x3000, 10
"""Marks are normal numbers in both 16-bit types."""
_REMEDY = "take int8, or remove the step from pipeline"


def require_codable(engine: Any, groups: CacheGroups, settings: ConnectorSettings) -> None:
    """Refuse blocks that are not all layers' plain keys and values."""
    for cause, holds in (
        ("windows or recurrent layers", not groups.is_plain),
        ("latent attention", engine.model_config.use_mla),
        ("pipeline parallelism", engine.parallel_config.pipeline_parallel_size > 1),
        ("context parallelism", engine.parallel_config.decode_context_parallel_size > 1),
        ("split_heads", settings.split_heads),
    ):
        if holds:
            step = quantiser_of(settings.driver.pipeline)
            raise ConfigError(f"{step} does not fit {cause}; {_REMEDY}")


def layout_of(
    engine: Any, cache: Any, tensors: Mapping[str, torch.Tensor], paged: PagedCache, rank: int
) -> CacheLayout:
    """Find the layout, or raise ``ConfigError`` if strides cannot describe it."""
    names = sorted(paged.layers, key=lambda name: [*map(int, re.findall(r"\d+", name))])
    layer, tensor = engine.compilation_config.static_forward_context[names[0]], tensors[names[0]]
    if len({(each.shape, each.dtype) for each in map(tensors.__getitem__, names)}) > 1:
        raise ConfigError(
            f"the layers of this cache differ, as an indexer or a draft model makes them, and no "
            f"calibrated step fits that; {_REMEDY}"
        )
    heads, spec = heads_of(engine, cache, rank), spec_of(cache.kv_cache_groups[0])
    layer_bytes = paged.block_bytes // paged.num_layers
    shape = (2, spec.block_size, len(heads), spec.head_size)
    is_plain = [paged.layers[name] for name in names] == list(range(len(names)))
    is_plain &= tensor.element_size() == 2 and 2 * math.prod(shape) == layer_bytes
    is_plain &= len(tensor) == cache.num_blocks and hasattr(layer.impl, "do_kv_cache_update")
    parts = [*map(_strides_of, _places(layer, tensor, shape))] if is_plain else []
    if len(parts) != 2 or None in parts:
        kernel = layer.get_attn_backend().get_name()
        raise ConfigError(f"{kernel} packs this cache in a way that no step fits; {_REMEDY}")
    numbers = [len(names), len(heads), spec.head_size, spec.block_size, heads[0]]
    for start, token, head, element in filter(None, parts):
        numbers += start, layer_bytes // 2, head, token, element
    model = engine.model_config
    return CacheLayout.of_numbers(numbers, model.model, rotation_of(model.hf_text_config))


def _strides_of(places: Any) -> tuple[int, ...] | None:
    """Return the start and each axis's stride; None if places are not evenly spaced."""
    steps = [np.unique(np.diff(places, axis=axis)) for axis in range(places.ndim)]
    if any(len(each) > 1 or (each < 0).any() for each in steps):
        return None
    return int(places.flat[0]), *(int(each.sum()) for each in steps)


def _places(layer: Any, tensor: Any, shape: tuple[int, ...]) -> Any:
    """Return where the kernel puts each element of [key or value, token, head, element]."""
    count = math.prod(shape)
    numbers = np.zeros(count, np.int64)
    spare = torch.empty_strided(
        (1, *tensor.shape[1:]), tensor.stride(), dtype=tensor.dtype, device=tensor.device
    )
    slots = torch.arange(shape[1], device=tensor.device)
    for shift in range(0, count.bit_length(), _MARK_BITS):
        digits = (torch.arange(count) >> shift) % (1 << _MARK_BITS)
        marks = (_MARK + digits).to(torch.int16).view(tensor.dtype).view(shape).to(tensor.device)
        layer.impl.do_kv_cache_update(layer, marks[0], marks[1], spare.zero_(), slots)
        written = spare.as_strided((count,), (1,)).view(torch.int16).cpu().numpy()
        numbers += (written.astype(np.int64) - _MARK) << shift
    is_whole = np.array_equal(np.sort(numbers), np.arange(count))
    return np.argsort(numbers).reshape(shape) if is_whole else ()
