"""The scope of a removal: all tenants, one tenant, or some namespaces."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple


class Scope(NamedTuple):
    """Without a tenant and namespaces, it is everything."""

    tenant: str
    namespaces: frozenset[str] = frozenset()

    @property
    def fenced_names(self) -> Collection[str]:
        """The names whose engines must drop their own caches."""
        return self.namespaces or [self.tenant]
