"""The scope of a removal: all tenants, one tenant, or some namespaces."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

import numpy as np

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import Piece
from dpu_agent.features.clearing.tenant_blocks import TenantBlocks
from dpu_agent.tenants.sources import Sources, source_of, tenant_id
from dpu_agent.tiers.lower_tier import Mask
from kvlane.namespace import Namespace

_DIGEST = re.compile(r" [0-9a-f]{8}\b")


class Scope(NamedTuple):
    """Without a tenant and namespaces, it is everything."""

    tenant: str
    namespaces: frozenset[str] = frozenset()

    @property
    def fenced_names(self) -> Collection[str]:
        """The names whose engines must drop their own caches."""
        return self.namespaces or [self.tenant]


class NamespaceBlocks(TenantBlocks):
    """Files and members name only a block's tenant, so all such blocks of the tenant count."""

    def __init__(self, namespaces: Collection[str], sources: Sources) -> None:
        self._namespaces = namespaces
        super().__init__(min(namespaces), sources, ())
        ids = {tenant_id(name) for each in namespaces for name in names_of(each)}
        self.own_ids = np.array(sorted(ids), np.uint64)
        self.takes_others = False
        """Whether blocks of the tenant's other namespaces may have counted."""

    def are_own(self, piece: Piece) -> Mask:
        """Return which blocks count, and note whether any of them names no namespace."""
        is_own = super().are_own(piece)
        sources = map(source_of, np.unique(piece.owners[is_own]).tolist())
        if any(self._sources.namespace_of(each) is None for each in sources):
            self.takes_others = True
        return is_own

    def covers(self, namespace: str) -> bool:
        """Return whether a namespace is one of these."""
        return namespace in self._namespaces


def with_all_ranks(name: str, known: Iterable[Namespace]) -> set[str]:
    """Return a known name, and those of its engine's other ranks, whose blocks belong together."""
    engines = [(each.name, _engine_of(each)) for each in known]
    its = {engine for each, engine in engines if each == name}
    return {each for each, engine in engines if engine in its}


def _engine_of(namespace: Namespace) -> object:
    sizes = namespace.tensor_size, namespace.pipeline_size, namespace.context_size
    if max(sizes) == 1:
        return namespace.name
    kind = namespace.model, namespace.weights_version, namespace.kv_dtype, namespace.block_tokens
    return _DIGEST.sub("", namespace.name), sizes, kind
