"""Prefetching: promoting blocks before a host retrieves them.

A guess is a block that will probably be requested: a MATCH found it in the lower tier, or its
conversation's next turn is near. Guesses queue until ``rules.may_prefetch`` and the rate allow
them.
"""

from __future__ import annotations

from enum import Enum

import numpy as np

from dpu_agent.cache.index import key_words
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.tiering._guess_queue_kernels import (
    LIFE_NS,
    GuessQueue,
    add_guesses,
    charge,
    take_guess,
)
from dpu_agent.tiers.lower_tier import LowerTier, present
from dpu_agent.tiers.movers import _rule_kernels as rules
from dpu_agent.tiers.movers._next_turn_kernels import (
    NEVER,
    NO_ROW,
    new_conversations,
    note_request,
    take_due,
)
from dpu_agent.tiers.movers.eviction import kept_bytes
from dpu_agent.tiers.movers.promotion import Promotions
from dpu_agent.tiers.ssd.lane_reads import LaneReads
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES

MAX_CONVERSATIONS = 4096
MAX_KEPT_KEYS = 1 << 20
"""32 MiB of keys, of all conversations together."""


class NextTurns:
    """Remembers the last prompts of recent conversations and predicts their next turns."""

    def __init__(
        self, conversations: int = MAX_CONVERSATIONS, kept_keys: int = MAX_KEPT_KEYS
    ) -> None:
        self._known = new_conversations(conversations)
        self._chains: dict[int, KeyArray] = {}
        self._kept_keys = kept_keys
        self._keys = 0

    def asked(self, chain: KeyArray, now: int) -> None:
        """Record a request's chain, of shape (n, 32) with n > 0; ``now`` is in nanoseconds."""
        words = np.ascontiguousarray(chain).view(np.int64)[:, 0]
        row, before = note_request(self._known, np.ascontiguousarray(words), now)
        for old in (before, row):
            self._drop(old)
        self._chains[row] = chain
        self._keys += len(chain)
        while self._keys > self._kept_keys:
            self._drop(next(iter(self._chains)))

    def _drop(self, row: int) -> None:
        self._keys -= len(self._chains.pop(row, ()))

    def take_due(self, now: int) -> KeyArray | None:
        """Return the last chain of a conversation that is due for prefetching (once), or None."""
        while (row := take_due(self._known, now)) != NO_ROW:
            chain = self._chains.get(row)
            if chain is not None:
                return chain
        return None

    @property
    def is_any_due(self) -> bool:
        """Whether any prefetch is scheduled."""
        return self.next_due_ns != NEVER

    @property
    def next_due_ns(self) -> int:
        """The time at which to call ``take_due`` again."""
        return int(np.asarray(self._known.common)["next_due_ns"][0])


class PrefetchMode(Enum):
    """The sources of guesses."""

    NONE = "none"
    MATCH = "match"
    """Prefetch the blocks that a MATCH finds in a lower tier."""
    NEXT_TURN = "next_turn"
    """Also prefetch the last prompt of a conversation whose next turn is near."""


class Prefetches:
    """Queues guesses and starts their promotions."""

    def __init__(
        self,
        upper: BlockStore,
        lower: LowerTier,
        promotions: Promotions,
        mode: PrefetchMode,
        queue: GuessQueue,
    ) -> None:
        self._upper = upper
        self._lower = lower
        self._promotions = promotions
        self._is_on = mode is not PrefetchMode.NONE
        self._turns = NextTurns() if mode is PrefetchMode.NEXT_TURN else None
        self._queue = queue
        self._kept_free = kept_bytes(upper)
        self.lanes: LaneReads | None = None
        """If they prefetch, they queue a MATCH's blocks themselves, and take all guesses."""

    def notice(self, chain: KeyArray, now: int) -> None:
        """Record a MATCH's chain and queue its blocks that only the lower tier has."""
        if not self._is_on:
            return
        if self._turns is not None:
            self._turns.asked(chain, now)
        if self._takes_guesses():
            self._guess(chain, now)

    def _takes_guesses(self) -> bool:
        return not (self.lanes and self.lanes.prefetch)

    def _guess(self, chain: KeyArray, now: int) -> None:
        in_upper, in_lower = present(self._upper, chain), present(self._lower.store, chain)
        rows = rules.prefetch_positions(in_upper, in_lower)
        add_guesses(self._queue.address, key_words(chain[rows]), now, False)

    def step(self, now: int) -> None:
        """Queue the conversations that are due, and start the prefetches that are allowed."""
        while self._turns is not None and (chain := self._turns.take_due(now)) is not None:
            self._guess(chain, now)
        if self._queue.is_empty or not self._takes_guesses():
            return
        address, key = self._queue.address, np.empty(KEY_BYTES // 8, np.int64)
        while self._may_follow() and take_guess(address, key, now):
            charge(address, self._promotions.guess(key.tobytes(), now))

    def _may_follow(self) -> bool:
        unused, reading = self._upper.guessed_blocks, self._promotions.guesses_under_way
        spare_bytes = self._upper.free_bytes - self._kept_free
        most_open = rules.most_open(self._upper.usual_blocks)
        host_waits = self._promotions.has_wishes or self._upper.has_waiting
        return rules.may_prefetch(unused, most_open, reading, spare_bytes, host_waits)

    def next_step_in_ns(self, now: int) -> int | None:
        """Return the delay until ``step`` has timed work, or None."""
        waits = []
        if not self._queue.is_empty and self._takes_guesses():
            # Completions wake the thread; a refilled budget or an expired guess does not.
            waits.append(max(self._queue.count("opens_in_ns"), LIFE_NS // 50))
        if self._turns is not None and self._turns.is_any_due:
            waits.append(max(self._turns.next_due_ns - now, 0))
        return min(waits, default=None)
