"""Assign rows of counters to tenants. Each namespace counts as a tenant of its own.

The first tenants keep their own rows until the agent stops, so no counter falls or changes its
name. Later tenants share one row, so new names cannot make the agent grow.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from dpu_agent.base.hit_rate import lacked_keys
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
from kvlane.namespace import BY_HEAD, Namespace

OTHER = "other"
"""The name of the shared row; a namespace with this name is counted there too."""


class TenantRows:
    """Rows by name; ``row_of`` is called from one thread, ``names`` from any."""

    def __init__(self) -> None:
        self._names: dict[int, str] = {}
        self._rows = {OTHER: OTHER_TENANTS}
        self._block_tokens: dict[int, float] = {}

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

    def note_tokens(self, namespace: Namespace) -> None:
        """Note the tokens that a block of a namespace with a row saves, if they are known."""
        row = self.own_row_of(namespace.name)
        if row is not None and (tokens := _saved_tokens(namespace)):
            self._block_tokens.setdefault(row, tokens)

    def block_tokens(self) -> Mapping[int, float]:
        """Return the noted tokens by row."""
        return dict(self._block_tokens)

    def label_of(self, name: str) -> str:
        """Return the name under which a namespace is counted. Any thread may call."""
        return OTHER if self.own_row_of(name) is None else name

    def own_row_of(self, name: str) -> int | None:
        """Return a tenant's own row, or None if it has none."""
        row = self._rows.get(name, OTHER_TENANTS)
        return None if row == OTHER_TENANTS else row

    def names(self) -> Mapping[int, str]:
        """Return the names of the used rows."""
        return dict(self._names)


def _saved_tokens(namespace: Namespace) -> float:
    """Return a block's part of its tokens, or 0 if an unknown number of blocks has them too.

    Engines store several blocks for the same tokens if a model is hybrid or split by head, and
    where their blocks differ in size.
    """
    has_parts = bool(namespace.engine_key_format) and not namespace.block_bytes
    if has_parts or namespace.group or namespace.layout.endswith(BY_HEAD):
        return 0
    ranks = namespace.tensor_size * namespace.pipeline_size * namespace.context_size
    return namespace.block_tokens / max(ranks, 1)


def traffic_of(words: Words) -> NamespaceTraffic:
    """Sum one tenant's row, or several, over all tiers and the other members of a cluster."""
    rows = np.atleast_2d(words)
    found = missed = np.zeros(len(rows), np.int64)
    for first, word in ELSEWHERE.items():
        found = found + rows[:, first : first + NOWHERE].sum(axis=1) + rows[:, word]
        missed = missed + rows[:, first + NOWHERE]
    requested = rows[:, TenantWord.RETRIEVE_KEYS :][:, :FOUND_WORDS]
    counts = (found + missed).tolist(), found.tolist(), requested.sum(axis=1).tolist()
    return NamespaceTraffic(
        keys_looked_up=int((found + missed).sum()),
        keys_found=int(found.sum()),
        stored_bytes=int(rows[:, TenantWord.STORED_BYTES].sum()),
        retrieved_bytes=int(rows[:, TenantWord.RETRIEVED_BYTES].sum()),
        keys_requested=int(requested.sum()),
        keys_retrieved=int(requested[:, :NOWHERE].sum()),
        keys_lacked=sum(map(lacked_keys, *counts)),
    )
