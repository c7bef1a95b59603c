"""The settings that a command takes for its agent: those of --config, or else the environment's.

A container's variables are all that its agent and a later ``kubectl exec`` have in common.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvlane.base.settings.config import load_mapping, read_mapping
from kvlane_tools.command_line.overrides import add_settings

if TYPE_CHECKING:
    from dpu_agent.config import AgentConfig

CONFIG_VARIABLE, SET_VARIABLE = "KVLANE_CONFIG", "KVLANE_SET"


@dataclass(frozen=True, slots=True)
class AgentFile:
    """An agent's file, and the lines ``name=value`` that override it."""

    path: Path | None = None
    overrides: tuple[str, ...] = ()
    option: str = "--config"
    """The name by which the user has given the path."""

    @classmethod
    def of(cls, path: Path | None) -> AgentFile:
        """Return the file of ``--config`` alone; without one, what the two variables give."""
        if path is not None:
            return cls(path)
        named = os.environ.get(CONFIG_VARIABLE)
        lines = map(str.strip, os.environ.get(SET_VARIABLE, "").split("\n"))
        return cls(Path(named) if named else None, tuple(filter(None, lines)), CONFIG_VARIABLE)

    @property
    def is_named(self) -> bool:
        """False if only the defaults are left."""
        return bool(self.path or self.overrides)

    @property
    def origin(self) -> str:
        """The settings' name in errors; empty for the defaults."""
        return " and ".join(map(str, filter(None, (self.path, self.overrides and SET_VARIABLE))))

    def read(self) -> dict[str, Any]:
        """Return the sections of the file alone, unchecked."""
        return read_mapping(self.path, self.option) if self.path else {}

    def overridden(self, sections: dict[str, Any]) -> dict[str, Any]:
        """Put the overrides into the sections, and return these."""
        add_settings(sections, self.overrides, SET_VARIABLE)
        return sections

    def load(self) -> AgentConfig:
        """Return the checked settings, or raise ``ConfigError``."""
        from dpu_agent.config import AgentConfig  # slow to import

        return load_mapping(AgentConfig, self.overridden(self.read()), self.origin)

    def text_of(self, section: str, name: str) -> str | None:
        """Return one setting whatever the others are; the file is read only if it decides."""
        for read in partial(self.overridden, {}), self.read:
            found = read().get(section)
            if isinstance(found, dict) and name in found:
                return str(found[name] or "")
        return None
