"""The order of eviction from the files: within each share, persistent blocks go last."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy import _persistent_last_kernels as kernels
from dpu_agent.cache.policy._list_kernels import listed, new_links
from dpu_agent.cache.policy.base import CompiledPolicy, EvictionPolicy, SlotArray
from dpu_agent.cache.policy.tenant_shares import TenantShares


class PersistentLast(CompiledPolicy):
    """Evicts by ``policy`` while that has a victim, and then persistent blocks by LRU."""

    def __init__(self, policy: EvictionPolicy, persistent: NDArray[np.bool_]) -> None:
        """``persistent`` has a flag for each slot, which stays set until its block has gone."""
        self._policy, self._head = policy, len(persistent)
        self._links = new_links(self._head, 1)
        calls = {name: getattr(policy.calls, name) for name in kernels.CALLS}
        flags = {"persistent": persistent, "listed": np.zeros_like(persistent)}
        super().__init__(
            kernels, kernels.STATE, links=self._links, head=self._head, **calls, **flags
        )
        self.forward_only_to([policy])

    def take_fault(self) -> BaseException | None:
        """Return the fault of the wrapped policy."""
        return self._policy.take_fault()

    def ordered(self) -> SlotArray:
        """Return the policy's slots, and then the listed ones."""
        last = np.array(listed(self._links, self._head), np.int64)
        return np.concatenate([self._policy.ordered(), last])


def persistent_last(policy: EvictionPolicy, persistent: NDArray[np.bool_]) -> EvictionPolicy:
    """Wrap a policy, or each of its shares: persistence must not take room from other tenants."""
    if not isinstance(policy, TenantShares):
        return PersistentLast(policy, persistent)
    owners = [replace(o, policy=PersistentLast(o.policy, persistent)) for o in policy.owners]
    return TenantShares(len(persistent), owners)
