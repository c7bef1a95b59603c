"""A ``DynamicCache`` as named tensors, which can be cut into prompts, joined and stored."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from host_driver.integrations.releases import TRANSFORMERS

with TRANSFORMERS.fitting():
    from transformers import DynamicCache

Tensors = dict[str, Any]
"""By ``LAYER.keys``, ``LAYER.values``, ``LAYER.conv.N`` and ``LAYER.recurrent.N``. The first axis
is the prompt. Keys and values are [prompt, head, token, element], and end with the newest token."""


def new_cache(config: Any) -> Any:
    """An empty cache for a model of this configuration."""
    with TRANSFORMERS.fitting():  # older releases take no configuration
        return DynamicCache(config=config)


@TRANSFORMERS.fitting()
def tensors_of(cache: Any) -> Tensors:
    """Return views of all that a cache holds."""
    tensors: Tensors = {}
    for index, layer in enumerate(cache.layers):
        if getattr(layer, "is_initialized", False) and layer.keys.numel():
            tensors |= {f"{index}.keys": layer.keys, f"{index}.values": layer.values}
        for kind in ("conv", "recurrent"):
            states = getattr(layer, f"{kind}_states", {})
            tensors |= {f"{index}.{kind}.{n}": s for n, s in states.items() if s is not None}
    return {name: tensor.detach() for name, tensor in tensors.items()}


@TRANSFORMERS.fitting()
def cache_of(config: Any, tensors: Tensors, tokens: int) -> Any:
    """Build the cache that a model has after ``tokens`` tokens."""
    cache = new_cache(config)
    for name, tensor in tensors.items():
        index, kind, *number = name.split(".")
        if kind == "keys":
            cache.update(tensor, tensors[f"{index}.values"], int(index))
        elif kind != "values":
            getattr(cache.layers[int(index)], f"update_{kind}_state")(tensor, int(number[0]))
    # Windows and states have counted only the tokens that they hold.
    for layer in cache.layers if tensors else ():
        if hasattr(layer, "cumulative_length"):
            layer.cumulative_length = tokens
        if hasattr(layer, "cumulative_length_linear"):
            layer.cumulative_length_linear.fill_(tokens)
    return cache


def one_prompt(tensors: Tensors, row: int, tokens: int) -> Tensors:
    """Return one prompt of a batch, without the padding before its ``tokens`` tokens."""
    return {
        name: tensor[row : row + 1, :, -tokens:] if _has_tokens(name) else tensor[row : row + 1]
        for name, tensor in (tensors.items() if tokens else ())
    }


def joined(prompts: Sequence[Tensors]) -> Tensors:
    """Join prompts into a batch. Zeros pad them on the left, and stand for an empty one."""
    batch = {}
    for name in max(prompts, key=len):
        rows = [each.get(name) for each in prompts]
        longest = max((row for row in rows if row is not None), key=torch.numel)
        batch[name] = longest.new_zeros((len(rows), *longest.shape[1:]))
        for place, row in zip(batch[name], rows, strict=True):
            if row is not None:
                (place[:, -row.shape[2] :] if _has_tokens(name) else place).copy_(row[0])
    return batch


def _has_tokens(name: str) -> bool:
    return name.endswith((".keys", ".values"))
