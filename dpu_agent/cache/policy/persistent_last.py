"""The order of eviction in the lowest tier: persistent blocks go last, and held ones never."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.held_keys import HeldKeys
from dpu_agent.cache.policy import _persistent_last_kernels as kernels
from dpu_agent.cache.policy._list_kernels import listed, new_links
from dpu_agent.cache.policy._protection_kernels import PROTECTION, ROW, ProtectionState
from dpu_agent.cache.policy.base import FORWARDED_CALLS, CompiledPolicy, EvictionPolicy, SlotArray
from dpu_agent.cache.policy.tenant_shares import TenantShares
from dpu_agent.cache.records import KernelState
from kvlane.kernels.native.records import Address


class Protection(KernelState):
    """The retention class of each slot, and the unprotected bytes. All shares use one."""

    address: Address[ProtectionState]

    def __init__(self, classes: NDArray[np.uint8], held: HeldKeys) -> None:
        self.classes = classes
        self.held = held
        self.places = np.zeros(len(classes), np.uint8)
        self._rows = np.zeros(len(classes) + 1, ROW)  # unused pages take no memory
        super().__init__(
            PROTECTION,
            slots=len(classes),
            classes=classes,
            places=self.places,
            held=held,
            rows=self._rows,
        )

    def attach(self, table: NDArray[np.void], locations: NDArray[np.int64], shift: int) -> None:
        """Name the slot table and the locations, whose bits from ``shift`` on are the segment."""
        self._attached = table, locations
        self._state["slot_table"] = table.ctypes.data
        self._state["locations"] = locations.ctypes.data
        self._state["segment_shift"] = shift

    def report_to(self, shares: TenantShares) -> None:
        """Keep unprotected blocks from counting for their shares."""
        self._state["shares_context"] = shares.calls.context
        self._state["shares_moving"] = shares.calls.moving

    @property
    def unprotected_bytes(self) -> int:
        """The lengths of all unprotected blocks."""
        return int(self._state["unprotected_bytes"][0])

    def unprotected_in(self, segments: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return those of some segments. It takes no lock, so a sum may be outdated."""
        rows = self._rows[: max(int(self._state["row_count"][0]), 1)].copy()
        found = rows[np.minimum(rows["segment"].searchsorted(segments), len(rows) - 1)]
        return np.where(found["segment"] == segments, found["unprotected_bytes"], 0.0)


class PersistentLast(CompiledPolicy):
    """Evicts by ``policy`` while that has a victim, and then persistent blocks by LRU."""

    def __init__(self, policy: EvictionPolicy, protection: Protection) -> None:
        self.protection = protection
        self._policy = policy
        self._slots = len(protection.classes)
        self._links = new_links(self._slots, kernels.HELD + 1)
        calls = {name: getattr(policy.calls, name) for name in FORWARDED_CALLS}
        super().__init__(
            kernels,
            kernels.STATE,
            links=self._links,
            slots=self._slots,
            protection=protection,
            classes=protection.classes,
            places=protection.places,
            held=protection.held,
            **calls,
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
    """Wrap a policy, or each of its shares: no promise may take room from other tenants.

    ``persistent`` has a flag for each slot, which stays set until its block has gone.
    """
    protection = Protection(persistent.view(np.uint8), held)
    if not isinstance(policy, TenantShares):
        return PersistentLast(policy, protection)
    owners = [replace(o, policy=PersistentLast(o.policy, protection)) for o in policy.owners]
    shares = TenantShares(len(persistent), owners)
    protection.report_to(shares)
    return shares


def protection_of(policy: EvictionPolicy, slots: int) -> Protection:
    """Return that of a wrapped policy. Any other policy gets one that unprotects no block."""
    first = policy.owners[0].policy if isinstance(policy, TenantShares) else policy
    if isinstance(first, PersistentLast):
        return first.protection
    return Protection(np.zeros(slots, np.uint8), HeldKeys())
