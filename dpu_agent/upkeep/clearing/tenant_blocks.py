"""Tells the blocks of a tenant, or of some namespaces, from the others by their owners' names.

A block whose owner is a namespace leaves no doubt. One whose owner is a tenant, as in the files of
earlier releases, may belong to any name that this tenant covers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import IntEnum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import Piece
from dpu_agent.cache.store import BlockStore
from dpu_agent.tenants.owner_names import OwnerName
from dpu_agent.tenants.sources import Sources, shareless_owner
from dpu_agent.tiers.lower_tier import Mask
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.customers import NO_CUSTOMER

Owners = NDArray[np.int64]


class _Verdict(IntEnum):
    OTHER, DOUBTFUL, OWN = range(3)


class TenantBlocks:
    """Any thread may call. Without a tenant and namespaces, all blocks count."""

    customer = NO_CUSTOMER

    def __init__(
        self,
        tenant: str,
        sources: Sources,
        names: Iterable[OwnerName] = (),
        namespaces: Collection[str] = (),
    ) -> None:
        """``names`` may explain the ids of which the agent knows no name."""
        self.tenant, self._namespaces, self._sources = tenant, namespaces, sources
        self.is_everything = not (tenant or namespaces)
        self._around = {each for name in namespaces or [tenant] for each in names_of(name)}
        given = [*names, *map(OwnerName.of_namespace, [tenant, *namespaces])]
        above = self._around.union(*(names_of(each.name) for each in given))
        self._names = {each.id: each for each in given}
        self._names |= {each.id: each for each in map(OwnerName.of_tenant, above)}

    def name_of(self, owner_id: int) -> OwnerName | None:
        """Return what an id stands for; None for a tenant that has nothing to do with these."""
        known = self._sources.names.get(owner_id)
        return known if known and known.name else self._names.get(owner_id, known)

    def _verdict(self, owner_id: int) -> _Verdict:
        if self.is_everything:
            return _Verdict.OWN
        if (owner := self.name_of(owner_id)) is None:
            return _Verdict.OTHER
        if not owner.name:
            return _Verdict.DOUBTFUL
        if owner.is_namespace:
            return _Verdict.OWN if self.covers(owner.name) else _Verdict.OTHER
        if self.tenant in names_of(owner.name):
            return _Verdict.OWN
        return _Verdict.DOUBTFUL if owner.name in self._around else _Verdict.OTHER

    def _verdicts(self, ids: NDArray[np.uint64]) -> NDArray[np.uint8]:
        distinct, places = np.unique(ids, return_inverse=True)
        return np.array([*map(self._verdict, distinct.tolist())], np.uint8)[places]

    def _of_owners(self, owners: Owners, verdict: _Verdict) -> Mask:
        distinct, places = np.unique(owners, return_inverse=True)
        has_it: Mask = self._verdicts(self._sources.saved_ids_of(distinct)) == verdict
        return has_it[places]

    def covers(self, namespace: str) -> bool:
        """Return whether a namespace counts."""
        is_named = namespace in self._namespaces or self.tenant in names_of(namespace)
        return self.is_everything or is_named

    def has_conversation(self, record: ConversationRecord) -> bool:
        """Return whether a conversation counts."""
        return self.covers(record.facts.namespace)

    def are_own(self, piece: Piece) -> Mask:
        """Return which blocks surely count."""
        return self._of_owners(piece.owners, _Verdict.OWN)

    def has_sampled(self, owners: Owners, _customers: Owners, /) -> Mask:
        """Return which keys of the hit curve's sample count."""
        return self._of_owners(owners, _Verdict.OWN)

    def are_doubtful(self, piece: Piece) -> Mask:
        """Return which blocks may count, or may be another's."""
        return self._of_owners(piece.owners, _Verdict.DOUBTFUL)

    def may_doubt(self, store: BlockStore) -> bool:
        """Return False if no slot that a store has ever used has a doubtful owner."""
        if self.is_everything or self.customer:
            return False
        if not len(sources := store.arrays.sources):
            return True
        used = np.unique(sources[: len(store.used_table)]).tolist()
        owners = np.array([*map(shareless_owner, used)], np.int64)
        return bool(self._of_owners(owners, _Verdict.DOUBTFUL).any())

    def surely_has(self, entries: Any) -> Mask:
        """Return which entries of files or backups surely count."""
        is_own: Mask = self._verdicts(entries["tenant"]) == _Verdict.OWN
        return is_own

    def may_have(self, entries: Any) -> Mask:
        """Return which entries of files or backups may count."""
        may_count: Mask = self._verdicts(entries["tenant"]) != _Verdict.OTHER
        return may_count
