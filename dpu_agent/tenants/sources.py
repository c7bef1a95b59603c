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
from dpu_agent.tenants.owner_names import OwnerName, OwnerNames, engine_of, has_tag, tenant_id
from kvlane.capsule import KeyArray
from kvlane.namespace import Namespace


def source_of[Owners: (int, NDArray[np.int64])](owner: Owners) -> Owners:
    """Return the source of an owner, or of each in an array."""
    return owner >> SHARE_BITS


def shareless_owner(source: int) -> int:
    """Return the owner that has this source and no share."""
    return owner_number(ANYBODY, source)


def marks_of(keys: KeyArray) -> NDArray[np.uint64]:
    """Return the ``tenant_id`` for which each key was rewritten; other keys give any number."""
    words = keys.view(np.uint64)
    return words[:, 0] ^ words[:, 2]


class _Source(NamedTuple):
    namespace: Namespace | None
    name: OwnerName
    tenant: int
    """The id of the longest tenant with a share that covers it, or else of the shortest name."""


class Sources:
    """A source is a namespace, or the owner that files, a backup or a member have named.

    Its share and its limit follow from its name, and it keeps its number until the agent stops.
    Beyond ``MAX_SOURCE`` of them, a block knows only its share and its limit. One thread makes
    owners; any thread may look them up.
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
        self._numbers: dict[Namespace | OwnerName, int] = {OwnerName(0): UNKNOWN_SOURCE}
        self._sources = [_Source(None, OwnerName(0), 0)]
        limits = KeyRules.of_quotas(quotas or {})
        with_customers = {*(customer_bytes or ()), *(share_bytes or ())}
        counted = limits.rewritten.union(
            name for name in with_customers if limits.rewritten.isdisjoint(names_of(name))
        )
        self.tallies, self._limits = Tallies(counted), limits.names | counted
        self.customers = CustomerTerms(
            self._shares, quotas, customer_bytes, share_bytes, self.tallies.rooms
        )
        self.entries = frozenset({*shares, *self._limits})
        """The tenants with a share or a limit."""
        self.names = OwnerNames()
        self.names.learn(map(OwnerName.of_tenant, self.entries))
        for name in sorted(self.entries) if self._limits else ():
            self._owner(OwnerName.of_tenant(name))  # while numbers are left

    def owner_of(self, namespace: Namespace) -> int:
        """Return the owner number for a namespace's blocks, which combines share and source."""
        return self._owner(OwnerName.of_namespace(namespace.name, engine_of(namespace)), namespace)

    def owner_of_name(self, namespace: str) -> int:
        """Return the owner number for blocks of which only the namespace's name is known."""
        return self._owner(OwnerName.of_namespace(namespace))

    def owner_of_id(self, owner_id: int) -> int:
        """Return the owner number for blocks of which only the id is known."""
        return self._owner(self.names.get(owner_id) or OwnerName(owner_id))

    def owner_of_told(self, name: OwnerName) -> int:
        """Return the owner number for blocks that a member has named."""
        if len(self._sources) <= MAX_SOURCE:
            self.names.learn([name])
        return self._owner(name) if name.name else self.owner_of_id(name.id)

    def owners_of_saved(self, keys: KeyArray, ids: NDArray[np.uint64]) -> NDArray[np.int64]:
        """Return the owners of blocks with saved ids. A rewritten key may name a longer entry."""
        ids, marks = ids.copy(), marks_of(keys)
        for marked in self.names.among(set(marks.tolist())) if self._limits else ():
            above = np.array([*map(tenant_id, names_of(marked.name))], np.uint64)
            ids[(marks == np.uint64(marked.id)) & np.isin(ids, above)] = marked.id
        distinct, places = np.unique(ids, return_inverse=True)
        return np.array([*map(self.owner_of_id, distinct.tolist())], np.int64)[places]

    def sort_out(self, store: BlockStore) -> None:
        """Apply ``owners_of_saved`` to a store that was just loaded, and has no tallies yet."""
        for piece in pieces([store]) if any("/" in name for name in self._limits) else ():
            owners = self.owners_of_saved(piece.keys, self.saved_ids_of(piece.owners))
            store.arrays.sources[piece.slots] = source_of(owners)

    def _owner(self, name: OwnerName, namespace: Namespace | None = None) -> int:
        known = self.names.get(name.id)
        if known is not None and known.name not in ("", name.name):  # two names have one id
            name = self._entry_of(name)
        tenant = tenant_id(tenant_of(name.name, self._shares)) if name.name else name.id
        if (key := namespace or name) not in self._numbers and len(self._sources) <= MAX_SOURCE:
            self.names.learn([name] if name.name else ())
            self.tallies.assign(len(self._sources), tenant_of(name.name, self._limits))
            self._sources.append(_Source(namespace, name, tenant))
            self._numbers[key] = len(self._sources) - 1
        number = self._numbers.get(key) or self._numbers.get(self._entry_of(name), UNKNOWN_SOURCE)
        return owner_number(self._share_of_id.get(tenant, ANYBODY), number)

    def _entry_of(self, name: OwnerName) -> OwnerName:
        """Return the longest entry that covers a name, or else the shortest name that does."""
        return OwnerName.of_tenant(tenant_of(name.name, self.entries)) if name.name else name

    def id_of(self, owner: int) -> int:
        """Return the id that says best whose an owner's blocks are. ``names`` explains it."""
        source, share = divmod(owner, 1 << SHARE_BITS)
        return self._sources[source].name.id or self._share_ids[share]

    def numbers_of(self, is_chosen: Callable[[str], bool]) -> list[int]:
        """Return the sources whose blocks surely belong to a chosen namespace."""
        names = enumerate(each.name for each in self._sources)
        return [number for number, own in names if own.is_namespace and is_chosen(own.name)]

    def id_in_files(self, owner: int) -> int:
        """Return ``id_of`` once its name is durable, and else a tenant's id. This may block."""
        if self.names.keep(best := self.id_of(owner)):
            return best
        if not (name := self.names.get(best)) or not name.name:
            return 0
        entry = self._entry_of(name).id
        return entry if self.names.keep(entry) else tenant_id(names_of(name.name)[-1])

    def entry_id_of(self, source: int) -> int:
        """Return the id that a member of release 0.4.0 has for a source's blocks."""
        name = self._sources[source].name
        if name.is_namespace:
            return self._entry_of(name).id
        return 0 if has_tag(name.id) and not name.name else name.id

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

    def ids(self) -> set[int]:
        """Return the ids of all sources."""
        return {each.name.id for each in self._sources[1:]}

    def namespace_of(self, source: int) -> Namespace | None:
        """The namespace of a number; None where it is not known."""
        return self._sources[source].namespace


def _each(id_of: Callable[[int], int], owners: NDArray[np.int64]) -> NDArray[np.uint64]:
    distinct, places = np.unique(owners, return_inverse=True)
    return np.array([*map(id_of, distinct.tolist())], np.uint64)[places]
