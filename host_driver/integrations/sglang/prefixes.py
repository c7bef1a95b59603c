"""Finds the usable prefix of a prompt for a model with several pools of pages.

Each further pool needs all pages of the prefix, or only the last few (sliding windows, states).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import unbroken


@dataclass(frozen=True, slots=True, eq=False)
class PoolPresence:
    """The stored pages of one further pool."""

    stored: NDArray[np.bool_]
    """One flag for each page of the prompt."""
    trailing: int = 0
    """The number of pages needed at the end of a prefix; 0 means all pages."""


@dataclass(frozen=True, slots=True)
class UsablePrefix:
    """The part of a prompt that can be restored."""

    pages: int
    """Length of the longest usable prefix."""
    lengths: list[int]
    """All usable lengths. With windows, a long prefix may be usable and a shorter one not."""
    by_pool: dict[str, int]
    """Each pool's own longest usable prefix, if it has one."""


def usable_prefix(
    first: str, stored: NDArray[np.bool_], others: Mapping[str, PoolPresence]
) -> UsablePrefix:
    """Combine the stored pages of the main pool, named ``first``, with those of the others."""
    pages = unbroken(stored)
    usable = np.ones(pages, np.bool_)
    by_pool = {first: pages}
    for name, pool in others.items():
        enough = _ends_that_suffice(pool, pages)
        by_pool[name] = int(np.flatnonzero(enough)[-1]) + 1 if enough.any() else 0
        usable &= enough
    lengths = (np.flatnonzero(usable) + 1).tolist()
    found = {name: count for name, count in by_pool.items() if count}
    return UsablePrefix(max(lengths, default=0), lengths, found)


def _ends_that_suffice(pool: PoolPresence, pages: int) -> NDArray[np.bool_]:
    """For each page, whether a prefix may end there as far as this pool is concerned."""
    stored = pool.stored[:pages]
    if not pool.trailing:
        whole: NDArray[np.bool_] = np.logical_and.accumulate(stored)
        return whole
    missing = np.concatenate(([0], np.cumsum(~stored)))
    ends = np.arange(1, pages + 1)
    enough: NDArray[np.bool_] = missing[ends] == missing[np.maximum(0, ends - pool.trailing)]
    return enough
