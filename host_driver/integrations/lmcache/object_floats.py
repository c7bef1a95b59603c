"""Finds the floating values in LMCache's objects."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import torch

from host_driver.integrations.nonfinite import (
    PLAIN_FP8_MULTIPLE,
    FloatLayout,
    FloatTest,
    Page,
    float_type,
    fp8_type,
    latent_page,
    page_of,
)
from kvlane.errors import ConfigError

_MOST_LAYOUTS = 256


def float_test_of(objects: Sequence[Any], kv_dtype: str) -> FloatTest:
    """Return the test of a store's objects. ``kv_dtype`` may name the type of raw bytes."""
    return FloatTest(
        [
            _layout_of(
                tuple(told.shapes or [told.shape]),
                tuple(told.dtypes or [told.dtype or torch.uint8]),
                each.get_size(),
                kv_dtype,
            )
            for each in objects
            for told in [each.metadata]
        ]
    )


@lru_cache(_MOST_LAYOUTS)
def _layout_of(
    shapes: tuple[Any, ...], dtypes: tuple[Any, ...], nbytes: int, kv_dtype: str
) -> FloatLayout:
    """Describe an object's tensors, unless a serialiser has left other bytes in their place."""
    pairs = zip(shapes, dtypes, strict=False)
    layout = FloatLayout(_page_of(shape, dtype, kv_dtype) for shape, dtype in pairs)
    return layout if layout.nbytes == nbytes else FloatLayout()


def _page_of(shape: Any, dtype: Any, kv_dtype: str) -> Page:
    nbytes, is_fnuz = math.prod(shape) * dtype.itemsize, None if torch.version.hip else False
    if dtype != torch.uint8 or len(shape) <= 1:  # a serialiser's bytes have one axis
        return page_of(float_type(dtype), nbytes)
    if shape[-1] % PLAIN_FP8_MULTIPLE:
        return latent_page(shape[-1], nbytes, is_fnuz=is_fnuz, is_by_token=True)
    if not kv_dtype:
        raise ConfigError(
            "an object holds raw bytes, which cannot be tested for NaN without their type; "
            'name it as "kv_dtype" in adapter_params, for example "fp8_e4m3"'
        )
    return page_of(fp8_type(kv_dtype, is_fnuz=is_fnuz), nbytes)
