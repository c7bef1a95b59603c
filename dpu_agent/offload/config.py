"""The ``offload`` section of the agent's settings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from dpu_agent.base.tenant_names import names_of
from kvlane.base.settings.config import setting
from kvlane.base.text.shown_values import shown
from kvlane.codecs.steps import ENCRYPT, KINDS, QUANTISE, parse_pipeline
from kvlane.errors import ConfigError
from kvlane.limits import MAX_OFFLOAD_THREADS


@dataclass(frozen=True, slots=True)
class OffloadConfig:
    """Offload jobs, pipelines for stored blocks, and encryption at rest."""

    profile: str = setting(
        "emulator", "The jobs that the agent offers: emulator, bluefield-2, bluefield-3 or a file."
    )
    model_rates: bool = setting(False, "Slow jobs and pipelines down to the profile's rates.")
    threads: int = setting(
        2, "Threads of each lane that run steps.", minimum=1, maximum=MAX_OFFLOAD_THREADS
    )
    pipeline: str = setting(
        "", "Lossless steps for all tenants, such as 'zstd,aes-256-gcm'.", separator=","
    )
    pipelines: Mapping[str, object] = setting(
        {}, "Another place for tenants.NAME.pipeline, by the name of a tenant or a namespace."
    )
    master_key_file: str = setting("", "File with the master key; `kvlane keys init` writes one.")
    key_service: str = setting(
        "", "module:function that returns a key service, in place of master_key_file."
    )
    key_directory: str = setting("", "Directory for the tenants' wrapped data keys.")
    tables_directory: str = setting(
        "", "Directory with the files of `kvlane codec calibrate`, for the steps fast and strong."
    )

    def entry(self, name: str) -> str:
        """Return the steps under a name of ``pipelines``, which has a text or a list of them."""
        given = self.pipelines.get(name, "")
        steps: Sequence[Any] = given if isinstance(given, list | tuple) else [given]
        try:
            if not all(isinstance(step, str) for step in steps):
                raise ConfigError(f"{shown(given)} are no steps; write some such as [int8, zstd]")
            parse_pipeline(text := ",".join(steps))
        except ConfigError as error:
            raise ConfigError(f"pipelines.{name}: {error}") from None
        return text

    def steps_of(self, name: str) -> str:
        """Return the steps that the settings give a tenant or a namespace, in their order."""
        chosen: dict[str, str] = {}
        for text in (self.pipeline, *map(self.entry, reversed(names_of(name)))):
            chosen |= parse_pipeline(text)
        return ",".join(chosen[kind] for kind in KINDS if kind in chosen)

    def validate(self) -> None:
        """Raise ``ConfigError`` for an invalid pipeline, or for encryption without keys."""
        if QUANTISE in parse_pipeline(self.pipeline):
            raise ConfigError("pipeline has a lossy step; name each tenant under pipelines")
        for name in self.pipelines:
            if type(name) is not str:
                raise ConfigError(f"pipelines.{name} is no text; put it in quotes")
        chosen = [parse_pipeline(t) for t in (self.pipeline, *map(self.entry, self.pipelines))]
        masters = bool(self.master_key_file) + bool(self.key_service)
        needs_keys = masters or self.key_directory or any(ENCRYPT in each for each in chosen)
        if needs_keys and not (masters == 1 and self.key_directory):
            raise ConfigError(
                "key_directory or a master key is missing; encryption needs key_directory, and "
                "either master_key_file or key_service"
            )
