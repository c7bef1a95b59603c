"""Parses the values of a trace record: lengths, block ids and times."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from hashlib import blake2b
from itertools import accumulate
from typing import Any

from kvlane.base.text.shown_values import shown
from kvlane.base.text.written_numbers import read_number
from kvlane.trace.request import MAX_BLOCK_ID

_ONLY_INTEGERS = {int}
_LEAST_SIGNED = -(1 << 63)
_EXACT_IN_A_FLOAT = 1 << 53
_DECIMAL = re.compile(r"-?(?:0|[1-9]\d{0,19})", re.ASCII)
_LENGTH_LIMIT = 1 << 63
_ROUNDED = re.compile(r"-?\d[.,]\d+[eE]\+\d+", re.ASCII)
_BETWEEN_NAMES = re.compile(r"[\s,;|]+")
TIME_UNITS_MS: Mapping[str, float] = {"s": 1e3, "ms": 1, "us": 1e-3, "ns": 1e-6}
"""How many milliseconds each unit has."""

_SINCE_1970 = (("ns", 1e17), ("us", 1e14), ("ms", 1e11), ("s", 1.2e9))
"""A first timestamp this large is Unix time in that unit; 1.2e9 s is in 2008."""
_YEAR_2000_MS = 946_684_800_000
_DATE = re.compile(
    r"(\d{4}-\d\d-\d\d)[T ](\d\d:\d\d(?::\d\d)?)(?:[.,](\d+))?\s*(Z|UTC|[+-]\d\d:?\d\d)?", re.ASCII
)


def length_of(record: Mapping[str, Any], name: str) -> int:
    """Return a field as a token count, or raise ``ValueError``."""
    value = record[name]
    if type(value) is int and 0 <= value < _LENGTH_LIMIT:
        return value
    try:
        number = read_number(value, is_count=True) if isinstance(value, str) else value
    except ValueError as error:
        raise ValueError(f"{name} must be an integer: {error}") from error
    if isinstance(number, bool) or not isinstance(number, (int, float)) or number % 1 != 0:
        raise ValueError(f"{name} must be an integer, not {shown(value)}")
    if number < 0:
        raise ValueError(f"{name} must not be negative, not {shown(value)}")
    if number >= _LENGTH_LIMIT:
        raise ValueError(f"{name} must be below 2^63, not {shown(value)}")
    return int(number)


def block_names_of(value: object, scope: str = "", field: str = "hash_ids") -> tuple[int, ...]:
    """Convert a list of block names to integers from 0 to 2^64 - 1, or raise ``ValueError``.

    Negative integers wrap around, and decimal strings count as numbers. Other strings, and all
    names that are local to a ``scope``, are hashed.
    """
    if isinstance(value, str):
        value = _listed(value)
    if not isinstance(value, list):
        raise ValueError(f"{field} must be a list of block names, not {shown(value)}")
    if not value:
        return ()
    are_plain = not scope and set(map(type, value)) == _ONLY_INTEGERS
    if are_plain and min(value) >= 0 and max(value) <= MAX_BLOCK_ID:
        return tuple(value)
    names = [_block_name(each, field, index) for index, each in enumerate(value)]
    return tuple(_hashed(f"{scope}\n{name}") for name in names) if scope else tuple(names)


def chained(names: tuple[int, ...]) -> tuple[int, ...]:
    """Turn ids of single blocks into ids of prefixes.

    Equal tokens after different prefixes have different KV bytes. Python's hash of integers is the
    same in every run.
    """
    return tuple(accumulate(names, lambda prefix, name: hash((prefix, name)) & MAX_BLOCK_ID))


def _listed(text: str) -> list[Any]:
    """Parse the list in a table cell, with or without brackets."""
    try:
        found = json.loads(text)
    except (ValueError, RecursionError):
        found = None
    if isinstance(found, list):
        return found
    if text.count("[") != text.count("]") or "..." in text:
        raise ValueError(f"hash_ids is cut off: {shown(text)}; write the whole list, in quotes")
    if _ROUNDED.search(text):
        raise ValueError(f"hash_ids was rounded: {shown(text)}; export the column as text")
    names = _BETWEEN_NAMES.split(text.strip("[](){} \t"))
    return [name.strip("'\"") for name in names if name]


def _block_name(value: object, field: str, index: int) -> int:
    if isinstance(value, float) and value.is_integer() and abs(value) <= _EXACT_IN_A_FLOAT:
        value = int(value)
    if isinstance(value, str) and _DECIMAL.fullmatch(value.strip()):
        value = int(value)
    if isinstance(value, str) and value.strip():
        return _hashed(value.strip())
    if isinstance(value, int) and not isinstance(value, bool):
        if _LEAST_SIGNED <= value <= MAX_BLOCK_ID:
            return value & MAX_BLOCK_ID
        return _hashed(str(value))
    raise ValueError(f"{field}[{index}] must be an integer or a text, not {shown(value)}")


def _hashed(text: str) -> int:
    digest = blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).digest()
    return int.from_bytes(digest, "little")


class ArrivalTimes:
    """Turns the times of one trace into milliseconds after its first request."""

    def __init__(self, unit: str | None, usual_unit: str, origin_ms: float = 0) -> None:
        """``unit`` is the user's choice, which overrides the format's ``usual_unit``. Dates count
        from ``origin_ms``, which an earlier file may have set, or else from the first."""
        self.origin_ms = origin_ms
        self.unit = unit or usual_unit
        self._is_told = unit is not None
        self._factor = self._delay_factor = TIME_UNITS_MS[self.unit]
        self._start_ms: float | None = None

    def milliseconds(self, value: object) -> float:
        """Convert a timestamp or raise ``ValueError``. A date before the first is negative."""
        if isinstance(value, str):
            date_ms = _date_ms(value)
            if date_ms is not None:
                return self._since_first_date(date_ms)
        number = _time_number(value, "timestamp", "a number or a date")
        if self._start_ms is None:
            self._begin(number)
        return number * self._factor - (self._start_ms or 0)

    def duration_ms(self, value: object) -> float:
        """Convert a delay between two requests to milliseconds."""
        return _time_number(value, "delay", "a number") * self._delay_factor

    def _since_first_date(self, date_ms: float) -> float:
        if self._start_ms is None:
            self._start_ms = self.origin_ms = self.origin_ms or date_ms
        return date_ms - self._start_ms

    def _begin(self, first: float) -> None:
        """Infer the origin of time, and perhaps the unit, from the first timestamp."""
        if not self._is_told:
            self.unit = next((unit for unit, least in _SINCE_1970 if first >= least), self.unit)
            self._factor = TIME_UNITS_MS[self.unit]
        first_ms = first * self._factor
        self._start_ms = 0
        if first_ms >= _YEAR_2000_MS:
            self._start_ms = self.origin_ms = self.origin_ms or first_ms


def _time_number(value: object, name: str, expected: str) -> float:
    try:
        number = read_number(value) if isinstance(value, str) else value
    except ValueError as error:
        example = " such as 2024-02-01T10:00:00Z" if "date" in expected else ""
        raise ValueError(f"{name}: {error}; write {expected}{example}") from error
    if isinstance(number, bool) or not isinstance(number, (int, float)):
        raise ValueError(f"{name} must be {expected}, not {shown(value)}")
    if not 0 <= number < math.inf:
        raise ValueError(f"{name} must be finite and not negative, not {shown(value)}")
    return number


def _date_ms(text: str) -> float | None:
    """Convert an ISO 8601 date to Unix milliseconds; return None for other text."""
    found = _DATE.fullmatch(text.strip())
    if found is None:
        return None
    day, time, fraction, zone = found.groups()
    moment = datetime.fromisoformat(f"{day}T{time}").replace(tzinfo=UTC)
    since_1970 = moment.timestamp()
    if zone and zone[0] in "+-":
        minutes = int(zone[1:3]) * 60 + int(zone[-2:])
        since_1970 += -60 * minutes if zone[0] == "+" else 60 * minutes
    return since_1970 * 1000 + (float(f"0.{fraction}") * 1000 if fraction else 0)
