"""Number the namespaces, so that each block's slot says whose it is, and the files can too."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.tenant_names import names_of, tenant_of
from dpu_agent.cache._source_kernels import MAX_SOURCE, SHARE_BITS, UNKNOWN_SOURCE, owner_number
from dpu_agent.cache.cursor import pieces
from dpu_agent.cache.policy.base import ANYBODY
from dpu_agent.cache.store import BlockStore
from dpu_agent.cache.tallies import Tallies
from dpu_agent.data.fairness.config import TenantQuota
from dpu_agent.data.fairness.customers import CustomerTerms
from dpu_agent.data.fairness.key_rules import KeyRules
from dpu_agent.data.fairness.terms import tenant_digest
from kvlane.capsule import KeyArray
from kvlane.limits import MAX_TENANT_NAMES
from kvlane.namespace import Namespace


def source_of[Owners: (int, NDArray[np.int64])](owner: Owners) -> Owners:
    """Return the source of an owner, or of each in an array."""
    return owner >> SHARE_BITS


def shareless_owner(source: int) -> int:
    """Return the owner that has this source and no share."""
    return owner_number(ANYBODY, source)


def tenant_id(name: str) -> int:
    """Return the 64 bits by which files and members name a tenant; 0 stands for none."""
    return tenant_digest(name)[0] % (1 << 64) or 1


def marks_of(keys: KeyArray) -> NDArray[np.uint64]:
    """Return the ``tenant_id`` for which each key was rewritten; other keys give any number."""
    words = keys.view(np.uint64)
    return words[:, 0] ^ words[:, 2]


class _Source(NamedTuple):
    namespace: Namespace | None
    tenant: int
    """The id of the longest tenant with a share that covers it, or else of the shortest name."""
    saved: int
    """The id in files, backups and offers, for which the entries of a limit count as shares do."""


class Sources:
    """A source is a namespace, or a tenant whose blocks have come from files or from a member.

    It keeps its number until the agent stops. Beyond ``MAX_SOURCE`` of them, a block knows only its
    share and its limit. One thread makes owners; any thread may look them up.
    """

    def __init__(
        self,
        shares: Sequence[str] = (),
        quotas: Mapping[str, TenantQuota] | None = None,
        customer_bytes: Mapping[str, int] | None = None,
        share_bytes: Mapping[str, int] | None = None,
    ) -> None:
        """``shares`` has the tenants with a share, which are numbered from 1.

        ``customer_bytes`` and ``share_bytes`` have the tenants' limits for each customer.
        """
        self._shares = {name: number for number, name in enumerate(shares, ANYBODY + 1)}
        self._share_of_id = {tenant_id(name): number for name, number in self._shares.items()}
        self._share_ids = [0, *self._share_of_id]
        self._numbers: dict[Namespace | int, int] = {0: UNKNOWN_SOURCE}
        self._sources = [_Source(None, 0, 0)]
        limits = KeyRules.of_quotas(quotas or {})
        with_customers = {*(customer_bytes or ()), *(share_bytes or ())}
        counted = limits.rewritten.union(
            name for name in with_customers if limits.rewritten.isdisjoint(names_of(name))
        )
        self.tallies, self._limits = Tallies(counted), limits.names | counted
        self.customers = CustomerTerms(
            self._shares, quotas, customer_bytes, share_bytes, self.tallies.rooms
        )
        self._entries = {*shares, *self._limits}
        self._names = {tenant_id(name): name for name in sorted(self._entries)}
        self.inherited_ids = frozenset[int]()
        """The ids from earlier releases, which kept no names. Each may be that of a subtenant."""
        for name in sorted(self._entries) if self._limits else ():
            self.owner_of_name(name)  # while numbers are left

    @property
    def subtenants(self) -> list[str]:
        """The names with a slash whose ids files may have, also from former settings."""
        return [name for name in list(self._names.values()) if "/" in name]

    def remember(self, names: Iterable[str]) -> bool:
        """Learn former ``subtenants`` before their blocks arrive; return whether any is new."""
        new = {tenant_id(name): name for name in names if tenant_id(name) not in self._names}
        self._names.update(list(new.items())[: max(0, MAX_TENANT_NAMES - len(self._names))])
        return bool(new)

    def inherit(self, ids: Iterable[int]) -> bool:
        """Add to ``inherited_ids``, up to ``MAX_SOURCE``; return whether any is new."""
        new = sorted({*ids} - self.inherited_ids - {0})[: MAX_SOURCE - len(self.inherited_ids)]
        self.inherited_ids = self.inherited_ids.union(new)
        return bool(new)

    def owner_of(self, namespace: Namespace) -> int:
        """Return the owner number for a namespace's blocks, which combines share and source."""
        return self._named_owner(namespace, namespace.name)

    def owner_of_name(self, namespace: str) -> int:
        """Return the owner number for blocks of which only the namespace's name is known."""
        return self._named_owner(None, namespace)

    def owner_of_id(self, tenant: int) -> int:
        """Return the owner number for blocks of which only the ``tenant_id`` is known."""
        if tenant in self._names:
            return self._named_owner(None, self._names[tenant])
        return self._owner(_Source(None, tenant, tenant), "")

    def owners_of_saved(self, keys: KeyArray, ids: NDArray[np.uint64]) -> NDArray[np.int64]:
        """Return the owners of blocks with saved ids. A rewritten key may name a longer entry."""
        ids, marks = ids.copy(), marks_of(keys)
        for mark in self._names.keys() & set(marks.tolist()) if self._limits else ():
            above = np.array([*map(tenant_id, names_of(self._names[mark]))], np.uint64)
            ids[(marks == np.uint64(mark)) & np.isin(ids, above)] = mark
        distinct, places = np.unique(ids, return_inverse=True)
        return np.array([*map(self.owner_of_id, distinct.tolist())], np.int64)[places]

    def sort_out(self, store: BlockStore) -> None:
        """Apply ``owners_of_saved`` to a store that was just loaded, and has no tallies yet."""
        for piece in pieces([store]) if any("/" in name for name in self._limits) else ():
            owners = self.owners_of_saved(piece.keys, self.saved_ids_of(piece.owners))
            store.arrays.sources[piece.slots] = source_of(owners)

    def _named_owner(self, namespace: Namespace | None, name: str) -> int:
        ids = tenant_id(tenant_of(name, self._shares)), tenant_id(tenant_of(name, self._entries))
        return self._owner(_Source(namespace, *ids), tenant_of(name, self._limits))

    def _owner(self, source: _Source, limited: str) -> int:
        key = source.namespace or source.saved
        if key not in self._numbers and len(self._sources) <= MAX_SOURCE:
            self.tallies.assign(len(self._sources), limited)
            self._sources.append(source)
            self._numbers[key] = len(self._sources) - 1
        number = self._numbers.get(key) or self._numbers.get(source.saved, UNKNOWN_SOURCE)
        return owner_number(self._share_of_id.get(source.tenant, ANYBODY), number)

    def id_of(self, owner: int) -> int:
        """Return the ``tenant_id`` that files, backups and offers have for an owner's blocks."""
        source, share = divmod(owner, 1 << SHARE_BITS)
        return self._sources[source].saved or self._share_ids[share]

    def saved_ids_of(self, owners: NDArray[np.int64]) -> NDArray[np.uint64]:
        """Return ``id_of`` each owner."""
        return _each(self.id_of, owners)

    def ids_of(self, owners: NDArray[np.int64]) -> NDArray[np.uint64]:
        """Return the id of each owner's longest tenant with a share, or of its shortest name."""
        return _each(lambda each: self._sources[source_of(each)].tenant or self.id_of(each), owners)

    def ids_under(self, tenants: Iterable[str]) -> NDArray[np.uint64]:
        """Return the results of ``ids_of`` that some tenants cover, by their shortest names."""
        names = set(tenants)
        names |= {name for name in self._shares if names_of(name)[-1] in names}
        return np.array([*map(tenant_id, names)], np.uint64)

    def listed(self) -> list[tuple[Namespace | None, int]]:
        """Return the namespace, where it is known, and the id of every source, as in ``ids_of``."""
        return [(each.namespace, each.tenant) for each in self._sources[1:]]

    def namespace_of(self, source: int) -> Namespace | None:
        """The namespace of a number; None where it is not known."""
        return self._sources[source].namespace


def _each(id_of: Callable[[int], int], owners: NDArray[np.int64]) -> NDArray[np.uint64]:
    distinct, places = np.unique(owners, return_inverse=True)
    return np.array([*map(id_of, distinct.tolist())], np.uint64)[places]
