"""The ``fairness`` section of the agent's settings."""

from __future__ import annotations

from dataclasses import dataclass

from kvlane.base.settings.config import BYTES, setting
from kvlane.errors import ConfigError

_LEAST_RATE = 1e-6


@dataclass(frozen=True, slots=True)
class TenantQuota:
    """One tenant's weight, and its limits over all lanes. A limit of 0 means none."""

    weight: int = setting(1, "Share of a busy lane, within the class.", minimum=1, maximum=100)
    stored_bytes: int = setting(
        0,
        "Room for the tenant's blocks in all tiers together.",
        unit=BYTES,
        minimum=0,
        maximum=1 << 60,
    )
    gb_per_s: float = setting(0.0, "Payload in both directions together.", unit="GB/s", minimum=0)
    in_flight: int = setting(
        0, "Commands that move payload at the same time.", minimum=0, maximum=1_000_000
    )
    offload_cores: float = setting(0.0, "Seconds of offload work in each second.", minimum=0)

    def validate(self) -> None:
        """Raise ``ConfigError`` for a rate that is too small to count with."""
        for name in ("gb_per_s", "offload_cores"):
            if 0 < getattr(self, name) < _LEAST_RATE:
                raise ConfigError(f"{name} is too small; use 0 or at least {_LEAST_RATE:f}")


@dataclass(frozen=True, slots=True)
class FairnessConfig:
    """How classes and tenants share the agent."""

    turns: str = setting(
        "auto",
        "When the tenants of a busy lane take turns, by deficit round robin.",
        rule="With auto they do if a tenant has a weight or quota, or a lane has several classes.",
        choices=("auto", "always", "never"),
    )
    yielding_bytes: int = setting(
        64 << 10,
        "Payload that a class may have posted while a higher class is active.",
        unit=BYTES,
        rule="More gives the lower class throughput, and costs the higher class latency.",
        minimum=4 << 10,
        maximum=256 << 10,
    )
    yielding_gap_us: int = setting(
        0,
        "Pause between a lower class's chunks, until this long after the last real-time transfer.",
        unit="us",
        rule="With 0 the weights decide. 400 lowers real-time latency, but unbroken real-time "
        "traffic then nearly stops a batch tenant.",
        minimum=0,
        maximum=2000,
    )
    max_wait_ms: int = setting(
        2000,
        "A command that has waited this long for its quota gets OVER_QUOTA.",
        unit="ms",
        minimum=0,
        maximum=3_600_000,
    )
