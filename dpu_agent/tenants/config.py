"""An entry of the section ``tenants``."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any

from dpu_agent.data.fairness.config import TenantQuota
from kvlane.base.settings.agent_settings import POLICY_NAMES
from kvlane.base.settings.config import BYTES, declaration, setting
from kvlane.codecs.steps import QUANTISE, calibrated_step, nominal_bits, parse_pipeline
from kvlane.errors import ConfigError
from kvlane.limits import MAX_BLOCK_AGE_S


def _of_quota(name: str) -> Any:
    declared = declaration(TenantQuota, name)
    return field(default=declared.default, metadata=declared.metadata)


def _check_policy(name: str) -> None:
    if name and name not in POLICY_NAMES:
        raise ConfigError(f"{name!r} is unknown; one of {', '.join(sorted(POLICY_NAMES))}")


def _check_cold_step(step: str) -> None:
    if step and not calibrated_step(step):
        raise ConfigError(f"{step!r} is no calibrated step; write strong, or one such as strong:4")


@dataclass(frozen=True, slots=True)
class TenantConfig:
    """One tenant's share, eviction policies, pipeline, weight and quotas. A quota of 0 is none."""

    share: float = setting(
        0.0,
        "Fraction of each tier's bytes that the tenant may keep; others borrow the unused part.",
        rule="All shares may add up to 1. Tenants that are not named share the remainder.",
        minimum=0.0,
        maximum=1.0,
    )
    policy: str = setting("", "Eviction policy; empty uses each tier's own.", check=_check_policy)
    store_policy: str = setting("", "Overrides policy in the dram tier.", check=_check_policy)
    nvme_policy: str = setting("", "Overrides policy in the SSD tier.", check=_check_policy)
    hbm_policy: str = setting("", "Overrides policy in the hbm tier.", check=_check_policy)
    pipeline: str = setting(
        "",
        "Steps for its stored blocks, such as 'int8,aes-256-gcm'.",
        check=parse_pipeline,
        separator=",",
    )
    cold_step: str = setting(
        "",
        "The stronger step, such as 'strong', that its cold blocks of the step fast change to.",
        check=_check_cold_step,
    )
    cold_after_s: int = setting(3600, "Idle time after which a block is cold.", minimum=1)
    cold_cores: float = setting(
        0.25, "Part of one core that recoding may take.", minimum=0.001, maximum=1.0
    )
    weight: int = _of_quota("weight")
    stored_bytes: int = _of_quota("stored_bytes")
    gb_per_s: float = _of_quota("gb_per_s")
    in_flight: int = _of_quota("in_flight")
    offload_cores: float = _of_quota("offload_cores")
    held_bytes: int = setting(
        0, "Most room that the tenant's held conversations may take.", unit=BYTES, minimum=0
    )
    max_age_s: int = setting(
        0,
        "Age at which a block or conversation ends; 0 means never.",
        rule="It ends persistent and held ones too.",
        unit="seconds",
        minimum=0,
        maximum=MAX_BLOCK_AGE_S,
    )
    customer_share_bytes: int = setting(
        0,
        "Room that each of its customers (tenant_by_salt) may take in its share; 0 means all.",
        rule="A customer's further blocks use the room that no share guarantees.",
        unit=BYTES,
        minimum=0,
        maximum=1 << 60,
    )
    customer_stored_bytes: int = setting(
        0,
        "The stored_bytes of each of its customers (tenant_by_salt) that has no entry.",
        unit=BYTES,
        minimum=0,
        maximum=1 << 60,
    )

    @property
    def quota(self) -> TenantQuota | None:
        """The tenant's weight and quotas; None if it sets none."""
        quota = TenantQuota(**{f.name: getattr(self, f.name) for f in fields(TenantQuota)})
        return None if quota == TenantQuota() else quota

    def changed(self) -> dict[str, str]:
        """Return the settings that differ from their defaults, as texts."""
        values = ((each, getattr(self, each.name)) for each in fields(self))
        return {each.name: str(value) for each, value in values if value != each.default}

    def policy_in(self, tier: str) -> str:
        """Return the policy for ``store``, ``hbm`` or ``nvme``; empty means the tier's own."""
        return str(getattr(self, f"{tier}_policy") or self.policy)

    def validate(self) -> None:
        """Raise ``ConfigError`` for an entry without effect, or a policy without a share."""
        if self.customer_share_bytes and not self.share:
            raise ConfigError("customer_share_bytes divides the tenant's share; set share too")
        has_policy = any(map(self.policy_in, ("store", "hbm", "nvme")))
        has_limit = self.quota or self.held_bytes or self.customer_stored_bytes
        if not self.share > 0 and (
            has_policy or not (self.pipeline or has_limit or self.max_age_s or self.cold_step)
        ):
            raise ConfigError(
                f"share ({self.share}) must be more than 0 and at most 1; only an entry with a "
                "pipeline or a quota, and without a policy, may leave it out"
            )
        (self.quota or TenantQuota()).validate()
        first, cold = parse_pipeline(self.pipeline).get(QUANTISE), calibrated_step(self.cold_step)
        calibrated = calibrated_step(first or "")
        if first and cold and (not calibrated or nominal_bits(*calibrated) < nominal_bits(*cold)):
            raise ConfigError(
                f"cold_step {self.cold_step} recodes no block of {first}; take fast in pipeline"
            )
