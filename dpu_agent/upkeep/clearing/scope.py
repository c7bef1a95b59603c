"""The scope of a removal: all tenants, one tenant, or some namespaces."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from itertools import batched
from typing import NamedTuple

from kvlane.limits import MAX_CLEARED_NAMES

_EARLIER = " of 0.4.0"
_MISSED = re.compile(rf"\Amissed by ([0-9]+)({re.escape(_EARLIER)})?, ")


class Scope(NamedTuple):
    """Without a tenant and namespaces, it is everything."""

    tenant: str
    namespaces: frozenset[str] = frozenset()

    @property
    def fenced_names(self) -> Collection[str]:
        """The names whose engines must drop their own caches."""
        return self.namespaces or [self.tenant]


class Absent(NamedTuple):
    """A node that misses a clear."""

    identity: int
    is_earlier: bool
    """It has release 0.4.0, which hands out the cleared blocks until its upgrade, or may have it.

    The list of members on disk tells no release.
    """


class Taken(NamedTuple):
    """The blocks that a clear takes: the cache of a scope, and none, all or its old persistent."""

    scope: Scope
    all_persistent: bool = False
    persistent_before_ms: int | None = None
    """Only a repeat has it."""

    def texts(self, absent: Absent | None = None) -> list[str]:
        """Return the record's texts for this removal, or for its miss by a node."""
        kind = f"missed by {absent.identity}{_EARLIER * absent.is_earlier}, " if absent else ""
        kind += "all" if self.all_persistent else "cache"
        if self.persistent_before_ms:
            kind += f" and older than {self.persistent_before_ms}"
        kind += " of namespace" if self.scope.namespaces else " of tenant"
        return [f"{kind}:{name}" for name in self.scope.fenced_names]

    def as_of(self, time_ms: int) -> Taken:
        """Return the repeat that spares the persistent blocks which were stored after a time."""
        before_ms = time_ms if self.all_persistent else self.persistent_before_ms
        return Taken(self.scope, persistent_before_ms=before_ms)


def joined(removals: Iterable[Taken]) -> list[Taken]:
    """Return removals that take the same, with one for those that differ only in namespaces."""
    of_tenants, namespaces = dict[Taken, None](), dict[Taken, set[str]]()
    for each in removals:
        if each.scope.namespaces:
            kind = each._replace(scope=Scope(""))
            namespaces.setdefault(kind, set()).update(each.scope.namespaces)
        else:
            of_tenants[each] = None
    return [*of_tenants] + [
        kind._replace(scope=Scope("", frozenset(some)))
        for kind, names in namespaces.items()
        for some in batched(sorted(names), MAX_CLEARED_NAMES)
    ]


class Miss(NamedTuple):
    """An entry of the record for a node that has missed a clear."""

    stamp_ms: int
    text: str
    is_of_earlier: bool

    @property
    def name(self) -> str:
        """Tells it from the same clear at another time."""
        return f"{self.text} at {self.stamp_ms}"

    @property
    def taken(self) -> Taken:
        """Its repeat."""
        return parse_removal(self.text).as_of(self.stamp_ms)


def is_miss(text: str) -> bool:
    """Return whether one of ``Taken.texts`` names a node."""
    return bool(_MISSED.match(text))


def misses_in(removals: Mapping[str, int]) -> dict[int, list[Miss]]:
    """Return a record's misses by their nodes' identities, oldest first."""
    misses: dict[int, list[Miss]] = {}
    for text in sorted(removals, key=removals.__getitem__):
        if found := _MISSED.match(text):
            misses.setdefault(int(found[1]), []).append(Miss(removals[text], text, bool(found[2])))
    return misses


def parse_removal(text: str) -> Taken:
    """Return the repeat of one of ``Taken.texts``."""
    kind, _, name = _MISSED.sub("", text).partition(":")
    scope = Scope("", frozenset([name])) if kind.endswith("namespace") else Scope(name)
    before_ms = re.search(r"[0-9]+", kind)
    return Taken(scope, kind.startswith("all"), int(before_ms[0]) if before_ms else 0)
