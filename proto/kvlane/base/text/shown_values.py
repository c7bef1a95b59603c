"""Shortened ``repr`` of values, for error messages."""

from __future__ import annotations

from reprlib import Repr

_REPR = Repr()
_REPR.maxlevel = 3
_REPR.maxstring = _REPR.maxother = _REPR.maxlong = 80


def shown(value: object) -> str:
    """Return a one-line ``repr``, quickly even for a huge value."""
    try:
        return _REPR.repr(value)
    except ValueError:  # Python refuses to format integers with thousands of digits
        return "a number of thousands of digits"
