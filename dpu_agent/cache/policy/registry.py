"""Eviction policies by the name that a configuration gives them."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from dpu_agent.cache.policy import classic
from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.reuse import ReusePolicy
from kvlane.errors import ConfigError

Factory = Callable[[int, int], EvictionPolicy]
"""Creates a policy from ``capacity_blocks`` and ``planned_blocks``."""

POLICIES: Mapping[str, Factory] = {
    "arc": lambda slots, planned: classic.ArcPolicy(slots, planned_blocks=planned),
    "clock": lambda slots, _: classic.ClockPolicy(slots),
    "clock_age": lambda slots, planned: classic.ClockAgePolicy(slots, planned_blocks=planned),
    "lfu": lambda slots, _: classic.LfuPolicy(slots),
    "lfu_decay": lambda slots, _: classic.LfuDecayPolicy(slots),
    "lru": lambda slots, _: classic.LruPolicy(slots),
    "lru_k": lambda slots, planned: classic.LruKPolicy(slots, planned_blocks=planned),
    "mq": lambda slots, planned: classic.MqPolicy(slots, planned_blocks=planned),
    "reuse": lambda slots, planned: ReusePolicy(slots, planned_blocks=planned),
    "s3_fifo": lambda slots, planned: classic.S3FifoPolicy(slots, planned_blocks=planned),
    "sieve": lambda slots, _: classic.SievePolicy(slots),
    "two_q": lambda slots, planned: classic.TwoQPolicy(slots, planned_blocks=planned),
    "w_tinylfu": lambda slots, planned: classic.WTinyLfuPolicy(slots, planned_blocks=planned),
}
"""All policies by name."""

LEARNING: Mapping[str, Callable[[int, int, bytes], EvictionPolicy]] = {
    "reuse": lambda slots, planned, learnt: ReusePolicy(
        slots, planned_blocks=planned, learnt=learnt
    ),
}
"""The policies that can start from saved state."""


def make_policy(
    name: str, capacity_blocks: int, planned_blocks: int | None = None, *, learnt: bytes = b""
) -> EvictionPolicy:
    """Create a policy for ``capacity_blocks`` slots. An unknown name raises ``ConfigError``.

    ``planned_blocks`` (at least 1; default: all slots) is the number of blocks that the policy
    expects to hold, such as a tenant's share. ``learnt`` is state from ``ReusePolicy.learnt``.
    """
    planned = capacity_blocks if planned_blocks is None else planned_blocks
    factory = POLICIES.get(name)
    if factory is None:
        raise ConfigError(
            f"unknown eviction policy {name!r}; choose one of: {', '.join(sorted(POLICIES))}"
        )
    if learnt:
        if name not in LEARNING:
            raise ConfigError(
                f"the policy {name} learns nothing; use one of: {', '.join(LEARNING)}"
            )
        return LEARNING[name](capacity_blocks, planned, learnt)
    return factory(capacity_blocks, planned)
