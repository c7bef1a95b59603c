"""The scope of a removal: all tenants, one tenant, or some namespaces."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

_MISSED = re.compile(r"\Amissed by ([0-9]+), ")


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

    def texts(self, missed_by: int = 0) -> list[str]:
        """Return the record's texts for this removal, or for its miss by a node's identity."""
        kind = f"missed by {missed_by}, " if missed_by else ""
        kind += "all" if self.all_persistent else "cache"
        if self.persistent_before_ms:
            kind += f" and older than {self.persistent_before_ms}"
        kind += " of namespace" if self.scope.namespaces else " of tenant"
        return [f"{kind}:{name}" for name in self.scope.fenced_names]

    def as_of(self, time_ms: int) -> Taken:
        """Return the repeat that spares the persistent blocks which were stored after a time."""
        before_ms = time_ms if self.all_persistent else self.persistent_before_ms
        return Taken(self.scope, persistent_before_ms=before_ms)


def missing_node(text: str) -> int:
    """Return the ``missed_by`` of one of ``Taken.texts``."""
    found = _MISSED.match(text)
    return int(found[1]) if found else 0


def parse_removal(text: str) -> Taken:
    """Return the repeat of one of ``Taken.texts``."""
    kind, _, name = _MISSED.sub("", text).partition(":")
    scope = Scope("", frozenset([name])) if kind.endswith("namespace") else Scope(name)
    before_ms = re.search(r"[0-9]+", kind)
    return Taken(scope, kind.startswith("all"), int(before_ms[0]) if before_ms else 0)
