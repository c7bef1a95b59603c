"""Formats sizes, amounts, shares and times for reports."""

from __future__ import annotations

_BYTES = (("PiB", 50), ("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10))
_THOUSANDS = ((1e18, "E"), (1e15, "P"), (1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k"))
_UNITS_MS = (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000))

_LARGE = 99.95


def bytes_text(size: float) -> str:
    """Format a size, such as 4.0 GiB or 160 MiB."""
    for name, shift in _BYTES:
        if size >= 1 << shift:
            amount = size / (1 << shift)
            return f"{amount:,.1f} {name}" if amount < _LARGE else f"{amount:,.0f} {name}"
    return f"{size:,.0f} B"


def amount_text(value: float, unit: str) -> str:
    """Format an amount with a decimal prefix, such as 1.2 TB."""
    for factor, prefix in _THOUSANDS:
        if abs(value) >= factor:
            return f"{value / factor:,.1f} {prefix}{unit}"
    return f"{value:,.3g} {unit}"


def share_text(share: float) -> str:
    """Format a share as a percentage."""
    return f"{share:.2%}"


def ms_text(milliseconds: float | None) -> str:
    """Format a time in s, ms or us."""
    if milliseconds is None:
        return "-"
    if milliseconds >= 1000:
        return f"{milliseconds / 1000:,.2f} s"
    return f"{milliseconds:,.2f} ms" if milliseconds >= 1 else f"{milliseconds * 1000:,.0f} us"


def drive_writes_text(per_day: float) -> str:
    """Format wear, such as 0.58 DWPD."""
    return f"{per_day:,.0f} DWPD" if per_day >= 100 else f"{per_day:.3g} DWPD"


def duration_text(milliseconds: int) -> str:
    """The two largest units of a duration, such as 3 d 4 h."""
    parts: list[str] = []
    for unit, length in _UNITS_MS:
        count, milliseconds = divmod(milliseconds, length)
        if count or parts:
            parts.append(f"{count} {unit}")
    return " ".join(parts[:2]) or "0 s"
