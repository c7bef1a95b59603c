"""The blocks of vLLM's cache that the connector expects, holds, or keeps from other requests."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import count
from typing import Any, NamedTuple

from host_driver.integrations.vllm.protocol.groups import FULL, CacheGroups


def expected_hit_tokens(pool: Any, groups: CacheGroups, request: Any) -> int:
    """Estimate a request's hit in vLLM's ``BlockPool``, which evicts a chain from its end."""
    full = list(groups.of_kind(FULL))
    step = groups.hit_tokens // groups.hash_tokens
    hashes = request.block_hashes[step - 1 :: step] if full else []
    cached = bisect_left(hashes, True, key=lambda each: not pool.get_cached_block(each, full))
    return cached * groups.hit_tokens


class HeldBlocks:
    """References that keep blocks from reuse until all workers have saved them.

    A request's own do not suffice: it frees windows and states while it runs, and all blocks
    when it is preempted.
    """

    def __init__(self, pool: Any, workers: int) -> None:
        """``pool`` is vLLM's ``BlockPool``."""
        self._pool, self.workers = pool, workers
        self._tickets = count()
        self._held: dict[int, list[Any]] = {}
        self._reports = Counter[int]()

    def __bool__(self) -> bool:
        return bool(self._held)

    @property
    def will_free_some(self) -> bool:
        """Whether a block waits for nothing but its save."""
        return any(block.ref_cnt == 1 for blocks in self._held.values() for block in blocks)

    def hold(self, block_ids: Sequence[int]) -> int:
        """Hold the blocks of one save, and return its ticket."""
        ticket = next(self._tickets)
        self._held[ticket] = [self._pool.blocks[block_id] for block_id in block_ids]
        self._pool.touch(self._held[ticket])
        return ticket

    def release(self, tickets: Iterable[int]) -> list[int]:
        """Count one worker's report for each ticket; return those that all have reported."""
        ended = []
        for ticket in tickets:
            self._reports[ticket] += 1
            if self._reports[ticket] == self.workers:
                del self._reports[ticket]
                # The last block first, so that vLLM evicts a chain from its end.
                self._pool.free_blocks(reversed(self._held.pop(ticket)))
                ended.append(ticket)
        return ended


class _Loading(NamedTuple):
    """A request that is computed while its blocks load."""

    first: int
    """The index of the first loading block."""
    name: bytes
    """vLLM's hash of that block."""
    block_ids: Sequence[int]
    """All blocks of the request."""


class UncertainBlocks:
    """Blocks that the next or the running step uses before their load has succeeded.

    vLLM adds blocks to its prefix cache when it allocates them, and keeps them after a failed load.
    Another request that hit them would generate and store wrong results.
    """

    def __init__(self, evict: Callable[[set[int]], None]) -> None:
        """``evict`` removes blocks from vLLM's prefix cache; running requests keep them."""
        self._evict = evict
        self._coming: list[_Loading] = []
        self._under_way: list[_Loading] = []

    def add(self, request: Any, first: int, block_ids: Sequence[int]) -> None:
        """Record that the next step loads a request's blocks from index ``first`` on."""
        self._coming.append(_Loading(first, request.block_hashes[first], block_ids))

    def are_found_by(self, request: Any, found: int) -> bool:
        """Whether a request's ``found`` local blocks include an uncertain one."""
        # Equal hashes mean equal prefixes.
        return any(
            loading.first < found and request.block_hashes[loading.first] == loading.name
            for loading in self._coming
        )

    def begin_step(self) -> None:
        """Make the next step the running one; all earlier steps have ended."""
        self._under_way, self._coming = self._coming, []

    def settle(self, missing: Collection[int]) -> None:
        """Evict each request's blocks from its first missing one on."""
        for loading in self._under_way:
            gaps = (i for i, block_id in enumerate(loading.block_ids) if block_id in missing)
            first = next(gaps, None)
            if first is not None:
                # The blocks stay in the prefix cache even if their request has ended.
                self._evict(set(loading.block_ids[first:]))
