"""The order of eviction in the lowest tier: persistent blocks go last, and held ones never."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.held_keys import HeldKeys
from dpu_agent.cache.policy import _persistent_last_kernels as kernels
from dpu_agent.cache.policy._list_kernels import listed, new_links
from dpu_agent.cache.policy.base import CompiledPolicy, EvictionPolicy, SlotArray
from dpu_agent.cache.policy.tenant_shares import TenantShares


class PersistentLast(CompiledPolicy):
    """Evicts by ``policy`` while that has a victim, and then persistent blocks by LRU."""

    def __init__(
        self, policy: EvictionPolicy, persistent: NDArray[np.bool_], held: HeldKeys
    ) -> None:
        """``persistent`` has a flag for each slot, which stays set until its block has gone."""
        self._policy, self._slots = policy, len(persistent)
        self._links = new_links(self._slots, kernels.HELD + 1)
        calls = {name: getattr(policy.calls, name) for name in kernels.CALLS}
        marks = {"persistent": persistent, "places": np.zeros(self._slots, np.uint8), "held": held}
        super().__init__(
            kernels, kernels.STATE, links=self._links, slots=self._slots, **calls, **marks
        )
        self.forward_only_to([policy])

    def take_fault(self) -> BaseException | None:
        """Return the fault of the wrapped policy."""
        return self._policy.take_fault()

    def ordered(self) -> SlotArray:
        """Return the overdue slots, the policy's, the persistent and the held ones."""
        first, *last = (
            np.array(listed(self._links, self._slots + place), np.int64)
            for place in (kernels.OVERDUE, kernels.PERSISTENT, kernels.HELD)
        )
        return np.concatenate([first, self._policy.ordered(), *last])


def persistent_last(
    policy: EvictionPolicy, persistent: NDArray[np.bool_], held: HeldKeys
) -> EvictionPolicy:
    """Wrap a policy, or each of its shares: no promise may take room from other tenants."""
    if not isinstance(policy, TenantShares):
        return PersistentLast(policy, persistent, held)
    owners = [replace(o, policy=PersistentLast(o.policy, persistent, held)) for o in policy.owners]
    return TenantShares(len(persistent), owners)
