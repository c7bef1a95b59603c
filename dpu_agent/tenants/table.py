"""The one table of tenants, from which shares, quotas, pipelines and the status take their rows.

``tenants`` has all settings of a tenant. ``fairness.tenants`` and ``offload.pipelines`` may still
give the quotas and the pipeline, and ``cluster.shared.quotas`` overrides shares.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Protocol, TypeVar

from dpu_agent.base.interface import TenantStats
from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.tenant_shares import Owner, TenantShares, entitled_slots
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.fairness.config import FairnessConfig, TenantQuota
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.tenants.config import TenantConfig
from dpu_agent.tenants.sources import Sources
from dpu_agent.tenants.traffic import OTHER
from kvlane.errors import ConfigError
from kvlane.limits import MAX_TENANT_ENTRIES, MAX_TENANT_SHARES
from kvlane.namespace import Namespace

T = TypeVar("T")
_ROUNDING = 1e-9
"""Tolerance for the sum of shares, which are floats."""


class NewPolicy(Protocol):
    """Makes the policy of one owner of a tier."""

    def __call__(
        self,
        name: str,
        capacity_blocks: int,
        planned_blocks: int | None = None,
        *,
        tenant: str = "",
    ) -> EvictionPolicy:
        """Work like ``make_policy``; ``tenant`` is empty for the tenants without a share."""


class Tenants:
    """Tenants with a share are numbered from 1. All others have the number 0 together."""

    def __init__(
        self,
        entries: Mapping[str, TenantConfig],
        fairness: FairnessConfig | None = None,
        offload: OffloadConfig | None = None,
    ) -> None:
        """Raise ``ConfigError`` if the entries contradict each other or the other sections."""
        self._config = {name: entry for name, entry in entries.items() if entry.share}
        _check(entries, self._config)
        self.sources = Sources(list(self._config))
        fairness, offload = fairness or FairnessConfig(), offload or OffloadConfig()
        quotas = {name: quota for name, entry in entries.items() if (quota := entry.quota)}
        steps = {name: entry.pipeline for name, entry in entries.items() if entry.pipeline}
        self.cold_steps = {name: e.cold_step for name, e in entries.items() if e.cold_step}
        for name in self.cold_steps:
            if not offload.tables_directory:
                raise ConfigError(
                    f"tenants.{name}.cold_step needs offload.tables_directory; set it"
                )
            if "/" in name and name not in self._config:
                raise ConfigError(
                    f"tenants.{name}.cold_step cannot tell its blocks from its tenant's others; "
                    f"give the entry a share, or set the step for the whole tenant"
                )
        self.fairness = replace(
            fairness, tenants=_joined(quotas, fairness.tenants, "fairness.tenants")
        )
        self.offload = replace(
            offload, pipelines=_joined(steps, offload.pipelines, "offload.pipelines")
        )
        try:
            self.offload.validate()
        except ConfigError as error:
            raise ConfigError(f"tenants: in the section offload, {error}") from None

    @property
    def shares(self) -> Mapping[str, TenantConfig]:
        """The entries that have a share, in the order of their numbers."""
        return self._config

    def stats(self, stores: Sequence[BlockStore], fairness: Fairness | None) -> list[TenantStats]:
        """Describe each tenant that the settings name. ``stores`` has the agent's tiers."""
        rows = []
        figures = [{each.name: each for each in store.shares()} for store in stores]
        for name in {**self._config, **self.fairness.tenants, **self.offload.pipelines}:
            own = [tier[name] for tier in figures if name in self._config]
            rows.append(
                TenantStats(
                    name,
                    blocks=[each.blocks for each in own],
                    share_blocks=[each.share_blocks for each in own],
                    used_bytes=[each.used_bytes for each in own],
                    share_bytes=[each.share_bytes for each in own],
                    stored_bytes=fairness.stored_bytes(name) if fairness else 0,
                    most_stored_bytes=self.fairness.tenants.get(name, TenantQuota()).stored_bytes,
                    pipeline=self.offload.steps_of(name),
                )
            )
        return rows

    def set_shares(self, changed: Mapping[str, float], stores: Iterable[BlockStore]) -> None:
        """Apply the ``changed`` shares to the stores; other tenants get their configured shares."""
        if unknown := sorted(changed.keys() - self._config.keys()):
            raise ConfigError(
                f"quotas: {unknown[0]!r} is no tenant here; give it a share under tenants"
            )
        shares = [changed.get(name, tenant.share) for name, tenant in self._config.items()]
        if round(sum(shares), 9) > 1:
            raise ConfigError("quotas: with the other tenants the shares exceed 1; lower them")
        for store in stores:
            if isinstance(store.policy, TenantShares):
                store.policy.entitle(shares)

    def new_policy(
        self, tier: str, make: NewPolicy, policy: str, capacity_blocks: int
    ) -> EvictionPolicy:
        """Build the policy of the config section ``tier``: ``policy``, or one for each share."""
        if not self._config:
            return make(policy, capacity_blocks)
        shares = [tenant.share for tenant in self._config.values()]
        left, *entitled = entitled_slots(shares, capacity_blocks)
        owners = [Owner(OTHER, left, make(policy, capacity_blocks, max(1, left)))]
        for (name, tenant), slots in zip(self._config.items(), entitled, strict=True):
            own = tenant.policy_in(tier) or policy
            owners.append(Owner(name, slots, make(own, capacity_blocks, slots, tenant=name)))
        return TenantShares(capacity_blocks, owners)


def _joined(own: Mapping[str, T], former: Mapping[str, T], section: str) -> dict[str, T]:
    if twice := sorted(own.keys() & former.keys()):
        raise ConfigError(f"tenants.{twice[0]} and {section} set the same; keep it under tenants")
    return {**former, **own}


def _check(entries: Mapping[str, TenantConfig], shares: Mapping[str, TenantConfig]) -> None:
    if len(entries) > MAX_TENANT_ENTRIES:
        raise ConfigError(f"tenants: {len(entries)} are named; name {MAX_TENANT_ENTRIES} at most")
    if len(shares) > MAX_TENANT_SHARES:
        raise ConfigError(
            f"tenants: {len(shares)} are named with a share; name {MAX_TENANT_SHARES} at most"
        )
    if OTHER in entries:
        raise ConfigError(f"tenants.{OTHER} is reserved for unnamed tenants; rename the namespace")
    for name in entries:
        try:
            Namespace(name=name)
        except ConfigError as error:
            raise ConfigError(f"tenants.{name}: {error}") from error
    whole = sum(tenant.share for tenant in shares.values())
    if whole > 1 + _ROUNDING:
        raise ConfigError(f"tenants: the shares add up to {whole:g}; lower them to 1 at most")
