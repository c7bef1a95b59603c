"""The hit rate: the blocks that hosts have retrieved, divided by those that they lacked."""

from __future__ import annotations

from collections.abc import Iterable

NAMESPACE_ROWS = 64
"""The namespaces that have counters of their own."""
REPLAY = "kvlane-replay-"
"""Begins the name of a replay's namespace."""


def are_replays(used_namespaces: Iterable[str]) -> bool:
    """Return whether the totals are those of replays. Otherwise they leave replays out."""
    return {name.startswith(REPLAY) for name in used_namespaces} == {True}


def lacked_keys(looked_up: int, found: int, requested: int) -> int:
    """Count the blocks that one namespace's hosts lacked. The count never falls.

    They are the keys of its lookups, and those that RETRIEVE has asked for beyond the found ones.
    """
    return looked_up + max(requested - found, 0)


def hit_rate_of(retrieved: float, lacked: float) -> float | None:
    """Return None if nothing was lacked. An interval may hold a RETRIEVE without its lookup."""
    return retrieved / max(lacked, retrieved) if lacked or retrieved else None
