"""The scope of a removal: all tenants, one tenant, or some namespaces."""

from __future__ import annotations

import re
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


class Taken(NamedTuple):
    """The blocks that a clear takes: the cache of a scope, and none, all or its old persistent."""

    scope: Scope
    all_persistent: bool = False
    persistent_before_ms: int | None = None
    """Only a repeat has it."""

    def texts(self) -> list[str]:
        """Return the texts by which the record of clears tells of this removal."""
        kind = "all" if self.all_persistent else "cache"
        if self.persistent_before_ms:
            kind += f" and older than {self.persistent_before_ms}"
        kind += " of namespace" if self.scope.namespaces else " of tenant"
        return [f"{kind}:{name}" for name in self.scope.fenced_names]


def parse_removal(text: str) -> Taken:
    """Return the repeat of one of ``Taken.texts``."""
    kind, _, name = text.partition(":")
    scope = Scope("", frozenset([name])) if kind.endswith("namespace") else Scope(name)
    before_ms = re.search(r"[0-9]+", kind)
    return Taken(scope, kind.startswith("all"), int(before_ms[0]) if before_ms else 0)
