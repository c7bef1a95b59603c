"""Divides a tier into tenants' shares, each with its own eviction policy."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy import _tenant_shares_kernels as kernels
from dpu_agent.cache.policy.base import (
    ANYBODY,
    FORWARDED_CALLS,
    CompiledPolicy,
    EvictionPolicy,
    SlotArray,
)

_FIGURES = ["entitled", "blocks", "evicted", "units"]
_EPSILON = 1e-9
"""Offsets rounding, so that a share of 0.29 gives 29 slots of 100."""


def entitled_slots(shares: Sequence[float], slots: int) -> list[int]:
    """Return the slots that are left for all other tenants, then each share's (at least 1)."""
    named = [max(1, int(share * slots * (1 + _EPSILON))) for share in shares]
    return [max(0, slots - sum(named)), *named]


@dataclass(frozen=True, slots=True)
class Owner:
    """A tenant with a share, or all others together."""

    name: str
    entitled: int
    """The share in slots."""
    policy: EvictionPolicy
    """Created for all slots of the tier, with ``entitled`` as its planned blocks."""


@dataclass(frozen=True, slots=True)
class OwnerFigures:
    """An owner's part of a tier."""

    name: str
    entitled: int
    """The share in the store's units, which are slots if those are equal."""
    blocks: int
    """Published blocks."""
    evicted: int
    units: int = 0
    """The room of the published blocks, in units."""


class TenantShares(CompiledPolicy):
    """An ``EvictionPolicy`` made of one policy for each owner. The first owner is ``ANYBODY``."""

    def __init__(self, slots: int, owners: Sequence[Owner]) -> None:
        assert 1 <= len(owners) <= kernels.MAX_OWNERS
        self.owners = tuple(owners)
        self._slots = np.zeros(slots, kernels.SLOT)
        self._rows = np.zeros(len(owners), kernels.OWNER)
        for row, owner in zip(self._rows, owners, strict=True):
            for name in FORWARDED_CALLS:
                row[name] = getattr(owner.policy.calls, name)
            row["entitled"] = owner.entitled
        counts = {"owner_count": len(owners), "capacity": slots, "serving": ANYBODY}
        super().__init__(kernels, kernels.SHARES, owners=self._rows, slots=self._slots, **counts)
        self.forward_only_to([owner.policy for owner in owners])

    def count_in(self, units: int) -> None:
        """Convert the shares to the units of a store that has so many."""
        before, entitled = int(self._state["capacity"][0]), self._rows["entitled"].tolist()
        self._rows["entitled"] = [each * units // before for each in entitled]
        self._state["capacity"] = units

    def entitle(self, shares: Sequence[float]) -> None:
        """Change the tenants' shares."""
        self._rows["entitled"] = entitled_slots(shares, int(self._state["capacity"][0]))

    @contextmanager
    def passing_over(
        self, rows: list[int], locked: Callable[[], AbstractContextManager[None]]
    ) -> Iterator[None]:
        """Let these owners evict last meanwhile. ``locked()`` holds the store's lock."""
        units = int(self._state["capacity"][0])
        with locked():
            self._rows["counted"][rows] -= units
        try:
            yield
        finally:
            with locked():
                self._rows["counted"][rows] += units

    def take_fault(self) -> BaseException | None:
        """The fault of the first policy that has one."""
        faults = (owner.policy.take_fault() for owner in self.owners)
        return next((fault for fault in faults if fault is not None), None)

    def ordered(self) -> SlotArray:
        """All slots in the order of eviction, the owner furthest above its share first."""
        with np.errstate(divide="ignore", invalid="ignore"):
            excess = self._rows["counted"] / self._rows["entitled"]
        order = np.argsort(-excess, kind="stable")
        return np.concatenate([self.owners[row].policy.ordered() for row in order])

    @property
    def owner_column(self) -> NDArray[np.int8]:
        """A view of every slot's owner."""
        column: NDArray[np.int8] = self._slots["owner"]
        return column

    def owners_of(self, slots: SlotArray) -> NDArray[np.int64]:
        """Return the owners of slots that are published or being written."""
        return self.owner_column[slots].astype(np.int64)

    def leaving(self) -> NDArray[np.bool_]:
        """Return, for every slot, whether its block is being demoted."""
        leaving: NDArray[np.bool_] = self._slots["is_leaving"] != 0
        return leaving

    def counted(self) -> list[int]:
        """Return each owner's count of units: reserved, or published and not being demoted."""
        counted: list[int] = self._rows["counted"].tolist()
        return counted

    def figures(self) -> list[OwnerFigures]:
        """Return each owner's counts. Any thread may call."""
        return [
            OwnerFigures(owner.name, *row)
            for owner, row in zip(self.owners, self._rows[_FIGURES].tolist(), strict=True)
        ]
