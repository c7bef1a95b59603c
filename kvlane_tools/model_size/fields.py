"""Reads the fields of a ``config.json`` under their usual names, and checks their values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn

from kvlane.base.text.shown_values import shown
from kvlane.errors import ConfigError
from kvlane_tools.model_size import families

MAX_COUNT = 1 << 30


class ConfigFields:
    """The fields of a text model, with their type's defaults."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        section = "text_config" if config.get("text_config") else "llm_config"
        nested = config.get(section)
        self.given: Mapping[str, Any] = nested if isinstance(nested, dict) else config
        self._prefix = f"{section}." if self.given is nested else ""
        self.family = str(self.given.get("model_type", config.get("model_type")))
        self._defaults = families.DEFAULTS.get(self.family, families.UNKNOWN_DEFAULTS)
        if self.given is nested:
            self._defaults = self._defaults | {"dtype": _first(config, "dtype")[1]}

    def get(self, name: str) -> Any:
        """Return a field's value, or else its default, or else None."""
        value = _first(self.given, name)[1]
        return self._defaults.get(name) if value is None and name not in self.given else value

    def count(self, name: str, *, most: int = MAX_COUNT, least: int = 1, null: int = 0) -> int:
        """Return a whole number. ``null`` is the meaning of a null, if the field may be one."""
        value = self.get(name)
        if value is None and null and (name in self.given or name in self._defaults):
            return null
        if type(value) is not int or not least <= value <= most:
            self.refuse(name, f"it must be a whole number from {least} to {most}")
        return value

    def dtype(self, name: str) -> str:
        """Return an element type, or "" if the field names none."""
        value = self.get(name)
        if value not in (None, "bfloat16", "float16", "float32"):
            self.refuse(name, "it must be bfloat16, float16 or float32")
        return value or ""

    def refuse(self, name: str, reason: str) -> NoReturn:
        """Raise a ``ConfigError`` that shows a field as the file has it."""
        found, value = _first(self.given, name)
        told = "missing" if value is None and name not in self.given else shown(value)
        raise ConfigError(f"the field {shown(self._prefix + found)} is {told}; {reason}")


def _first(given: Mapping[str, Any], name: str) -> tuple[str, Any]:
    """Return the name under which a field is set, and its value."""
    for path in (name, *families.OTHER_NAMES.get(name, ())):
        value: Any = given
        for part in path.split("."):
            value = value.get(part) if isinstance(value, Mapping) else None
        if value is not None:
            return path, value
    return name, None
