"""The one table of tenants, from which shares, quotas, pipelines and the status take their rows.

``tenants`` has all settings of a tenant, but ``cluster.shared.quotas`` overrides shares.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from dpu_agent.base.interface import NamespaceTraffic, TenantStats
from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.tenant_shares import Owner, TenantShares, entitled_slots
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.fairness.config import TenantQuota
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.tenants.config import TenantConfig
from dpu_agent.tenants.sections import TenantSections
from dpu_agent.tenants.sources import Sources
from dpu_agent.tenants.traffic import OTHER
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


class Tenants(TenantSections):
    """Tenants with a share are numbered from 1. All others have the number 0 together."""

    def __init__(
        self, entries: Mapping[str, TenantConfig], offload: OffloadConfig | None = None
    ) -> None:
        """Raise ``ConfigError`` if the entries contradict each other or the section ``offload``."""
        super().__init__(entries, offload)
        self.sources = Sources(list(self._config), self.quotas, *self.customer_limits)

    def stats(
        self,
        stores: Sequence[BlockStore],
        fairness: Fairness | None,
        traffic: Mapping[str, NamespaceTraffic],
        refused: Mapping[str, int],
    ) -> list[TenantStats]:
        """Describe each tenant that the settings name. ``stores`` has the agent's tiers.

        ``traffic`` is by namespace, and ``refused`` counts commands by tenant.
        """
        rows, covered = [], defaultdict(list)
        for namespace, moved in traffic.items():
            for name in names_of(namespace):
                covered[name].append(moved)
        figures = [{each.name: each for each in store.shares()} for store in stores]
        for name in {**self._config, **self.quotas, **self.pipelines, **self.entries}:
            own = [tier[name] for tier in figures if name in self._config]
            quota = self.quotas.get(name, TenantQuota())
            rows.append(
                TenantStats(
                    name,
                    blocks=[each.blocks for each in own],
                    share_blocks=[each.share_blocks for each in own],
                    used_bytes=[each.used_bytes for each in own],
                    share_bytes=[each.share_bytes for each in own],
                    stored_bytes=fairness.stored_bytes(name) if fairness else 0,
                    most_stored_bytes=quota.stored_bytes,
                    gb_per_s=quota.gb_per_s,
                    in_flight=quota.in_flight,
                    offload_cores=quota.offload_cores,
                    pipeline=self.steps_of(name),
                    settings=self.entries[name].changed(),
                    traffic=NamespaceTraffic.sum_of(covered[name]),
                    refused_commands=refused.get(name, 0),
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
