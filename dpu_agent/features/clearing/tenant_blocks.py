"""Tells a tenant's blocks from the others.

A block knows its namespace until the agent stops. Files and backups keep only the id of the longest
tenant with a share or quota that covered it when it was stored, or else of its shortest name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import Piece
from dpu_agent.tenants.sources import Sources, source_of, tenant_id
from dpu_agent.tiers.lower_tier import Mask
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.customers import NO_CUSTOMER

Owners = NDArray[np.int64]
_NO_TENANT = 0


class TenantBlocks:
    """Any thread may call. The empty name stands for all tenants."""

    customer = NO_CUSTOMER

    def __init__(
        self, tenant: str, sources: Sources, names: Iterable[str], inherited_ids: Iterable[int] = ()
    ) -> None:
        """``names`` has the known tenants and namespaces, any of which may have had a share.

        ``inherited_ids`` adds those of a backup to ``Sources.inherited_ids``.
        """
        self.tenant, self._sources = tenant, sources
        covering = {each for name in (tenant, *names) for each in names_of(name)}
        self.own_ids = _ids_of(filter(self.covers, covering))
        nameless = sources.inherited_ids.union(inherited_ids) - {*map(tenant_id, covering)}
        self.nameless_ids = np.array(sorted(nameless), np.uint64)
        """The ids without a known name, any of which may be that of a former share."""
        above = np.append(_ids_of(names_of(tenant)[1:]), np.uint64(_NO_TENANT))
        self.shared_ids = np.concatenate([above, self.nameless_ids])
        """The ids under which its blocks may lie among those of other tenants."""

    def covers(self, namespace: str) -> bool:
        """Return whether a namespace is the tenant's."""
        return not self.tenant or self.tenant in names_of(namespace)

    def has_conversation(self, record: ConversationRecord) -> bool:
        """Return whether a conversation is the tenant's."""
        return self.covers(record.facts.namespace)

    def are_own(self, piece: Piece) -> Mask:
        """Return which blocks are surely the tenant's."""
        return self._has_owners(piece.owners)

    def has_sampled(self, owners: Owners, _customers: Owners, /) -> Mask:
        """Return which keys of the hit curve's sample are the tenant's."""
        return self._has_owners(owners)

    def _has_owners(self, owners: Owners) -> Mask:
        def is_own(owner: int) -> bool:
            if (namespace := self._sources.namespace_of(source_of(owner))) is not None:
                return self.covers(namespace.name)
            return not self.tenant or np.uint64(self._sources.id_of(owner)) in self.own_ids

        return _for_each(owners, is_own)

    def are_doubtful(self, piece: Piece) -> Mask:
        """Return which blocks may be the tenant's or another's."""

        def is_doubtful(owner: int) -> bool:
            has_name = self._sources.namespace_of(source_of(owner)) is not None
            return not has_name and np.uint64(self._sources.id_of(owner)) in self.shared_ids

        return _for_each(piece.owners, is_doubtful)

    def surely_has(self, entries: Any) -> Mask:
        """Return which entries of files or backups are surely the tenant's."""
        return np.isin(entries["tenant"], self.own_ids)

    def may_have(self, entries: Any) -> Mask:
        """Return which entries of files or backups may be the tenant's."""
        ids = np.concatenate([self.own_ids, self.shared_ids])
        return np.isin(entries["tenant"], ids) | (not self.tenant)


def _ids_of(names: Iterable[str]) -> NDArray[np.uint64]:
    return np.array([*map(tenant_id, names)], np.uint64)


def _for_each(owners: Owners, test: Callable[[int], bool]) -> Mask:
    distinct, places = np.unique(owners, return_inverse=True)
    return np.array([*map(test, distinct.tolist())], np.bool_)[places]
