"""Finds the floating values in LMCache's objects."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import torch

from host_driver.integrations.amd_gpus import has_fnuz
from host_driver.integrations.nonfinite import (
    PLAIN_FP8_MULTIPLE,
    AmbiguousLayout,
    FloatLayout,
    FloatTest,
    Page,
    float_type,
    fp8_type,
    page_of,
)
from host_driver.integrations.packed_records import INDEXER_BYTES, NVFP4_SETTING, record_page
from kvlane.errors import ConfigError

STATE_TYPE = torch.int8
"""LMCache declares recurrent states as this type, which packed heads may have too."""

_MOST_LAYOUTS = 256
_PAGE_TOKENS = (1, 2, 4, 8, 16, 32, 64, 128, 256)


def float_test_of(objects: Sequence[Any], kv_dtype: str, *, is_hybrid: bool) -> FloatTest:
    """Return the test of a store's objects. ``kv_dtype`` may name the type of raw bytes.

    ``is_hybrid`` leaves objects of recurrent states to the test of the model's other objects.
    """
    return FloatTest(
        [
            _layout_of(
                tuple(told.shapes or [told.shape]),
                tuple(told.dtypes or [told.dtype or torch.uint8]),
                each.get_size(),
                kv_dtype,
                is_hybrid=is_hybrid,
            )
            for each in objects
            for told in [each.metadata]
        ]
    )


@lru_cache(_MOST_LAYOUTS)
def _layout_of(
    shapes: tuple[Any, ...], dtypes: tuple[Any, ...], nbytes: int, kv_dtype: str, *, is_hybrid: bool
) -> FloatLayout:
    """Describe an object's tensors, unless a serialiser has left other bytes in their place."""
    pairs = zip(shapes, dtypes, strict=False)
    parts = [_formats_of(shape, dtype, kv_dtype) for shape, dtype in pairs]
    has_floats = any(page.spans for formats in parts for pages in formats for page in pages)
    is_states = is_hybrid and set(dtypes) == {STATE_TYPE}
    if not (has_floats or is_states) and any(len(shape) > 1 for shape in shapes):
        raise ConfigError(
            "an object holds packed heads or bytes of an unknown type, which cannot be tested for "
            'NaN; correct "kv_dtype", or use another --kv-cache-dtype or kvlane\'s connector'
        )
    layout = AmbiguousLayout(parts)
    return layout if layout.nbytes == nbytes else FloatLayout()


def _formats_of(shape: Any, dtype: Any, kv_dtype: str) -> list[list[Page]]:
    nbytes, is_fnuz = math.prod(shape) * dtype.itemsize, has_fnuz()
    if dtype != torch.uint8 or len(shape) <= 1:  # a serialiser's bytes have one axis
        return [[page_of(float_type(dtype), nbytes)]]
    if shape[-1] % PLAIN_FP8_MULTIPLE or kv_dtype == NVFP4_SETTING:
        return _record_formats(shape, is_fnuz=is_fnuz)
    if not kv_dtype:
        raise ConfigError(
            "an object holds raw bytes, which cannot be tested for NaN without their type; "
            'name it as "kv_dtype" in adapter_params, for example "fp8_e4m3"'
        )
    return [[page_of(fp8_type(kv_dtype, is_fnuz=is_fnuz), nbytes)]]


def _record_formats(shape: Any, *, is_fnuz: bool) -> list[list[Page]]:
    """LMCache copies the engine's pages as they are, and does not tell their size."""
    token_bytes, tokens = shape[-1], math.prod(shape[:-1])
    by_token = record_page(token_bytes, tokens * token_bytes, is_fnuz=is_fnuz, is_by_token=True)
    # It repacks the FP8 indexer by token, and some records have no tail.
    is_certain = by_token == record_page(token_bytes, by_token.nbytes, is_fnuz=is_fnuz)
    if is_certain or token_bytes == INDEXER_BYTES:
        return [[by_token]]
    return [
        [record_page(token_bytes, n * token_bytes, is_fnuz=is_fnuz)] * (tokens // n)
        for n in _PAGE_TOKENS
        if not shape[-2] % n
    ]
