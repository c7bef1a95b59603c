"""The one table that says which block may displace which on SSD.

Invariants: no rule evicts a held block or a persistent one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import NamedTuple

import numpy as np

from dpu_agent.cache.policy import _protection_kernels as classes
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray
from kvlane.keys import key_names

CACHE = 1 << classes.CACHE_CLASS
UNSURE = 1 << classes.UNSURE_CLASS
PERSISTENT = 1 << classes.PERSISTENT_CLASS


class Incoming(Enum):
    """The writes that need room."""

    CACHE = auto()
    """Also tombstones, and the room that is made ahead of need."""
    KEPT = auto()
    """A persistent block, or a held one that has no other room."""


class Situation(Enum):
    """The states of an agent that limit eviction. Several may hold at once."""

    ALWAYS = auto()
    RESTORING = auto()
    """A backup may have more persistent blocks than hosts could store."""
    REPLICATED = auto()
    """The cluster chooses the nodes that keep a persistent block, whatever their shares have."""
    SQUEEZED = auto()
    """Other files have filled the disk since the start, and may go again."""


class EvictionRule(NamedTuple):
    """The blocks that a write may evict."""

    victims: int
    """A bit for each retention class."""
    crosses_shares: bool = False
    """Whether it may take cache from within another tenant's share."""


RULES = {
    (Situation.ALWAYS, Incoming.CACHE): EvictionRule(CACHE | UNSURE),
    (Situation.ALWAYS, Incoming.KEPT): EvictionRule(CACHE | UNSURE),
    (Situation.RESTORING, Incoming.CACHE): EvictionRule(CACHE | UNSURE),
    (Situation.RESTORING, Incoming.KEPT): EvictionRule(CACHE | UNSURE),
    (Situation.REPLICATED, Incoming.CACHE): EvictionRule(CACHE | UNSURE),
    (Situation.REPLICATED, Incoming.KEPT): EvictionRule(CACHE | UNSURE, crosses_shares=True),
    (Situation.SQUEEZED, Incoming.CACHE): EvictionRule(CACHE),
    (Situation.SQUEEZED, Incoming.KEPT): EvictionRule(CACHE),
}
"""A victim must be allowed in each situation that holds."""

assert not any(rule.victims & PERSISTENT for rule in RULES.values())


class Retention:
    """Knows which situations hold. The tier thread asks it, and one other thread may tell it."""

    def __init__(self) -> None:
        self._tests: dict[Situation, Callable[[], bool]] = dict.fromkeys(Situation, lambda: False)
        self._tests[Situation.ALWAYS] = lambda: True
        self._spared: Counter[bytes] = Counter()

    def follow(self, situation: Situation, holds: Callable[[], bool]) -> None:
        """Let a function say whether a situation holds."""
        self._tests[situation] = holds

    def holds(self, situation: Situation) -> bool:
        """Return whether a situation holds now."""
        return self._tests[situation]()

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Let RESTORING hold meanwhile."""
        self.follow(Situation.RESTORING, lambda: True)
        try:
            yield
        finally:
            self.follow(Situation.RESTORING, lambda: False)

    def rule_for(self, incoming: Incoming) -> EvictionRule:
        """Return what a write may evict now."""
        victims = CACHE | UNSURE
        crosses_shares = False
        for situation, holds in self._tests.items():
            if holds():
                victims &= RULES[situation, incoming].victims
                crosses_shares |= RULES[situation, incoming].crosses_shares
        return EvictionRule(victims, crosses_shares)

    @contextmanager
    def sparing(self, keys: KeyArray) -> Iterator[None]:
        """Let none of these blocks leave memory unwritten meanwhile."""
        self._spared.update(names := key_names(keys))
        try:
            yield
        finally:
            for name in names:
                self._spared[name] -= 1
                if not self._spared[name]:
                    del self._spared[name]

    def are_spared(self, keys: KeyArray) -> Mask:
        """Return which blocks ``sparing`` covers."""
        if not self._spared:
            return np.zeros(len(keys), np.bool_)
        return np.fromiter(map(self._spared.__contains__, key_names(keys)), np.bool_)
