"""Latency profiles: YAML files with the tier speeds and prefill costs for a virtual replay.

Each section says where its figures come from, and reports repeat that.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from kvlane.base.settings.config import BYTES, load_file, setting
from kvlane.errors import ConfigError

DEFAULT_PROFILE = "llama-3-70b-fp16"
_SHIPPED = Path(__file__).parent / "profiles"
_SUFFIX = ".yaml"
SOURCES = ("measured", "stated")


@dataclass(frozen=True, slots=True)
class ModelFigures:
    """The size and prefill cost of the model's tokens."""

    name: str = setting("", "The model's name in reports.")
    kv_bytes_per_token: int = setting(
        0, "Keys and values of one token, all layers and ranks together.", unit=BYTES
    )
    block_tokens: int = setting(512, "Tokens of a full block of the trace.", minimum=1)
    flops_per_token: float = setting(
        0.0,
        "Floating-point operations of prefill for one token.",
        rule="Twice the number of parameters; state in basis whether attention is included.",
        minimum=0,
    )
    basis: str = setting("", "The source of these figures.")

    @property
    def block_bytes(self) -> int:
        """The size of a full block."""
        return self.kv_bytes_per_token * self.block_tokens


@dataclass(frozen=True, slots=True)
class AcceleratorFigures:
    """The speed of the accelerator that runs prefill."""

    prefill_tflops: float = setting(
        0.0, "Sustained rate of prefill, in units of 10^12 operations a second.", minimum=0
    )
    source: str = setting("stated", "Whether the rate was measured.", choices=SOURCES)
    basis: str = setting("", "How the rate was measured, or where it is stated.")


@dataclass(frozen=True, slots=True)
class TierSpeed:
    """The speed of loading blocks from a tier into the engine."""

    latency_us: float = setting(
        0.0, "Time to the first byte, paid once per request.", unit="microseconds", minimum=0
    )
    gigabytes_per_second: float = setting(0.0, "Throughput; 1 GB is 10^9 bytes.", minimum=0)
    source: str = setting("stated", "Whether the figures were measured.", choices=SOURCES)
    basis: str = setting("", "How the figures were measured, or where they are stated.")


@dataclass(frozen=True, slots=True)
class LatencyProfile:
    """All costs that a virtual replay assumes."""

    model: ModelFigures = ModelFigures()
    accelerator: AcceleratorFigures = AcceleratorFigures()
    hbm: TierSpeed = TierSpeed()
    dram: TierSpeed = TierSpeed()
    nvme: TierSpeed = TierSpeed()
    remote: TierSpeed = TierSpeed()

    def validate(self) -> None:
        """Raise ``ConfigError`` if the KV size of a token is missing."""
        if self.model.kv_bytes_per_token == 0:
            raise ConfigError("model.kv_bytes_per_token must be given, such as 320KiB")

    def of(self, tier: str) -> TierSpeed:
        """Return a tier's speed; raise ``ConfigError`` if the profile lacks it."""
        figures: TierSpeed = getattr(self, tier)
        if figures.gigabytes_per_second == 0:
            raise ConfigError(
                f"the profile has no speed for tier {tier}; add a section {tier!r} with "
                f"latency_us and gigabytes_per_second"
            )
        return figures


def with_block_tokens(profile: LatencyProfile, block_tokens: int) -> LatencyProfile:
    """Return a copy of the profile with another number of tokens per block."""
    return replace(profile, model=replace(profile.model, block_tokens=block_tokens))


def default_model() -> ModelFigures:
    """Return the model of the default profile."""
    return load_profile(DEFAULT_PROFILE).model


def shipped_profiles() -> list[str]:
    """Return the names of the built-in profiles."""
    return sorted(path.stem for path in _SHIPPED.glob(f"*{_SUFFIX}"))


def load_profile(name: str) -> LatencyProfile:
    """Load a built-in profile by name, or a YAML file by path."""
    if name in shipped_profiles():
        return load_file(LatencyProfile, _SHIPPED / f"{name}{_SUFFIX}")
    is_path = "/" in name or name == "-" or name.endswith((".yaml", ".yml"))
    if not is_path and not Path(name).exists():
        raise ConfigError(
            f"--profile {name!r}: no such profile; one of {', '.join(shipped_profiles())}, or the "
            f"path of a YAML file"
        )
    return load_file(LatencyProfile, name, "--profile")
