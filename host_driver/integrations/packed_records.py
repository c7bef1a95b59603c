"""Describes the records in which DeepSeek's kernels pack a token's values and their scales."""

from __future__ import annotations

from typing import NamedTuple

from host_driver.integrations.nonfinite import Page, Span, float_type

INDEXER_BYTES, FP4_INDEXER_BYTES = 132, 68
V41_BYTES = (528, 288)
"""DeepSeek-V4.1's records. A page has their scales at its end, or each behind its token."""
NVFP4_SETTING = "nvfp4_ds_mla"
"""The type of cache whose records have a size that plain FP8 could have too."""

_FP8, _EXPONENT = "float8_e4m3fn", "float8_e8m0fnu"
_Field = tuple[str, int, int]
"""A type, an offset and a length in bytes."""


class _Record(NamedTuple):
    head_bytes: int
    """A page has the heads of all its tokens, and then their tails."""
    head: tuple[_Field, ...]
    tail: tuple[_Field, ...] = ()


# FP4 has no NaN, so only its scales are listed.
_RECORDS = {
    656: _Record(656, ((_FP8, 0, 512), ("float32", 512, 16), ("bfloat16", 528, 128))),
    584: _Record(576, ((_FP8, 0, 448), ("bfloat16", 448, 128)), ((_EXPONENT, 0, 7),)),
    528: _Record(512, ((_FP8, 0, 512),), ((_EXPONENT, 0, 16),)),
    512: _Record(512, ((_FP8, 0, 448), (_EXPONENT, 448, 14))),
    352: _Record(352, ((_FP8, 256, 96),)),
    288: _Record(256, (), ((_FP8, 0, 32),)),
    INDEXER_BYTES: _Record(128, ((_FP8, 0, 128),), (("float32", 0, 4),)),
    FP4_INDEXER_BYTES: _Record(64, (), ((_EXPONENT, 0, 4),)),
}


def record_page(token_bytes: int, nbytes: int, *, is_fnuz: bool, is_by_token: bool = False) -> Page:
    """Describe a page by the bytes of its records. An unknown record gives no spans.

    ``is_by_token`` says that each token's scales follow its own values.
    """
    head_bytes, head, tail = _RECORDS.get(token_bytes, _Record(0, ()))
    tokens = nbytes // token_bytes
    regions = (
        ((head, 0, token_bytes), (tail, head_bytes, token_bytes))
        if is_by_token
        else ((head, 0, head_bytes), (tail, tokens * head_bytes, token_bytes - head_bytes))
    )
    spans = (
        Span(kind, start + at, field_bytes, tokens, stride)
        for fields, start, stride in regions
        for name, at, field_bytes in fields
        # On a device with AMD's variant of FP8, kernels differ in which one they write.
        if (kind := float_type(name)) and (name != _FP8 or not is_fnuz)
    )
    return Page(nbytes, tuple(spans))
