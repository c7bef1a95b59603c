"""Several values of a setting, which a user gives as a list and the code keeps as one text."""

from __future__ import annotations

from kvlane.base.text.shown_values import shown
from kvlane.errors import ConfigError


def joined[T](value: T, name: str, separator: str = ",") -> T | str:
    """Join a list of texts, or raise ``ConfigError``. Any other value is returned as it is."""
    if not isinstance(value, list | tuple):
        return value
    if isinstance(value, tuple) and not all(isinstance(item, str) for item in value):
        return value  # such as a socket's host and port, which the caller explains better
    for item in value:
        if not isinstance(item, str) or not item:
            raise ConfigError(f"{name}: the list has {shown(item)}; write each value as a text")
        if separator in item:
            raise ConfigError(
                f"{name}: {shown(item)} contains {separator!r}, which separates values; "
                f"list single values without it"
            )
    return separator.join(value)
