"""Assign rows of counters to tenants. Each namespace counts as a tenant of its own.

The first tenants keep their own rows until the agent stops, so no counter falls or changes its
name. Later tenants share one row, so new names cannot make the agent grow.
"""

from __future__ import annotations

from collections.abc import Mapping

from dpu_agent.base.interface import NamespaceTraffic
from dpu_agent.data.counting import (
    ELSEWHERE,
    FOUND_WORDS,
    MAX_TENANTS,
    NOWHERE,
    OTHER_TENANTS,
    TenantWord,
    Words,
)

OTHER = "other"
"""The name of the shared row; a namespace with this name is counted there too."""


class TenantRows:
    """Rows by name; ``row_of`` is called from one thread, ``names`` from any."""

    def __init__(self) -> None:
        self._names: dict[int, str] = {}
        self._rows = {OTHER: OTHER_TENANTS}

    def row_of(self, name: str) -> int:
        """Return a tenant's row, which is assigned at the first call and never changes."""
        row = self._rows.get(name)
        if row is None:
            row = min(len(self._rows) - 1, MAX_TENANTS)
            if row != OTHER_TENANTS:
                self._rows[name] = row
        if row not in self._names:
            self._names[row] = OTHER if row == OTHER_TENANTS else name
        return row

    def own_row_of(self, name: str) -> int | None:
        """Return a tenant's own row, or None if it has none."""
        row = self._rows.get(name, OTHER_TENANTS)
        return None if row == OTHER_TENANTS else row

    def names(self) -> Mapping[int, str]:
        """Return the names of the used rows."""
        return dict(self._names)


def traffic_of(words: Words) -> NamespaceTraffic:
    """Sum a tenant's row over all tiers, and over the other members of a cluster."""
    looked_up = found = 0
    for first, word in ELSEWHERE.items():
        keys, elsewhere = words[first : first + FOUND_WORDS].tolist(), int(words[word])
        looked_up += sum(keys) + elsewhere
        found += sum(keys[:NOWHERE]) + elsewhere
    requested = words[TenantWord.RETRIEVE_KEYS :][:FOUND_WORDS].tolist()
    return NamespaceTraffic(
        keys_looked_up=looked_up,
        keys_found=found,
        stored_bytes=int(words[TenantWord.STORED_BYTES]),
        retrieved_bytes=int(words[TenantWord.RETRIEVED_BYTES]),
        keys_requested=sum(requested),
        keys_retrieved=sum(requested[:NOWHERE]),
    )
