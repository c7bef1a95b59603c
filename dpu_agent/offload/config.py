"""The ``offload`` section of the agent's settings."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from kvlane.base.settings.config import setting
from kvlane.codecs.steps import ENCRYPT, QUANTISE, parse_pipeline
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
    steps: str = setting("", "Custom steps, each as module:function.", separator=",")
    master_key_file: str = setting("", "File with the master key; `kvlane keys init` writes one.")
    key_service: str = setting(
        "", "module:function that returns a key service, in place of master_key_file."
    )
    key_directory: str = setting("", "Directory for the tenants' wrapped data keys.")
    tables_directory: str = setting(
        "", "Directory with the files of `kvlane codec calibrate`, for the steps fast and strong."
    )

    def validate(self, tenant_steps: Iterable[str] = ()) -> None:
        """Raise ``ConfigError`` for an invalid pipeline, or for encryption without keys."""
        if QUANTISE in parse_pipeline(self.pipeline):
            raise ConfigError(
                "pipeline has a lossy or custom step; set tenants.NAME.pipeline for each tenant"
            )
        chosen = [parse_pipeline(text) for text in (self.pipeline, *tenant_steps)]
        masters = bool(self.master_key_file) + bool(self.key_service)
        needs_keys = masters or self.key_directory or any(ENCRYPT in each for each in chosen)
        if needs_keys and not (masters == 1 and self.key_directory):
            raise ConfigError(
                "key_directory or a master key is missing; encryption needs key_directory, and "
                "either master_key_file or key_service"
            )
