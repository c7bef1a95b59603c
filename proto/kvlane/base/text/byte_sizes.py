"""Sizes in bytes, as people write them: ``64GiB``, ``64 GB``, ``64G``, ``0.5TiB``."""

from __future__ import annotations

import math
import re

from kvlane.base.text.shown_values import shown
from kvlane.base.text.written_numbers import read_number
from kvlane.errors import ConfigError

_WRITTEN_UNITS = ("TiB", "TB", "GiB", "GB", "MiB", "MB", "KiB")
_SIZE = re.compile(r"(.*?[0-9]\.?)\s*([A-Za-z]*)\s*", re.DOTALL)
_UNIT = re.compile(r"([kmgtp])?(i)?(b|bytes?)?", re.ASCII | re.IGNORECASE)
_MOST_CHARACTERS = 40


def parse_bytes(size: object) -> int:
    """Parse an integer or a string such as ``64KiB``, ``1.5 GB``, ``64G`` or ``4096`` into bytes.

    Units with an i (``GiB``, ``Gi``) are powers of 1024, the others of 1000. Case is ignored,
    except that ``Gb`` means bits and is rejected.
    """
    if type(size) is int and size >= 0:
        return size
    if isinstance(size, float) and size.is_integer() and size >= 0:
        return int(size)
    found = (
        _SIZE.fullmatch(size) if isinstance(size, str) and len(size) <= _MOST_CHARACTERS else None
    )
    factor = _factor(found[2]) if found else None
    if found is None or factor is None:
        raise ConfigError(_refusal(size))
    try:
        number = read_number(found[1], is_count=factor == 1)
    except ValueError as error:
        raise ConfigError(f"{_refusal(size)} ({error})") from error
    if not 0 <= number * factor < math.inf or (factor == 1 and number != int(number)):
        raise ConfigError(_refusal(size))
    return round(number * factor)


def _factor(unit: str) -> int | None:
    """Return the bytes in a unit, or None if the unit is unknown."""
    found = _UNIT.fullmatch(unit)
    if found is None:
        return None
    prefix, binary, name = found.groups()
    if binary and not prefix:
        return None
    if prefix and name == "b" and prefix.isupper():
        raise ConfigError(f"{unit} means bits; write {unit[:-1]}B for bytes")
    power = "kmgtp".index(prefix.lower()) + 1 if prefix else 0
    return int((1024 if binary else 1000) ** power)


def _refusal(size: object) -> str:
    return (
        f"{shown(size)} is not a size; write whole bytes, or a number and a unit, such as GiB "
        f"(1024^3) or GB (1000^3)"
    )


def format_bytes(size: int) -> int | str:
    """Format a size without rounding: 1073741824 is ``1GiB``, 1000 stays 1000."""
    for unit in _WRITTEN_UNITS:
        nbytes = parse_bytes(f"1{unit}")
        if size and size % nbytes == 0:
            return f"{size // nbytes}{unit}"
    return size
