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

    def removals(self, *, takes_persistent: bool) -> list[str]:
        """Return the texts by which the record of clears tells of a removal of this scope."""
        kind = f"{'all' if takes_persistent else 'cache'} of "
        kind += "namespace" if self.namespaces else "tenant"
        return [f"{kind}:{name}" for name in self.fenced_names]


def parse_removal(text: str) -> tuple[Scope, bool]:
    """Return the scope of one of ``Scope.removals``, and whether it took persistent blocks."""
    kind, _, name = text.partition(":")
    scope = Scope("", frozenset([name])) if kind.endswith("namespace") else Scope(name)
    return scope, kind.startswith("all")
