"""Finds the floating values in SGLang's pools of raw rows: indexers and DeepSeek-V4's."""

from __future__ import annotations

import re
from typing import Any

import torch

from host_driver.integrations.nonfinite import FloatType, Page, Span, float_type, page_of
from host_driver.integrations.packed_records import (
    FP4_INDEXER_BYTES,
    INDEXER_BYTES,
    V41_BYTES,
    record_page,
)
from host_driver.integrations.sglang.arguments import argument
from kvlane.errors import ConfigError

Row = list[Page]
"""One layer's bytes of a page."""

_EXPONENTS = float_type("float8_e8m0fnu")
_PAGE_ALIGNMENTS = {656: 1, 584: 576, 528: 512, 288: 256}
"""The multiple of bytes to which a page of each of FlashMLA's records is padded."""
_INDEX_PAGE_TOKENS = 64
_FP4_KEY_BYTES, _FP4_SCALE_BYTES = 64, 4
_LATENT_VALUES, _ROTARY_VALUES = 512, 64
_PLAIN_VALUES = (_LATENT_VALUES, _LATENT_VALUES + _ROTARY_VALUES)
_CARRIED_TOKENS = 4
"""The last rows of a ring, which the next page reads. The others may be unwritten."""


def possible_rows(pool: Any, name: str, *, is_fnuz: bool) -> list[Row] | None:
    """List the formats that a pool's rows may have; None if it is no pool of raw rows.

    Rows of an unknown format raise ``ConfigError``.
    """
    if hasattr(pool, "state_page_bytes"):
        return [[_state_page(pool)]]
    if hasattr(pool, "indexer_page_stride_size"):
        nbytes = pool.indexer_page_stride_size
    elif hasattr(pool, "page_aligned_only"):
        nbytes = pool.item_bytes
    else:
        return None
    buffers = getattr(pool, "device_buffers", None)
    if getattr(pool, "pool_name", "") == "qsa_indexer":
        is_fp8 = "fp8" in str(argument("qsa_indexer_dtype"))
        return [[page_of(float_type("float8_e4m3fn" if is_fp8 else "bfloat16"), nbytes)]]
    if buffers and (kind := float_type(buffers[0].dtype)):
        return [[page_of(kind, nbytes)]]
    ratio = int(found[1]) if (found := re.search(r"_c(\d+)", name)) else 1
    # Some pools count their pages in compressed tokens, and some indexers pool four tokens.
    for tokens in (pool.page_size // ratio, pool.page_size, pool.page_size // 4):
        if "indexer" in name or hasattr(pool, "indexer_page_stride_size"):
            rows = _index_rows(name, tokens, nbytes, is_fnuz=is_fnuz)
        else:
            rows = _key_rows(name, tokens, nbytes, is_fnuz=is_fnuz)
        if rows:
            return rows
    raise ConfigError(
        f"kvlane does not know the {nbytes} bytes of a page in SGLang's pool {name}, so it cannot "
        f"test them for NaN; use another --kv-cache-dtype, or a kvlane that knows this model"
    )


def _index_rows(name: str, tokens: int, nbytes: int, *, is_fnuz: bool) -> list[Row]:
    if name.endswith("scale"):
        return [[page_of(_EXPONENTS, nbytes)]] if nbytes == tokens * _FP4_SCALE_BYTES else []
    if nbytes == tokens * _FP4_KEY_BYTES:  # FP4 has no NaN, and its scales have their own pool
        return [[Page(nbytes)]]
    for token_bytes in (INDEXER_BYTES, FP4_INDEXER_BYTES):
        if nbytes == tokens * token_bytes:
            page_tokens = tokens if "_c4_" in name else _index_page_tokens(name)
            pages = 1 if tokens % page_tokens else tokens // page_tokens
            return [[record_page(token_bytes, nbytes // pages, is_fnuz=is_fnuz)] * pages]
    return []


def _index_page_tokens(name: str) -> int:
    """Count the tokens in a page of an indexer's kernel. A row may hold several such pages."""
    if not re.search(r"_c[12]_", name):
        return _INDEX_PAGE_TOKENS
    from sglang.srt.mem_cache.deepseek_v4_memory_pool import DSV41_INDEX_PAGE_SIZE  # slow

    return int(DSV41_INDEX_PAGE_SIZE)


def _key_rows(name: str, tokens: int, nbytes: int, *, is_fnuz: bool) -> list[Row]:
    widths = [_ROTARY_VALUES] if name.endswith("rope") else _PLAIN_VALUES
    if any(nbytes == tokens * values * torch.bfloat16.itemsize for values in widths):
        return [[page_of(float_type(torch.bfloat16), nbytes)]]
    if nbytes == tokens * _LATENT_VALUES:  # FP8 whose rotary values have their own pool
        return [[record_page(_LATENT_VALUES, nbytes, is_fnuz=is_fnuz)]]
    rows = []
    for token_bytes, alignment_bytes in _PAGE_ALIGNMENTS.items():
        used_bytes = tokens * token_bytes
        if nbytes == used_bytes + -used_bytes % alignment_bytes:
            page = record_page(token_bytes, used_bytes, is_fnuz=is_fnuz)
            rows.append([page._replace(nbytes=nbytes)])
        if nbytes == used_bytes and token_bytes in V41_BYTES:
            rows.append([record_page(token_bytes, nbytes, is_fnuz=is_fnuz, is_by_token=True)])
    return rows


def _state_page(pool: Any) -> Page:
    """Describe a compressor's ring. A row has values and then scores, which start at -infinity."""
    if hasattr(pool, "state_infos"):  # from SGLang 1.0.1 on
        dtype = pool.state_infos[0].dtype
    else:
        dtype = pool.state_pools[0].kv_score_buffer.kv_score.dtype
    if (kind := float_type(dtype)) is None:
        raise ConfigError(f"kvlane cannot test states of {dtype} for NaN; keep them as float32")
    nbytes, rows = pool.state_page_bytes, min(pool.ring_size, _CARRIED_TOKENS)
    row_bytes = nbytes // pool.ring_size
    # A ring of one row starts with running maxima of scores instead.
    value_bytes = row_bytes // 2 if pool.ring_size > 1 else 0
    quiet_nan = kind.mask | kind.mask >> 1
    scores = (
        FloatType(kind.nbytes, quiet_nan, quiet_nan),
        FloatType(kind.nbytes, (1 << 8 * kind.nbytes) - 1, kind.pattern),  # +infinity
    )
    fields = [(kind, 0, value_bytes), *((t, value_bytes, row_bytes - value_bytes) for t in scores)]
    first = nbytes - rows * row_bytes
    return Page(nbytes, tuple(Span(t, first + at, n, rows, row_bytes) for t, at, n in fields if n))
