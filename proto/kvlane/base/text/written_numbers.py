"""Numbers as people and spreadsheets write them: ``12``, ``1.5``, ``1,234,567``, ``1 234,5``."""

from __future__ import annotations

import re

_BETWEEN_GROUPS = " \u00a0\u2009\u202f'\u2019_"
"""Characters that can only separate thousands: spaces, apostrophes and underscores."""
_PLAIN = re.compile(r"(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
_GROUPED = re.compile(
    rf"\d{{1,3}}(?:([{_BETWEEN_GROUPS}])\d{{3}})(?:\1\d{{3}})*(?:[.,]\d+)?", re.ASCII
)
_COMMA_GROUPS = re.compile(r"\d{1,3}(?:(?:,\d{3}){2,}(?:\.\d+)?|,\d{3}\.\d+)", re.ASCII)
_DOT_GROUPS = re.compile(r"\d{1,3}(?:(?:\.\d{3}){2,}(?:,\d+)?|\.\d{3},\d+)", re.ASCII)
_AMBIGUOUS = re.compile(r"[1-9]\d{0,2},\d{3}", re.ASCII)
_AMBIGUOUS_COUNT = re.compile(r"[1-9]\d{0,2}\.000", re.ASCII)
_COMMA_DECIMAL = re.compile(r"\d+,\d+", re.ASCII)
_WHOLE = re.compile(r"\d+", re.ASCII)


def read_number(text: str, *, is_count: bool = False) -> int | float:
    """Parse a number; raise ``ValueError`` if the text is invalid or ambiguous.

    A single dot starts the decimals. A comma starts decimals or separates thousands, so ``1,234``
    is ambiguous. With ``is_count``, ``2.000`` is ambiguous too.
    """
    stripped = text.strip().replace("\u2212", "-")
    sign = -1 if stripped.startswith("-") else 1
    digits = stripped[1:] if stripped[:1] in ("+", "-") else stripped
    if _AMBIGUOUS.fullmatch(digits):
        whole, decimals = digits.split(",")
        raise ValueError(
            f"{text!r} is ambiguous: {whole}{decimals} or {whole}.{decimals}; write one of these"
        )
    if is_count and _AMBIGUOUS_COUNT.fullmatch(digits):
        whole = digits.partition(".")[0]
        raise ValueError(f"{text!r} is ambiguous: {whole}000 or {whole}; write one of these")
    if _GROUPED.fullmatch(digits):
        digits = re.sub(rf"[{_BETWEEN_GROUPS}]", "", digits).replace(",", ".")
    elif _COMMA_GROUPS.fullmatch(digits):
        digits = digits.replace(",", "")
    elif _DOT_GROUPS.fullmatch(digits):
        digits = digits.replace(".", "").replace(",", ".")
    elif _COMMA_DECIMAL.fullmatch(digits):
        digits = digits.replace(",", ".")
    if not _PLAIN.fullmatch(digits):
        raise ValueError(f"{text!r} is not a number")
    return sign * (int(digits) if _WHOLE.fullmatch(digits) else float(digits))
