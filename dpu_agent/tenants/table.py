"""Number the tenants that have shares, and build the policies that enforce the shares."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.tenant_shares import Owner, TenantShares, entitled_slots
from dpu_agent.cache.store import BlockStore
from dpu_agent.config import TenantConfig
from dpu_agent.metrics.tenants import OTHER
from dpu_agent.tenants.sources import Sources
from kvlane.errors import ConfigError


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
    """The configured tenants, numbered from 1. All other tenants share the number 0."""

    def __init__(self, config: Mapping[str, TenantConfig]) -> None:
        self._config = dict(config)
        self.sources = Sources(list(self._config))

    def set_shares(self, changed: Mapping[str, float], stores: Iterable[BlockStore]) -> None:
        """Apply the ``changed`` shares to the stores; other tenants get their configured shares."""
        if unknown := sorted(changed.keys() - self._config.keys()):
            raise ConfigError(f"quotas: {unknown[0]!r} is no tenant here; list it under tenants")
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
