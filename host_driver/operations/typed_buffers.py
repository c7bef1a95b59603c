"""Compare the element type of a caller's arrays with the type that quantising reads."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np

from kvlane.codecs.cache_layout import CacheLayout
from kvlane.codecs.element_types import quantisable_type
from kvlane.codecs.steps import DTYPES, QUANTISE, is_custom, parse_pipeline
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

ELEMENT_TYPE = "element_type"
"""The key in a dtype's metadata that names a tensor's type which numpy lacks."""


def typed(arrays: Any) -> Iterator[tuple[int, str]]:
    """Yield index and type of each of a ``BlockList``'s owners that is more than plain bytes."""
    for index, array in enumerate(arrays[:1] if isinstance(arrays, np.ndarray) else arrays):
        dtype = array.dtype
        if dtype.metadata and ELEMENT_TYPE in dtype.metadata:
            yield index, dtype.metadata[ELEMENT_TYPE]
        # numpy has no bfloat16, so its bits travel as small integers.
        elif not (
            dtype.type in (np.void, np.bytes_) or (dtype.kind in "iu" and dtype.itemsize <= 2)
        ):
            yield index, str(dtype)


def require_type(arrays: Any, name: str, wanted: str, setting: str) -> None:
    """Raise ``ConfigError`` for an array that ``setting`` would have quantising misread."""
    for index, dtype in typed(arrays):
        if dtype != wanted:
            other = f", or set that to {dtype}" if dtype in DTYPES else ""
            raise ConfigError(
                f"{name}[{index}] holds {dtype}, but {setting} is {wanted}, which quantising "
                f"would read; convert it to {wanted}{other}"
            )


def quantised_type(namespace: Namespace, pipeline: str) -> str:
    """Return the type as which a pipeline reads a namespace's blocks; "" if it is lossless."""
    step = pipeline and parse_pipeline(pipeline).get(QUANTISE)
    return quantisable_type(namespace.kv_dtype) if step and not is_custom(step) else ""


def require_stored_type(arrays: Any, quantised: str) -> None:
    """Check the blocks of a STORE against a ``quantised_type``."""
    if quantised:
        require_type(arrays, "blocks", quantised, "the namespace's kv_dtype")


def require_coded_rows(layout: CacheLayout | None, block_tokens: int, row_bytes: int) -> None:
    """Raise ``ConfigError`` unless a block of such rows has the layout of a calibrated step."""
    if layout is None:
        return
    has_rows = layout.tokens == 1 or layout.keys.token == layout.values.token == layout.channels
    if not has_rows or (layout.tokens, 2 * layout.channels) != (block_tokens, row_bytes):
        raise ConfigError(
            f"cache_layout does not describe {block_tokens} rows of {row_bytes} bytes; give it "
            f"these sizes, and token as the first axis"
        )
