"""Assign rows of counters to tenants. Each namespace counts as a tenant of its own.

The first tenants keep their own rows until the agent stops, so no counter falls or changes its
name. Later tenants share one name, so new names cannot make the agent grow. That name has a row
for each size of block, so that its tokens can be counted.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np

from dpu_agent.base.hit_rate import lacked_keys
from dpu_agent.base.interface import NamespaceTraffic
from dpu_agent.data.counting import (
    ELSEWHERE,
    FOUND_WORDS,
    MAX_TENANTS,
    NOWHERE,
    OTHER_TENANTS,
    TENANT_ROWS,
    UNCOUNTED,
    TenantWord,
    Words,
)
from kvlane.namespace import PADDED, Namespace, tokens_saved_by_block

OTHER = "other"
"""The name of the shared rows; a namespace with this name is counted there too."""


class TenantRows:
    """Rows by name; one thread assigns them, and any may read."""

    def __init__(self) -> None:
        self._names: dict[int, str] = {}
        self._rows = {OTHER: OTHER_TENANTS}
        self._block_tokens: dict[int, float] = {}
        """The tokens that a full block saves, for the rows that know them."""
        self._shared_rows: dict[float, int] = {}
        self._corrections: dict[str, float] = {}
        """By name: the tokens that hosts have reported, less those that short blocks lack."""
        self._saved: dict[str, int] = {}
        self._left_out: str | None = None
        self._has_overflowed = False

    def leave_out(self, name: str | None) -> None:
        """Count the later sessions of one namespace for nobody, or with None all again."""
        self._left_out = name

    def row_of(self, name: str) -> int:
        """Return a tenant's row, which is assigned at the first call and never changes."""
        row = self._rows.get(name)
        if row is None:
            row = min(len(self._rows) - 1, MAX_TENANTS)
            if row != OTHER_TENANTS:
                self._rows[name] = row
            self._has_overflowed |= row == OTHER_TENANTS
        if row not in self._names:
            self._names[row] = OTHER if row == OTHER_TENANTS else name
        return row

    def row_for(self, namespace: Namespace) -> int:
        """Return a session's row, and note the tokens of its blocks if they are known."""
        if namespace.name == self._left_out:
            return UNCOUNTED
        row = self.row_of(namespace.name)
        if not (tokens := tokens_saved_by_block(namespace)):
            if namespace.layout.endswith(PADDED):  # other hosts may never report
                self._correct(namespace, 0)
            return row
        if row == OTHER_TENANTS:
            free_row = OTHER_TENANTS + 1 + len(self._shared_rows)
            if tokens not in self._shared_rows and free_row == TENANT_ROWS:
                return row
            row = self._shared_rows.setdefault(tokens, free_row)
            self._names[row] = OTHER
        self._block_tokens.setdefault(row, tokens)
        return row

    def report_tokens(self, namespace: Namespace, tokens: int) -> None:
        """Add a host's own count, if the blocks do not tell it."""
        if not tokens_saved_by_block(namespace):
            self._correct(namespace, tokens)

    def expect_blocks(self, namespace: Namespace, sizes: Iterable[int]) -> None:
        """Note the tokens of each block that a host is about to retrieve."""
        if tokens := tokens_saved_by_block(namespace):
            lacking = sum(max(namespace.block_tokens - size, 0) for size in sizes)
            self._correct(namespace, -lacking * tokens / namespace.block_tokens)

    def _correct(self, namespace: Namespace, tokens: float) -> None:
        name = self.label_of(namespace.name)
        self._corrections[name] = self._corrections.get(name, 0) + tokens

    def saved_tokens(self, words: Words) -> Mapping[str, int]:
        """Return the tokens in the retrieved blocks, for each name that knows them.

        A count stands still between ``expect_blocks`` and the RETRIEVE, so that it never falls.
        """
        counts = self._corrections.copy()
        for row, tokens in self._block_tokens.copy().items():
            name = self._names[row]
            counts[name] = counts.get(name, 0) + tokens * traffic_of(words[row]).keys_retrieved
        self._saved = {n: max(round(count), self._saved.get(n, 0)) for n, count in counts.items()}
        return self._saved

    def label_of(self, name: str) -> str:
        """Return the name under which a namespace is counted. Any thread may call."""
        return name if name in self._rows else OTHER

    def traffic(self, words: Words) -> dict[str, NamespaceTraffic]:
        """Return the traffic of each namespace that shares its rows with no other."""
        rows: dict[str, list[int]] = {}
        for row, name in self.names().items():
            if name != OTHER or not self._has_overflowed:
                rows.setdefault(name, []).append(row)
        return {name: traffic_of(words[own]) for name, own in rows.items()}

    def names(self) -> Mapping[int, str]:
        """Return the names of the used rows."""
        return dict(self._names)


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
        keys_retrieved=int(rows[:, TenantWord.RETRIEVE_HITS].sum()),
        keys_lacked=sum(map(lacked_keys, *counts)),
    )
