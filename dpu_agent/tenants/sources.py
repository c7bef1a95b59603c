"""Number the namespaces, so that each block's slot says whose it is, and the files can too."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.tenant_names import tenant_of
from dpu_agent.cache._source_kernels import MAX_SOURCE, SHARE_BITS, UNKNOWN_SOURCE, owner_number
from dpu_agent.cache.policy.base import ANYBODY
from dpu_agent.data.fairness.terms import tenant_digest
from kvlane.namespace import Namespace

_Owners = TypeVar("_Owners", int, NDArray[np.int64])


def source_of(owner: _Owners) -> _Owners:
    """Return the source of an owner, or of each in an array."""
    return owner >> SHARE_BITS


def shareless_owner(source: int) -> int:
    """Return the owner that has this source and no share."""
    return owner_number(ANYBODY, source)


def tenant_id(name: str) -> int:
    """Return the 64 bits by which files and members name a tenant; 0 stands for none."""
    return tenant_digest(name)[0] % (1 << 64) or 1


class Sources:
    """A source is a namespace, or a tenant whose blocks have come from files or from a member.

    It keeps its number until the agent stops. Beyond ``MAX_SOURCE`` of them, a block knows only its
    share. One thread makes owners; any thread may look them up.
    """

    def __init__(self, shares: Sequence[str] = ()) -> None:
        """``shares`` has the tenants with a share, which are numbered from 1."""
        self._shares = {name: number for number, name in enumerate(shares, ANYBODY + 1)}
        self._share_of_id = {tenant_id(name): number for name, number in self._shares.items()}
        self._share_ids = [0, *self._share_of_id]
        self._numbers: dict[Namespace | int, int] = {0: UNKNOWN_SOURCE}
        self._sources: list[tuple[Namespace | None, int]] = [(None, 0)]

    def owner_of(self, namespace: Namespace) -> int:
        """Return the owner number for a namespace's blocks, which combines share and source."""
        return self._owner(namespace, tenant_id(tenant_of(namespace.name, self._shares)))

    def owner_of_name(self, namespace: str) -> int:
        """Return the owner number for blocks of which only the namespace's name is known."""
        return self._owner(None, tenant_id(tenant_of(namespace, self._shares)))

    def owner_of_id(self, tenant: int) -> int:
        """Return the owner number for blocks of which only the ``tenant_id`` is known."""
        return self._owner(None, tenant)

    def _owner(self, namespace: Namespace | None, tenant: int) -> int:
        source = namespace or tenant
        if source not in self._numbers and len(self._sources) <= MAX_SOURCE:
            self._sources.append((namespace, tenant))
            self._numbers[source] = len(self._sources) - 1
        number = self._numbers.get(source, UNKNOWN_SOURCE)
        return owner_number(self._share_of_id.get(tenant, ANYBODY), number)

    def id_of(self, owner: int) -> int:
        """Return the ``tenant_id`` of an owner's blocks."""
        source, share = divmod(owner, 1 << SHARE_BITS)
        return self._sources[source][1] or self._share_ids[share]

    def ids_of(self, owners: NDArray[np.int64]) -> NDArray[np.uint64]:
        """Return ``id_of`` each owner."""
        distinct, places = np.unique(owners, return_inverse=True)
        return np.array([*map(self.id_of, distinct.tolist())], np.uint64)[places]

    def listed(self) -> list[tuple[Namespace | None, int]]:
        """Return the namespace, where it is known, and the ``tenant_id`` of every source."""
        return self._sources[1:]

    def namespace_of(self, source: int) -> Namespace | None:
        """The namespace of a number; None where it is not known."""
        return self._sources[source][0]
