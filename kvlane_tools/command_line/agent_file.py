"""The settings that a command takes for its agent: those of --config, or else the environment's.

A container's variables are all that its agent and a later ``kubectl exec`` have in common.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvlane.base.settings.config import load_mapping, nested, read_mapping
from kvlane.errors import ConfigError
from kvlane_tools.command_line.overrides import Flags, add_settings, agent_type, trusting

if TYPE_CHECKING:
    from dpu_agent.config import AgentConfig

CONFIG_VARIABLE, SET_VARIABLE = "KVLANE_CONFIG", "KVLANE_SET"


@dataclass(frozen=True, slots=True)
class AgentFile:
    """An agent's file, the lines ``name=value`` that override it, and the flags above both."""

    path: Path | None = None
    overrides: tuple[str, ...] = ()
    option: str = "--config"
    """The name by which the user has given the path."""
    flags: Flags = field(default_factory=Flags)

    @classmethod
    def of(cls, path: Path | None, flags: Flags | None = None) -> AgentFile:
        """Return the file of ``--config`` alone; without one, what the two variables give."""
        flags = flags or Flags()
        if path is not None:
            return cls(path, flags=flags)
        named = os.environ.get(CONFIG_VARIABLE)
        lines = map(str.strip, os.environ.get(SET_VARIABLE, "").split("\n"))
        overrides = tuple(filter(None, lines))
        return cls(Path(named) if named else None, overrides, CONFIG_VARIABLE, flags)

    @property
    def is_named(self) -> bool:
        """False if only the defaults are left."""
        return bool(self.origin)

    @property
    def origin(self) -> str:
        """The settings' name in errors; empty for the defaults."""
        typed = self.flags != Flags() and "the command line"
        origins = self.path, self.overrides and SET_VARIABLE, typed
        return " and ".join(map(str, filter(None, origins)))

    def read(self) -> dict[str, Any]:
        """Return the sections of the file alone, unchecked."""
        if self.path is None:
            return {}
        return nested(agent_type(), read_mapping(self.path, self.option), str(self.path))

    def overridden(self, sections: dict[str, Any]) -> dict[str, Any]:
        """Put the overrides into the sections, and return these."""
        add_settings(sections, self.overrides, SET_VARIABLE)
        self.flags.put_into(sections)
        return sections

    def load(self, sections: dict[str, Any] | None = None) -> AgentConfig:
        """Return the checked settings, or raise ``ConfigError``. ``sections`` replaces a read."""
        sections = self.overridden(self.read() if sections is None else sections)
        try:
            return trusting(load_mapping(agent_type(), sections, self.origin), self.flags.networks)
        except ConfigError as error:
            text = str(error).removeprefix(f"{self.origin}: ")
            if flag := self.flags.behind(text):
                raise ConfigError(f"{flag}: {text}") from error
            raise

    def text_of(self, section: str, name: str) -> str | None:
        """Return one setting whatever the others are; the file is read only if it decides."""
        for read in partial(self.overridden, {}), self.read:
            found = read().get(section)
            if isinstance(found, dict) and name in found:
                return str(found[name] or "")
        return None
