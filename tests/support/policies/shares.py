"""Eviction policies with shares, for tests: all others, and tenants without names of their own."""

from __future__ import annotations

from collections.abc import Sequence

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.policy.tenant_shares import Owner, TenantShares, entitled_slots


def shares_of(policies: Sequence[str], slots: int, shares: Sequence[float]) -> TenantShares:
    """Owner 0 has the first policy and what the shares leave."""
    entitled = entitled_slots(shares, slots)
    return TenantShares(
        slots,
        [
            Owner(
                f"tenant {number}" if number else "other", its, make_policy(name, slots, its or 1)
            )
            for number, (name, its) in enumerate(zip(policies, entitled, strict=True))
        ],
    )


def lru_shares(slots: int, shares: Sequence[float]) -> TenantShares:
    """Everybody goes by order of use."""
    return shares_of(["lru"] * (len(shares) + 1), slots, shares)
