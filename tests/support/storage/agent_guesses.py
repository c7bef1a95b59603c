"""The agent's own prefetch over tiers of a plain model: what virtual time must equal.

Reads take no time here, and a slot is always to be had: the tier's next victim makes room.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import numpy as np

from dpu_agent.cache.index import new_index
from dpu_agent.cache.shape import StoreShape
from dpu_agent.data.tiering._guess_queue_kernels import GuessQueue
from dpu_agent.tiers.movers._rule_kernels import most_open
from dpu_agent.tiers.movers.prefetch import NextTurns, Prefetches
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.limits import KEY_BYTES
from kvlane_tools.planning.hierarchy import VirtualPrefetch
from tests.support.storage.tier_model import PlainTiers

_ALWAYS_FREE = 1 << 30


class AgentGuesses:
    """Guesses that are made and followed as an agent does, at the times of a trace."""

    def __init__(self, tiers: PlainTiers, keys: Sequence[int], prefetch: VirtualPrefetch) -> None:
        """``keys`` are what stands for the key of each block."""
        self._tiers = tiers
        self._rows = np.zeros((len(keys), KEY_BYTES), np.uint8)
        self._rows.view(np.int64)[:, 0] = keys
        self._blocks = {row.tobytes(): block for block, row in enumerate(self._rows)}
        self._block_bytes, self._capacity = prefetch.block_bytes, tiers.tiers[0].capacity
        self._refused = 0
        self._queue = GuessQueue(prefetch.bytes_per_s, new_index(1, seed=1).secrets)
        hot = _Hot(self, tiers.tiers[0].capacity)
        self._guesses = Prefetches(
            cast(Any, hot),
            cast(Any, _Cold(self)),
            cast(Any, _Promotions(self)),
            prefetch.mode,
            self._queue,
        )
        self._turns = NextTurns(prefetch.conversations, prefetch.kept_keys)
        self._guesses._turns = self._turns
        self._now = 0

    @property
    def skipped(self) -> int:
        """Guesses that were not followed."""
        return self._queue.count("skipped") + self._refused

    @property
    def open(self) -> int:
        """Blocks that lie in the hottest tier on a guess."""
        return len(self._tiers.guessed)

    def advance(self, until_ns: int) -> None:
        """Everything that is due by then, at its time."""
        while (soonest := min(self._turns.next_due_ns, self._opens_ns())) <= until_ns:
            self._now = max(self._now, soonest)
            self._guesses.step(self._now)
        self._now = max(self._now, until_ns)

    def _opens_ns(self) -> int:
        closed_ns = self._queue.count("opens_in_ns")
        has_room = self.open < most_open(self._capacity)
        waits = not self._queue.is_empty and has_room and closed_ns > 0
        return self._now + closed_ns if waits else 1 << 62

    def hear(self, chain: Sequence[int]) -> None:
        """Record a request. Its own MATCH prefetches nothing: it retrieves at once."""
        if chain:
            self._turns.asked(self._rows[list(chain)], self._now)

    def after_request(self) -> None:
        """Prefetch more, now that the request's hits have settled some guesses."""
        self._guesses.step(self._now)

    def statuses(self, chain: KeyArray, *, in_memory: bool) -> np.ndarray[Any, Any]:
        """Return whether these blocks lie in the hottest tier, or in a colder one."""
        places = [self._tiers.where(self._blocks[row.tobytes()]) for row in chain]
        found = [place is not None and (place == 0) == in_memory for place in places]
        return np.where(found, int(KeyStatus.OK), int(KeyStatus.NOT_FOUND)).astype(np.uint8)

    def bring(self, key: bytes) -> int:
        """Follow a guess; how many bytes were moved."""
        block = self._blocks[key]
        if not self._tiers.where(block):
            return 0
        if not self._tiers.bring_ahead(block):
            self._refused += 1
            return 0
        return self._block_bytes


class _Hot:
    has_waiting = False
    """No Store waits for slots in virtual time."""

    def __init__(self, guesses: AgentGuesses, capacity: int) -> None:
        self._guesses = guesses
        self.usual_blocks, self.shape = capacity, StoreShape.of_equal_slots(capacity, 1)
        self.free_bytes = _ALWAYS_FREE

    @property
    def guessed_blocks(self) -> int:
        return self._guesses.open

    def exist(self, chain: KeyArray) -> np.ndarray[Any, Any]:
        return self._guesses.statuses(chain, in_memory=True)


class _Cold:
    def __init__(self, guesses: AgentGuesses) -> None:
        self._guesses = guesses
        self.store = self

    def exist(self, chain: KeyArray) -> np.ndarray[Any, Any]:
        return self._guesses.statuses(chain, in_memory=False)


class _Promotions:
    has_wishes = False
    guesses_under_way = 0

    def __init__(self, guesses: AgentGuesses) -> None:
        self._guesses = guesses

    def guess(self, key: bytes, _now: int) -> int:
        return self._guesses.bring(key)
