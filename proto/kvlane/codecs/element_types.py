"""The element types that quantising reads, as namespaces and quantised data name them."""

from __future__ import annotations

from kvlane.codecs.steps import DTYPES

_DTYPE_OF = {
    **dict.fromkeys(("bfloat16", "bf16"), "bfloat16"),
    **dict.fromkeys(("float16", "fp16", "half"), "float16"),
}
QUANTISED_MARK = ord("Q")


def quantisable_type(kv_dtype: str) -> str:
    """Return the one of ``DTYPES`` that a namespace's ``kv_dtype`` names, or ""."""
    # Engines name the cache's type first, as in "uint8 of torch.bfloat16".
    return _DTYPE_OF.get(kv_dtype.lower().strip().partition(" ")[0].removeprefix("torch."), "")


def recorded_type(start: bytes) -> str:
    """Return the type in the first three bytes of quantised data, or "" if they are none."""
    is_quantised = len(start) >= 3 and start[0] == QUANTISED_MARK and start[2] < len(DTYPES)
    return DTYPES[start[2]] if is_quantised else ""
